//! CoreDNS's `file` plugin, for a zone file in the same ConfigMap. Delegations are not followed.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::record::{self, DEFAULT_TTL, Record};
use crate::{Action, Question, Rcode, names};

#[derive(Debug, Default)]
pub(crate) struct ZoneFile {
    origin: String,
    records: BTreeMap<String, Vec<Record>>,
    /// The owners of records, and the names between them and the origin.
    existing: BTreeSet<String>,
}

impl ZoneFile {
    pub(crate) fn parse(text: &str, zone: &str) -> Result<Self, String> {
        let mut file = Self { origin: zone.into(), ..Self::default() };
        let mut origin = String::from(zone);
        let mut owner = zone.into();
        let mut ttl = DEFAULT_TTL;

        for (has_owner, words) in entries(text) {
            let failed = |error| format!("`{}`: {error}", words.join(" "));
            match &words[..] {
                ["$ORIGIN", name] => origin = record::qualified(name, &origin).map_err(failed)?,
                ["$TTL", text] => ttl = record::seconds(text).ok_or("invalid $TTL")?,
                [first, rest @ ..] => {
                    if has_owner {
                        owner = record::qualified(first, &origin).map_err(failed)?;
                    }
                    let fields = if has_owner { rest } else { &words };
                    file.add(&owner, Record::parse(fields, &origin, ttl).map_err(failed)?);
                }
                [] => {}
            }
        }
        Ok(file)
    }

    fn add(&mut self, owner: &str, record: Record) {
        self.existing.extend(ancestors(owner).map(String::from));
        self.records.entry(owner.into()).or_default().push(record);
    }

    /// `None` for a name outside the zone.
    pub(crate) fn answer(&self, Question { name, kind, .. }: Question<'_>) -> Option<Action> {
        if !names::is_below(name, &self.origin) {
            return None;
        }
        // A wildcard applies only directly below the closest encloser (RFC 4592).
        let closest = ancestors(name).find(|name| self.existing.contains(*name)).unwrap_or("");
        let owner = if closest == name { name.into() } else { format!("*.{closest}") };
        let records = self.records.get(&owner).into_iter().flatten();
        let records = records.filter(|record| record.answers(kind)).cloned().collect();
        let code = if self.existing.contains(&owner) { Rcode::NoError } else { Rcode::NxDomain };
        Some(Action::Answer(code, records))
    }
}

/// A name and each of its parent domains.
fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    core::iter::successors(Some(name), |name| Some(name.split_once('.')?.1))
}

/// The words of each entry, and whether the first is its owner. Parentheses join lines.
fn entries(text: &str) -> Vec<(bool, Vec<&str>)> {
    let mut entries = Vec::<(bool, Vec<&str>)>::new();
    let mut is_in_parentheses = false;

    for line in text.lines() {
        if !is_in_parentheses {
            entries.push((!line.starts_with(char::is_whitespace), Vec::new()));
        }
        for word in record::words(line) {
            match (word, entries.last_mut()) {
                ("(" | ")", _) => is_in_parentheses = word == "(",
                (_, Some((_, words))) => words.push(word),
                (_, None) => {}
            }
        }
    }
    entries
}
