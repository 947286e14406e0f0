//! CoreDNS's `hosts` plugin.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use crate::block::Reader;
use crate::record::{DEFAULT_TTL, PTR, Record};
use crate::syntax::Directive;
use crate::{Action, Question, Rcode, names};

/// Files of CoreDNS's container. The built-in DNS answers node names without them.
const BUILT_IN_FILES: [&str; 2] = ["/etc/hosts", "/etc/coredns/NodeHosts"];

#[derive(Debug, Default)]
pub(crate) struct Hosts {
    zones: Vec<String>,
    addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Empty with `no_reverse`.
    names: BTreeMap<IpAddr, Vec<String>>,
    ttl: u32,
    pub(crate) fallthrough: Vec<String>,
}

impl Hosts {
    pub(crate) fn parse(
        directive: &Directive,
        zones: &[String],
        reader: &mut Reader<'_>,
    ) -> Result<Self, String> {
        let arguments = directive.arguments();
        let zones = names::zones(arguments.get(1..).unwrap_or_default(), zones)?;
        let mut hosts = Self { zones, ttl: DEFAULT_TTL, ..Self::default() };

        // CoreDNS accepts a missing file, and examples name one as a placeholder.
        let file = arguments.first().filter(|path| !BUILT_IN_FILES.contains(path));
        let text = match file.map(|path| reader.file(path)) {
            Some(Ok(text)) => text,
            Some(Err(error)) if directive.body.is_empty() => return Err(error),
            _ => "",
        };
        for line in text.lines() {
            let without_comment = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = without_comment.split_whitespace().collect();
            if let [address, names @ ..] = &words[..] {
                hosts.add(address, names, directive, reader);
            }
        }

        for option in &directive.body {
            match (option.name(), &option.arguments()[..]) {
                ("fallthrough", zones) => hosts.fallthrough = names::fallthrough(zones)?,
                ("ttl", [ttl]) => hosts.ttl = ttl.parse().map_err(|_| "invalid ttl")?,
                ("no_reverse" | "reload", _) => {}
                (address, names) => hosts.add(address, names, option, reader),
            }
        }

        if directive.body.iter().any(|option| option.name() == "no_reverse") {
            hosts.names.clear();
        }
        Ok(hosts)
    }

    /// Adds an entry. An invalid address or name is reported as a part of `line`, and skipped.
    fn add(&mut self, address: &str, names: &[&str], line: &Directive, reader: &mut Reader<'_>) {
        let Ok(address) = address.parse() else {
            return reader.problem(line, &format!("{address:?} is not an IP address"));
        };

        for name in names.iter().map(|name| names::name(name)) {
            match name {
                Ok(name) if name.starts_with("*.") => {
                    reader.problem(line, "`hosts` has no wildcards; use `template`");
                }
                Ok(name) if names::is_in(&name, &self.zones) => {
                    self.names.entry(address).or_default().push(name.clone());
                    self.addresses.entry(name).or_default().push(address);
                }
                Ok(_) => {}
                Err(error) => reader.problem(line, &error),
            }
        }
    }

    /// `None` passes the query to the next plugin.
    pub(crate) fn answer(&self, Question { name, kind, .. }: Question<'_>) -> Option<Action> {
        if kind == PTR {
            let host_names = self.names.get(&names::reverse_address(name)?)?;
            let records = host_names.iter().map(|name| Record::pointer(name, self.ttl));
            return Some(Action::Answer(Rcode::NoError, records.collect()));
        }

        let Some(addresses) = self.addresses.get(name) else {
            let is_authoritative =
                names::is_in(name, &self.zones) && !names::is_in(name, &self.fallthrough);
            return is_authoritative.then(|| Action::empty(Rcode::ServFail));
        };

        let records = addresses.iter().map(|address| Record::address(*address, self.ttl));
        let records = records.filter(|record| record.kind == kind);
        Some(Action::Answer(Rcode::NoError, records.collect()))
    }
}
