//! k3s's ConfigMap `coredns-custom`: custom DNS records, rewrites and forwarding in CoreDNS's
//! syntax.
//!
//! A key that ends in `.override` adds directives to the default server block, and one that ends in
//! `.server` has server blocks. The plugins run in CoreDNS's order: `rewrite`, `acl`, `template`,
//! `hosts`, `kubernetes`, `file`, `forward`. An unsupported directive is left out and reported in
//! [`Custom::problems`].
#![no_std]

extern crate alloc;

mod acl;
mod block;
mod forward;
mod hosts;
mod names;
mod record;
mod rewrite;
mod syntax;
mod template;
mod zone_file;

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_json_core::Value;

use block::{Block, Reader};
pub use forward::Upstream;
pub use names::reverse_address;
pub use record::Record;
use syntax::Directive;

/// The namespace of the ConfigMap.
pub const NAMESPACE: &str = "kube-system";
/// The name of the ConfigMap.
pub const NAME: &str = "coredns-custom";
/// The most problems that are reported.
const MAX_PROBLEMS: usize = 20;
/// Plugins that would be read as the zone of a server block.
const PLUGINS_WITH_BLOCKS: [&str; 5] = ["acl", "forward", "hosts", "rewrite", "template"];

/// A DNS query.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    /// The name in lower case, without the last dot.
    pub name: &'a str,
    /// The query type.
    pub kind: u16,
    /// The client's address.
    pub client: IpAddr,
}

/// The response codes that a configuration can produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of RFC 1035")]
pub enum Rcode {
    NoError,
    ServFail,
    NxDomain,
    Refused,
}

/// The source of a response.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The cluster zone, or else the node's resolvers.
    Default,
    /// These servers.
    Forward(Arc<[Upstream]>),
    /// These records, whose owner is the query's name.
    Answer(Rcode, Vec<Record>),
}

impl Action {
    fn empty(code: Rcode) -> Self {
        Self::Answer(code, Vec::new())
    }
}

/// The effect of the configuration on a query.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The name to resolve, if a `rewrite` changed it.
    pub rewritten: Option<String>,
    /// The source of the response.
    pub action: Action,
}

/// A parsed `coredns-custom`. The default changes nothing.
#[derive(Debug, Default)]
pub struct Custom {
    /// `None` without directives, so that the usual query does no work.
    default: Option<Block>,
    /// Each zone with its server block.
    servers: Vec<(String, Arc<Block>)>,
    /// The directives that are left out, each with its key and line.
    pub problems: Vec<String>,
}

impl Custom {
    /// Parses the ConfigMap.
    pub fn new(config_map: &Value) -> Self {
        let data = &config_map["data"];
        let mut custom = Self::default();
        let mut reader = Reader::new(data);

        for (key, text) in data.as_object().into_iter().flatten() {
            if !key.ends_with(".override") && !key.ends_with(".server") {
                continue;
            }

            reader.key = key;
            match syntax::parse(text.as_str().unwrap_or_default()) {
                Ok(directives) if key.ends_with(".override") => {
                    let block = custom.default.get_or_insert_with(Block::of_cluster);
                    let root_zone = [String::new()];
                    for directive in &directives {
                        reader.add(block, directive, &root_zone);
                    }
                }
                Ok(blocks) => blocks.iter().for_each(|it| custom.add_server(it, &mut reader)),
                Err(error) => reader.problems.push(format!("{key} is ignored: {error}")),
            }
        }

        custom.problems = reader.finish();
        custom.problems.truncate(MAX_PROBLEMS);
        custom
    }

    fn add_server(&mut self, server: &Directive, reader: &mut Reader<'_>) {
        let keys = server.words.iter().flat_map(|word| word.split_terminator(','));
        let zones = match keys.map(|key| self.new_zone(key)).collect::<Result<Vec<_>, _>>() {
            Ok(zones) => zones,
            Err(error) => return reader.report(server, &error),
        };

        if PLUGINS_WITH_BLOCKS.contains(&server.name()) {
            return reader.report(server, "a plugin needs a key that ends in .override");
        }
        if server.body.iter().any(|directive| directive.name() == "view") {
            return reader.report(server, "`view` is not supported");
        }
        if server.body.is_empty() {
            return reader.report(server, "a key that ends in .server needs server blocks");
        }

        let mut block = Block::default();
        for directive in &server.body {
            reader.add(&mut block, directive, &zones);
        }
        let block = Arc::new(block);
        self.servers.extend(zones.into_iter().map(|zone| (zone, block.clone())));
    }

    /// The zone of a server block's key, such as `example.com:53`.
    fn new_zone(&self, key: &str) -> Result<String, String> {
        let key = key.strip_prefix("dns://").unwrap_or(key);
        match names::zone(key.strip_suffix(":53").unwrap_or(key)) {
            Ok(zone) if zone.is_empty() => Err("use a key that ends in .override for `.`".into()),
            Ok(zone) if self.servers.iter().any(|(other, _)| *other == zone) => {
                Err(format!("the zone {zone} has a server block already"))
            }
            Err(_) if key.contains(':') => Err("only DNS on port 53 is served".into()),
            zone => zone,
        }
    }

    /// `None` if the query is resolved as without a configuration. `is_cluster_name` tells whether
    /// the cluster zone is authoritative for a name.
    pub fn decide(
        &self,
        question: Question<'_>,
        is_cluster_name: &dyn Fn(&str) -> bool,
    ) -> Option<Decision> {
        let servers = self.servers.iter().filter(|(zone, _)| names::is_below(question.name, zone));
        let server = servers.max_by_key(|(zone, _)| zone.len()).map(|(_, block)| &**block);
        let decision = server.or(self.default.as_ref())?.decide(question, is_cluster_name);
        (decision.rewritten.is_some() || decision.action != Action::Default).then_some(decision)
    }
}

/// The parts of a `coredns-custom` that have no effect.
pub fn unsupported(config_map: &Value) -> Vec<String> {
    Custom::new(config_map).problems
}

#[cfg(test)]
mod tests;
