//! CoreDNS's `acl` plugin. `drop` is answered like `block`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use knarr_api_core::ip::{Cidr, Family};

use crate::syntax::Directive;
use crate::{Action, Question, Rcode, names, record};

/// A line of an `acl` block. An empty list of types or sources matches all.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    zones: Vec<String>,
    kinds: Vec<u16>,
    sources: Vec<Cidr>,
    /// `None` allows the query.
    code: Option<Rcode>,
}

impl Policy {
    pub(crate) fn refuse_all(zones: Vec<String>) -> Self {
        Self { zones, code: Some(Rcode::Refused), ..Self::default() }
    }

    pub(crate) fn parse(line: &Directive, zones: &[String]) -> Result<Self, String> {
        let code = match line.name() {
            "allow" => None,
            "block" | "drop" => Some(Rcode::Refused),
            "filter" => Some(Rcode::NoError),
            other => return Err(format!("{other:?} is not an action")),
        };

        let mut policy = Self { zones: zones.into(), code, ..Self::default() };
        let mut section = "";
        for word in line.arguments() {
            match (section, word) {
                (_, "type" | "net") => section = word,
                ("type" | "net", "*") => {}
                ("type", _) => policy.kinds.push(record::kind(word)?),
                ("net", _) => policy.sources.push(source(word)?),
                _ => return Err(format!("expected `type` or `net` before {word:?}")),
            }
        }
        Ok(policy)
    }

    fn matches(&self, Question { name, kind, client }: Question<'_>) -> bool {
        names::is_in(name, &self.zones)
            && (self.kinds.is_empty() || self.kinds.contains(&kind))
            && (self.sources.is_empty() || self.sources.iter().any(|it| it.contains(client)))
    }
}

fn source(text: &str) -> Result<Cidr, String> {
    let single = || text.parse().ok().and_then(|ip: IpAddr| Cidr::new(ip, Family::of(ip).bits()));
    text.parse().ok().or_else(single).ok_or_else(|| format!("{text:?} is not an address range"))
}

/// The response to a query that the first matching policy does not allow.
pub(crate) fn denial(policies: &[Policy], question: Question<'_>) -> Option<Action> {
    policies.iter().find(|policy| policy.matches(question))?.code.map(Action::empty)
}
