//! A server block: reads its directives, and runs its plugins in CoreDNS's order.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Str, Value};
use regex::{Regex, RegexBuilder};

use crate::acl::{self, Policy};
use crate::forward::Forward;
use crate::hosts::Hosts;
use crate::rewrite::{self, Rewrite};
use crate::syntax::Directive;
use crate::template::Template;
use crate::zone_file::ZoneFile;
use crate::{Action, Decision, Question, Rcode, names};

/// The directory in which k3s mounts the ConfigMap.
const MOUNT: &str = "/etc/coredns/custom/";
/// Plugins that change no answer, or whose function is built in.
const BUILT_IN: &str =
    "autopath bufsize cache errors health loadbalance loop metadata prometheus ready reload";
/// Limits on regular expressions: their number, and the compiled size of each.
const MAX_EXPRESSIONS: usize = 256;
const MAX_EXPRESSION_BYTES: usize = 256 << 10;
/// The limit on the bytes of files that directives read, since each can name the same one.
const MAX_FILE_BYTES: usize = 2 << 20;

#[derive(Debug, Default)]
pub(crate) struct Block {
    /// Whether this is the default server block, which ends with the node's resolvers.
    is_default: bool,
    rewrites: Vec<Rewrite>,
    policies: Vec<Policy>,
    templates: Vec<Template>,
    hosts: Vec<Hosts>,
    has_cluster_zone: bool,
    files: Vec<ZoneFile>,
    forwards: Vec<Forward>,
}

impl Block {
    pub(crate) fn of_cluster() -> Self {
        Self { is_default: true, has_cluster_zone: true, ..Self::default() }
    }

    pub(crate) fn decide(
        &self,
        question: Question<'_>,
        is_cluster_name: &dyn Fn(&str) -> bool,
    ) -> Decision {
        let Ok(rewritten) = rewrite::apply(&self.rewrites, question.name) else {
            return Decision { rewritten: None, action: Action::empty(Rcode::ServFail) };
        };

        let name = rewritten.as_deref().unwrap_or(question.name);
        let question = Question { name, ..question };
        let fallback =
            || if self.is_default { Action::Default } else { Action::empty(Rcode::ServFail) };

        let action = acl::denial(&self.policies, question)
            .or_else(|| self.templates.iter().find_map(|template| template.answer(question)))
            .or_else(|| self.hosts.iter().find_map(|hosts| hosts.answer(question)))
            .or_else(|| (self.has_cluster_zone && is_cluster_name(name)).then_some(Action::Default))
            .or_else(|| self.files.iter().find_map(|file| file.answer(question)))
            .or_else(|| self.forwards.iter().find_map(|forward| forward.action(name)))
            .unwrap_or_else(fallback);
        Decision { rewritten, action }
    }
}

/// The state of parsing one ConfigMap.
pub(crate) struct Reader<'a> {
    data: &'a Value,
    /// The key that is being read.
    pub(crate) key: &'a str,
    pub(crate) problems: Vec<String>,
    /// The keys that directives name as files.
    files: BTreeSet<String>,
    file_bytes: usize,
    expressions: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(data: &'a Value) -> Self {
        let (key, problems, files, file_bytes, expressions) = Default::default();
        Self { data, key, problems, files, file_bytes, expressions }
    }

    pub(crate) fn problem(&mut self, directive: &Directive, text: &str) {
        self.problems.push(format!("{}, line {}: {text}", self.key, directive.line));
    }

    /// Reports a directive that is left out.
    pub(crate) fn report(&mut self, directive: &Directive, why: &str) {
        self.problem(directive, &format!("`{}` is ignored: {why}", directive.name()));
    }

    /// Adds a directive to a block, or reports why not. `zones` are those of the block.
    pub(crate) fn add(&mut self, block: &mut Block, directive: &Directive, zones: &[String]) {
        if let Err(why) = self.try_add(block, directive, zones) {
            self.report(directive, &why);
        }
    }

    fn try_add(
        &mut self,
        block: &mut Block,
        directive: &Directive,
        zones: &[String],
    ) -> Result<(), String> {
        match directive.name() {
            "rewrite" => block.rewrites.push(Rewrite::parse(directive, self)?),
            "acl" => self.add_acl(block, directive, zones),
            "template" => block.templates.push(Template::parse(directive, zones, self)?),
            "hosts" => {
                let mut hosts = Hosts::parse(directive, zones, self)?;
                // Without fallthrough, one line would end the resolution of all other names.
                if block.is_default {
                    let root_zone = String::new();
                    hosts.fallthrough.push(root_zone);
                }
                block.hosts.push(hosts);
            }
            "kubernetes" => block.has_cluster_zone = true,
            "file" => {
                let arguments = directive.arguments();
                let (path, file_zones) = arguments.split_first().ok_or("it names no file")?;
                for zone in names::zones(file_zones, zones)? {
                    if zone.is_empty() {
                        return Err("it names no zone".into());
                    }
                    block.files.push(ZoneFile::parse(self.file(path)?, &zone)?);
                }
            }
            "forward" => block.forwards.push(Forward::parse(directive, self)?),
            name if BUILT_IN.split(' ').any(|known| known == name) => {}
            name if block.is_default && name.contains(['.', ':']) => {
                return Err("a server block needs a key that ends in .server".into());
            }
            _ => return Err("the plugin is not supported".into()),
        }
        Ok(())
    }

    /// An `acl` that cannot be read refuses all queries for its zones.
    fn add_acl(&mut self, block: &mut Block, directive: &Directive, zones: &[String]) {
        let acl_zones = names::zones(&directive.arguments(), zones);
        let parse = |policy_zones: Vec<String>| -> Result<Vec<Policy>, String> {
            directive.body.iter().map(|line| Policy::parse(line, &policy_zones)).collect()
        };
        let policies = acl_zones.clone().and_then(parse).unwrap_or_else(|error| {
            self.problem(directive, &format!("`acl` refuses all queries: {error}"));
            [Policy::refuse_all(acl_zones.unwrap_or_else(|_| zones.into()))].into()
        });
        block.policies.extend(policies);
    }

    /// The text of a file in the mounted ConfigMap.
    pub(crate) fn file(&mut self, path: &str) -> Result<&'a str, String> {
        let key = path.strip_prefix(MOUNT).unwrap_or_default();
        let text = self.data[key].as_str();
        let text =
            text.ok_or_else(|| format!("{path} is not {MOUNT}KEY with a key of this ConfigMap"))?;
        self.files.insert(key.into());
        self.file_bytes += text.len();
        if self.file_bytes > MAX_FILE_BYTES { Err("over 2 MiB of files".into()) } else { Ok(text) }
    }

    pub(crate) fn regex(&mut self, text: &str) -> Result<Regex, String> {
        self.expressions += 1;
        if self.expressions > MAX_EXPRESSIONS {
            return Err(format!("over {MAX_EXPRESSIONS} regular expressions"));
        }
        // Go's classes, such as `\w`, are ASCII only. Unicode's are large.
        let ascii = text.replace("\\w", "[[:word:]]");
        let regex = RegexBuilder::new(&ascii).size_limit(MAX_EXPRESSION_BYTES).build();
        regex.map_err(|error| {
            let error = error.to_string();
            format!("invalid expression {text}: {}", error.lines().last().unwrap_or_default())
        })
    }

    /// All problems, with the keys that nothing reads.
    pub(crate) fn finish(mut self) -> Vec<String> {
        let keys = self.data.as_object().into_iter().flatten().map(|(key, _)| key);
        let is_read = |key: &&Str| {
            key.ends_with(".override")
                || key.ends_with(".server")
                || self.files.contains(key.as_str())
        };
        let unread = |key| format!("{key} is ignored: it ends in neither .override nor .server");
        self.problems.extend(Vec::from_iter(keys.filter(|key| !is_read(key)).map(unread)));
        self.problems
    }
}
