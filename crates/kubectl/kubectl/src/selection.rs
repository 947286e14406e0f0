//! The resource builder: reads the objects that arguments, selectors and files name.
//!
//! A failure on one object does not stop the others; the errors are returned together.

use std::sync::LazyLock;

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubeconfig::System;
use knarr_kubectl_core::cli::Validation;
use knarr_kubectl_core::resource::{
    ApiResource, Input, Manifest, Mapper, NoName, Query, Target, Targets, inputs,
};
use knarr_kubectl_core::tree::name;
use knarr_kubectl_core::{Error, Result};

use crate::api::Request;
use crate::context::{Context, SCHEMA};
use crate::files;

/// Stands in for discovery where there is no server.
pub(crate) static NO_MAPPER: LazyLock<Mapper> = LazyLock::new(Mapper::default);
static NO_RESOURCE: LazyLock<ApiResource> = LazyLock::new(ApiResource::default);

#[derive(Clone, Debug)]
pub(crate) struct Info<'a> {
    /// The object's location on the server. With `--local`, the resource is empty.
    pub(crate) target: Target<'a>,
    /// The file that the object came from, or empty.
    pub(crate) source: String,
    /// The object; null if it was only named and not fetched.
    pub(crate) object: Value,
}

impl<'a> Info<'a> {
    pub(crate) fn listed(resource: &'a ApiResource, object: Value) -> Self {
        let namespace = text(&object, "/metadata/namespace").to_owned();
        let target = Target { resource, namespace, name: name(&object).to_owned() };
        Self { target, source: String::new(), object }
    }
}

/// Which objects are fetched from the server. Those of a list always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fetch {
    /// All objects, including those from files.
    All,
    /// The objects named in arguments.
    Named,
    /// Only lists.
    Nothing,
    /// Nothing is fetched, and objects from files are not looked up in discovery either.
    Offline,
}

pub(crate) type Visitor<'v, 'a> = &'v mut dyn FnMut(Info<'a>) -> Result<()>;

/// The objects that a command selects, before they are read.
pub(crate) struct Selection<'a> {
    cx: &'a Context<'a>,
    pub(crate) targets: Targets<'a>,
    inputs: Vec<Input>,
    /// Empty for all namespaces.
    pub(crate) namespace: String,
    /// `namespace` split at commas, for `get -n A,B`.
    pub(crate) namespaces: Vec<String>,
    label_selector: String,
    field_selector: String,
}

impl<'a> Context<'a> {
    /// Resolves the arguments that name objects, with the command's flags.
    pub(crate) fn select(&'a self, args: &[String], no_name: NoName) -> Result<Selection<'a>> {
        let query = Query::new(self.flags, args, &self.namespace()?.name, no_name);
        let inputs = inputs(&System, self.flags)?;
        let namespaces = query.namespaces()?.into_iter().map(String::from).collect();

        let has_types = !args.is_empty() || self.flags.is_on("all-kinds");
        let targets = if !has_types || self.flags.is_on("local") {
            query.targets(&NO_MAPPER, &mut Vec::new())?
        } else {
            self.resolve(|mapper, warnings| {
                let targets = query.targets(mapper, warnings)?;
                match &targets {
                    Targets::Files => {}
                    Targets::Lists(resources) => self.check_cached(resources.iter().copied())?,
                    Targets::Named(named) => {
                        self.check_cached(named.iter().map(|it| it.resource))?
                    }
                }
                Ok(targets)
            })?
        };

        Ok(Selection {
            cx: self,
            targets,
            inputs,
            namespace: query.namespace.to_owned(),
            namespaces,
            label_selector: query.label_selector.to_owned(),
            field_selector: query.field_selector.to_owned(),
        })
    }

    /// Like [`Context::select`], for a command in which a bare name refers to `default_type`.
    pub(crate) fn select_names(
        &'a self,
        default_type: &str,
        names: &[String],
    ) -> Result<Selection<'a>> {
        let typed = |it: &String| {
            if it.contains('/') { it.clone() } else { format!("{default_type}/{it}") }
        };
        let mut args: Vec<_> = names.iter().map(typed).collect();
        if args.is_empty() && self.flags.has("selector") {
            args.push(default_type.to_owned());
        }
        self.select(&args, NoName::NeedsAllFlag)
    }

    /// The object of an argument of the form `TYPE/NAME`, whatever the flags select.
    pub(crate) fn target(&self, argument: &str) -> Result<Target<'_>> {
        let (kind, name) = argument
            .split_once('/')
            .ok_or("resource(s) were provided, but no name was specified")?;
        let resource = self.resource(kind)?;
        let namespace =
            if resource.is_namespaced { self.namespace()?.name.clone() } else { String::new() };
        Ok(Target { resource, namespace, name: name.to_owned() })
    }

    /// The target of a new object.
    pub(crate) fn locate(&'a self, mut manifest: Manifest) -> Result<Info<'a>> {
        let namespace = self.namespace()?;
        let target = self.resolve(|mapper, _| manifest.target(mapper, namespace))?;
        Ok(Info { target, source: manifest.source, object: manifest.object })
    }

    /// The path of an object, or of its `--subresource`.
    pub(crate) fn path(&self, target: &Target<'_>) -> Result<String> {
        Ok(match self.flags.text("subresource") {
            "" => target.path()?,
            subresource => format!("{}/{}", target.path()?, knarr_api_core::encoded(subresource)),
        })
    }

    pub(crate) fn get(&self, target: &Target<'_>) -> Result<Value> {
        self.api()?.get(self.path(target)?)
    }

    /// As [`Context::get`]; `None` if there is no such object.
    pub(crate) fn find(&self, target: &Target<'_>) -> Result<Option<Value>> {
        match self.get(target) {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Passes each chunk of a list to `receive`, and returns the list's resource version.
    pub(crate) fn for_each_chunk(
        &self,
        request: &Request,
        receive: &mut dyn FnMut(Value) -> Result<()>,
    ) -> Result<String> {
        let size = self.flags.integer("chunk-size");
        // Sorting needs the whole list at once.
        let is_chunked = size > 0 && !self.flags.has("sort-by");
        let limit = if is_chunked { size.to_string() } else { String::new() };

        let mut token = String::new();
        loop {
            let chunk = self
                .api()?
                .json(request.clone().param("continue", &token).param("limit", &limit))?;
            let version = text(&chunk, "/metadata/resourceVersion").to_owned();
            text(&chunk, "/metadata/continue").clone_into(&mut token);

            receive(chunk)?;
            if token.is_empty() {
                return Ok(version);
            }
        }
    }

    /// All items of a list.
    pub(crate) fn list(&self, request: &Request) -> Result<Vec<Value>> {
        let mut objects = Vec::new();
        self.for_each_chunk(request, &mut |chunk| {
            objects.extend(into_items(chunk));
            Ok(())
        })?;
        Ok(objects)
    }
}

/// The items of a list, each with the type that the list implies.
pub(crate) fn into_items(mut list: Value) -> Vec<Value> {
    let Some(Value::Array(mut items)) = list.get_mut("items").map(Value::take) else {
        return Vec::new();
    };
    let kind = text(&list, "/kind");
    for item in items.iter_mut().filter(|item| item.is_object() && item.get("kind").is_none()) {
        item["kind"] = kind.strip_suffix("List").unwrap_or(kind).into();
        item["apiVersion"] = list["apiVersion"].clone();
    }
    items
}

impl<'a> Selection<'a> {
    /// Whether the user asked for one object, which is then not printed as a list.
    pub(crate) fn is_single(&self) -> bool {
        match (&self.targets, self.inputs.as_slice()) {
            (Targets::Named(targets), _) => targets.len() == 1,
            (Targets::Files, [Input::File(_) | Input::Url(_) | Input::Kustomization(_)]) => {
                !self.cx.flags.is_on("recursive")
            }
            _ => false,
        }
    }

    /// The requests for one of the selected resources, one per namespace.
    pub(crate) fn list_requests(&self, resource: &ApiResource) -> Vec<Request> {
        let count = if resource.is_namespaced { self.namespaces.len() } else { 1 };
        let request = |namespace: &String| {
            Request::get(resource.path(namespace))
                .param("fieldSelector", &self.field_selector)
                .param("labelSelector", &self.label_selector)
        };
        self.namespaces.iter().take(count).map(request).collect()
    }

    /// Passes on each chunk of the selected lists. `adapt` may change their requests.
    pub(crate) fn read_lists(
        &self,
        resources: &[&'a ApiResource],
        adapt: &dyn Fn(Request) -> Request,
        receive: &mut dyn FnMut(&'a ApiResource, Value) -> Result<()>,
    ) -> Result<()> {
        let mut failures = Vec::new();
        for resource in resources {
            for request in self.list_requests(resource) {
                let listed =
                    self.cx.for_each_chunk(&adapt(request), &mut |chunk| receive(resource, chunk));
                failures.extend(listed.err().map(|error| self.list_error(resource, error)));
            }
        }
        Error::all(failures)
    }

    /// Adds the resource and the selectors to the server's refusal of a list.
    fn list_error(&self, resource: &ApiResource, error: Error) -> Error {
        let Error::Server(mut refusal) = error else { return error };
        let subject =
            format!("{}/{}, Resource={}", resource.group, resource.version, resource.plural);
        let labels = &self.label_selector;
        let fields = &self.field_selector;
        let cause = &refusal.message;

        if matches!(refusal.code, 400 | 404) {
            refusal.message = match labels.is_empty() && fields.is_empty() {
                true => format!("Unable to list {subject:?}: {cause}"),
                false => format!(
                    "Unable to find {subject:?} that match label selector {labels:?}, field \
                     selector {fields:?}: {cause}"
                ),
            };
        }
        Error::Server(refusal)
    }

    /// Passes each object to `visitor` as soon as it is read.
    pub(crate) fn visit(&self, fetch: Fetch, visitor: Visitor<'_, 'a>) -> Result<()> {
        let cx = self.cx;
        let mut errors = Vec::new();
        let mut list_errors = Vec::new();
        let mut offer = |info: Result<Info<'a>>| errors.extend(info.and_then(&mut *visitor).err());

        match &self.targets {
            Targets::Files => self.inputs.iter().for_each(|it| self.read(it, fetch, &mut offer)),
            Targets::Named(targets) => {
                for target in targets {
                    let object =
                        if fetch == Fetch::Nothing { Ok(Value::Null) } else { cx.get(target) };
                    offer(object.map(|object| Info {
                        target: target.clone(),
                        source: String::new(),
                        object,
                    }));
                }
            }
            Targets::Lists(resources) => {
                let listed = self.read_lists(resources, &|it| it, &mut |resource, chunk| {
                    into_items(chunk)
                        .into_iter()
                        .for_each(|it| offer(Ok(Info::listed(resource, it))));
                    Ok(())
                });
                list_errors.extend(listed.err());
            }
        }

        Error::all(errors.into_iter().chain(list_errors))
    }

    /// The objects that can be read, and the errors of the others.
    pub(crate) fn collect(&self, fetch: Fetch) -> (Vec<Info<'a>>, Result<()>) {
        let mut infos = Vec::new();
        let outcome = self.visit(fetch, &mut |info| {
            infos.push(info);
            Ok(())
        });
        (infos, outcome)
    }

    /// All objects, if all can be read.
    pub(crate) fn all(&self, fetch: Fetch) -> Result<Vec<Info<'a>>> {
        let (infos, outcome) = self.collect(fetch);
        outcome.map(|()| infos)
    }

    /// As [`Selection::visit`]; it is an error if there are no objects.
    pub(crate) fn visit_some(&self, fetch: Fetch, visitor: Visitor<'_, 'a>) -> Result<()> {
        let mut is_empty = true;
        self.visit(fetch, &mut |info| {
            is_empty = false;
            visitor(info)
        })?;
        Error::when(is_empty, &format!("no objects passed to {}", self.cx.flags.command.name()))
    }

    fn read(&self, input: &Input, fetch: Fetch, offer: &mut dyn FnMut(Result<Info<'a>>)) {
        let source = files::source(input);
        for document in files::load(input).unwrap_or_else(|error| vec![Err(error)]) {
            let manifests = document.and_then(|document| {
                self.check_type(source, &document)?;
                Manifest::from_document(&SCHEMA, source, document, &self.label_selector)
            });
            match manifests {
                Ok(manifests) => {
                    manifests.into_iter().for_each(|it| offer(self.complete(it, fetch)))
                }
                Err(error) => offer(Err(error)),
            }
        }
    }

    /// The part of `--validate` that the server cannot do.
    fn check_type(&self, source: &str, document: &Value) -> Result<()> {
        let flags = self.cx.flags;
        let sends_files = matches!(flags.command.path, "apply" | "create" | "replace");
        if !sends_files || flags.validation()? == Validation::Ignore {
            return Ok(());
        }

        let missing = ["apiVersion", "kind"].into_iter().filter(|field| document[field].is_null());
        let problems = match document.is_object() {
            true => Error::any(missing.map(|field| format!("{field} not set")).collect()),
            false => Err("invalid object to validate".into()),
        };

        problems.map_err(|error| {
            let remedy =
                "if you choose to ignore these errors, turn validation off with --validate=false";
            format!(
                "error validating {source:?}: error validating data: {}; {remedy}",
                error.text()
            )
            .into()
        })
    }

    fn complete(&self, manifest: Manifest, fetch: Fetch) -> Result<Info<'a>> {
        if self.cx.flags.is_on("local") || fetch == Fetch::Offline {
            return Ok(Info {
                source: manifest.source,
                ..Info::listed(&NO_RESOURCE, manifest.object)
            });
        }
        let mut info = self.cx.locate(manifest)?;
        if fetch == Fetch::All {
            info.object = self.cx.get(&info.target)?;
        }
        Ok(info)
    }
}

/// Drops the errors about missing objects.
pub(crate) fn ignore_not_found(outcome: Result<()>) -> Result<()> {
    Error::all(
        outcome.err().into_iter().flat_map(Error::into_parts).filter(|it| !it.is_not_found()),
    )
}
