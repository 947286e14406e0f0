//! The rules of upstream's resource builder for `TYPE NAME`, `TYPE/NAME`, selectors and `--all`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{encoded, names};
use knarr_gostd_core::percent;

use super::mapper::{ApiResource, Mapper};
use crate::cli::Invocation;
use crate::syntax::distinct;
use crate::{Error, Result};

const EXAMPLES: &str = "Example resource specifications include:
   '-f rsrc.yaml'
   '--filename=rsrc.json'";

/// The meaning of a type without a name or a selector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoName {
    /// All of its objects, as for `get`.
    SelectsAll,
    /// An error without `--all`, as for `delete`.
    NeedsAllFlag,
}

/// The arguments and flags that select objects.
#[derive(Clone, Debug)]
pub struct Query<'a> {
    /// The arguments that name objects.
    pub args: &'a [String],
    /// The namespace of the command; empty for `--all-namespaces`.
    pub namespace: &'a str,
    /// `--selector`.
    pub label_selector: &'a str,
    /// `--field-selector`.
    pub field_selector: &'a str,
    /// The meaning of a type alone.
    pub no_name: NoName,
    invocation: &'a Invocation<'a>,
}

/// The objects to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Targets<'m> {
    /// The objects of `-f` or `-k`, filtered by the label selector.
    Files,
    /// These collections, with the query's selectors.
    Lists(Vec<&'m ApiResource>),
    /// These objects. A single one is printed by itself, and not in a `List`.
    Named(Vec<Target<'m>>),
}

/// One object on the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target<'m> {
    /// Its resource.
    pub resource: &'m ApiResource,
    /// Its namespace; empty if the resource has none.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Target<'_> {
    /// The object's path. A name that would address something else is refused.
    pub fn path(&self) -> Result<String> {
        let Self { resource, namespace, name } = self;
        Error::when(name.is_empty(), "resource name may not be empty")?;
        for (what, segment) in [("namespace", namespace), ("resource name", name)] {
            names::path_segment(segment)
                .map_err(|why| format!("invalid {what} {segment:?}: [{why}]"))?;
        }
        Ok(format!("{}/{}", resource.path(namespace), percent::encode(name, "$&+:=@")))
    }
}

/// Types with names; the names are empty if only types are given.
struct Words<'a> {
    types: Vec<&'a str>,
    named: Vec<(&'a str, &'a str)>,
    /// Whether the objects were written as `TYPE/NAME`, or count as such.
    has_slashes: bool,
}

impl<'a> Query<'a> {
    /// The query of a command's flags, and of those of its arguments that name objects.
    pub fn new(
        invocation: &'a Invocation<'a>,
        args: &'a [String],
        namespace: &'a str,
        no_name: NoName,
    ) -> Self {
        // The --selector of `expose` is the new Service's.
        let selector =
            if invocation.command.path == "expose" { "" } else { invocation.text("selector") };

        Self {
            args,
            namespace: if invocation.is_on("all-namespaces") { "" } else { namespace },
            label_selector: selector.trim(),
            field_selector: invocation.text("field-selector").trim(),
            no_name,
            invocation,
        }
    }

    /// The query string of a list request, without a leading `?`.
    pub fn selectors(&self) -> String {
        let selectors =
            [("fieldSelector", self.field_selector), ("labelSelector", self.label_selector)];
        let set = selectors.into_iter().filter(|(_, selector)| !selector.is_empty());
        set.map(|(name, it)| format!("{name}={}", encoded(it))).collect::<Vec<_>>().join("&")
    }

    /// Resolves the query. With files and no arguments, `mapper` is not used.
    pub fn targets<'m>(
        &self,
        mapper: &'m Mapper,
        warnings: &mut Vec<String>,
    ) -> Result<Targets<'m>> {
        let words = Words::parse(self.args)?;
        let flags = self.invocation;
        let has_selector = !self.label_selector.is_empty() || !self.field_selector.is_empty();

        if flags.is_on("local") && !self.args.is_empty() {
            let problem = "you must specify resources by --filename when --local is set.";
            return Err(format!("{problem}\n{EXAMPLES}").into());
        }
        if flags.is_on("all-kinds") {
            let problem = "--all-kinds cannot be combined with types, names or files";
            Error::when(!self.args.is_empty() || flags.has_files(), problem)?;
            return Ok(Targets::Lists(self.all_kinds(mapper)));
        }

        let selects_all = flags.is_on("all");
        Error::when(
            selects_all && has_selector,
            "setting 'all' parameter but found a non empty selector. ",
        )?;

        if flags.has_files() {
            let problem = "when paths, URLs, or stdin is provided as input, you may not specify \
                           resource arguments as well";
            Error::when(!words.types.is_empty(), problem)?;
            let problem = "resource/name arguments cannot be provided when a path is specified";
            Error::when(words.has_slashes, problem)?;
            return Ok(Targets::Files);
        }

        let is_type_alone = words.named.is_empty() && !words.types.is_empty();
        if selects_all || has_selector || is_type_alone && self.no_name == NoName::SelectsAll {
            return self.lists(mapper, &words, warnings).map(Targets::Lists);
        }

        let resources = expand(mapper, &words.types, warnings)?;
        Error::when(is_type_alone, "resource(s) were provided, but no name was specified")?;
        Error::when(resources.len() > 1, "you must specify only one resource")?;
        if words.named.is_empty() {
            let problem = "You must provide one or more resources by argument or filename.";
            return Err(
                format!("{problem}\n{EXAMPLES}\n   '<resource> <name>'\n   '<resource>'").into()
            );
        }

        let mut targets = Vec::new();
        for (kind, name) in &words.named {
            let target = match resources.first() {
                Some(resource) => self.target(resource, name)?,
                None => self.target(mapper.by_argument(kind, warnings)?, name)?,
            };
            targets.push(target);
        }
        Ok(Targets::Named(targets))
    }

    fn all_kinds<'m>(&self, mapper: &'m Mapper) -> Vec<&'m ApiResource> {
        let mut seen = BTreeSet::new();
        let is_wanted = |it: &&ApiResource| {
            it.verbs.iter().any(|verb| verb == "list")
                && (it.is_namespaced || self.namespace.is_empty())
                && !matches!((&*it.group, &*it.plural), ("" | "events.k8s.io", "events"))
                && seen.insert(it.qualified_name())
        };
        mapper.resources().iter().filter(is_wanted).collect()
    }

    /// The namespaces to list: several for `get -n A,B`, and an empty one for all.
    pub fn namespaces(&self) -> Result<Vec<&'a str>> {
        if self.invocation.command.path != "get" || !self.namespace.contains(',') {
            return Ok(alloc::vec![self.namespace]);
        }
        let namespaces = distinct(self.namespace.split(','));
        Error::when(namespaces.contains(&""), &format!("invalid namespaces {:?}", self.namespace))?;
        Ok(namespaces)
    }

    fn lists<'m>(
        &self,
        mapper: &'m Mapper,
        words: &Words<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<&'m ApiResource>> {
        let problem = if words.has_slashes {
            "selectors and the all flag cannot be used when passing resource/name arguments"
        } else if !words.named.is_empty() {
            "name cannot be provided when a selector is specified"
        } else if words.types.is_empty() {
            "at least one resource must be specified to use a selector"
        } else if self.invocation.has("subresource") {
            "subresource cannot be used when bulk resources are specified"
        } else {
            return expand(mapper, &words.types, warnings);
        };
        Err(problem.into())
    }

    fn target<'m>(&self, resource: &'m ApiResource, name: &str) -> Result<Target<'m>> {
        Error::when(
            resource.is_namespaced && self.namespace.is_empty(),
            "a resource cannot be retrieved by name across all namespaces",
        )?;
        Error::when(
            resource.is_namespaced && self.namespaces()?.len() > 1,
            "a resource cannot be retrieved by name across several namespaces",
        )?;
        let namespace = if resource.is_namespaced { self.namespace } else { "" };
        Ok(Target { resource, namespace: namespace.to_string(), name: name.to_string() })
    }
}

/// The resources of types and categories, without repetitions.
fn expand<'m>(
    mapper: &'m Mapper,
    types: &[&str],
    warnings: &mut Vec<String>,
) -> Result<Vec<&'m ApiResource>> {
    let mut resources = Vec::new();
    for name in types {
        let mut members = mapper.category(name);
        if members.is_empty() {
            members.push(mapper.by_argument(name, warnings)?);
        }
        members.retain(|member| !resources.contains(member));
        resources.extend(members);
    }
    Ok(resources)
}

impl<'a> Words<'a> {
    fn parse(args: &'a [String]) -> Result<Self> {
        let Some((first, names)) = args.split_first() else {
            return Ok(Self { types: Vec::new(), named: Vec::new(), has_slashes: false });
        };

        let types = distinct(first.split(','));
        let slash_count = args.iter().filter(|arg| arg.contains('/')).count();
        if slash_count == args.len() {
            let named = args.iter().map(|arg| split_slash(arg)).collect::<Result<_>>()?;
            return Ok(Self { types: Vec::new(), named, has_slashes: true });
        }
        Error::when(
            slash_count > 0,
            "there is no need to specify a resource type as a separate argument when passing \
             arguments in resource/name form (e.g. 'kubectl get resource/<resource_name>' instead \
             of 'kubectl get resource resource/<resource_name>'",
        )?;

        let pairs =
            |kind: &&'a str| names.iter().map(|name| (*kind, name.as_str())).collect::<Vec<_>>();
        let named: Vec<_> = types.iter().flat_map(pairs).collect();
        // `pod,svc web` is treated as `pod/web svc/web`.
        let has_slashes = types.len() > 1 && !named.is_empty();
        Ok(Self { types: if has_slashes { Vec::new() } else { types }, named, has_slashes })
    }
}

fn split_slash(arg: &str) -> Result<(&str, &str)> {
    let (kind, name) = arg.split_once('/').unwrap_or_default();
    let problem = "arguments in resource/name form may not have more than one slash";
    Error::when(name.contains('/'), problem)?;
    let problem = "arguments in resource/name form must have a single resource and name";
    Error::when(kind.is_empty() || name.is_empty() || kind.contains(','), problem)?;
    Ok((kind, name))
}
