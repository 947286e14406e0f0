//! CoreDNS's `template` plugin, with the variables for the name and its captured groups.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use regex::{Captures, Regex};

use crate::block::Reader;
use crate::record::{self, ANY, DEFAULT_TTL, Record};
use crate::syntax::Directive;
use crate::{Action, Question, Rcode, names};

#[derive(Debug)]
enum Part {
    Text(String),
    /// `{{ .Name }}`
    Name,
    /// `{{ .Group.NAME }}`
    Group(String),
    /// `{{ index .Match N }}`
    Match(usize),
}

#[derive(Debug)]
pub(crate) struct Template {
    kind: u16,
    zones: Vec<String>,
    /// Empty matches every name.
    patterns: Vec<Regex>,
    answers: Vec<Vec<Part>>,
    code: Rcode,
    fallthrough: Vec<String>,
}

impl Template {
    pub(crate) fn parse(
        directive: &Directive,
        zones: &[String],
        reader: &mut Reader<'_>,
    ) -> Result<Self, String> {
        let ["IN" | "ANY", kind, template_zones @ ..] = &directive.arguments()[..] else {
            return Err("it needs the class IN or ANY, and a type".into());
        };

        let kind = record::kind(kind)?;
        let zones = names::zones(template_zones, zones)?;
        let (patterns, answers, fallthrough) = Default::default();
        let mut template =
            Self { kind, zones, patterns, answers, code: Rcode::NoError, fallthrough };

        for option in &directive.body {
            match (option.name(), &option.arguments()[..]) {
                ("match", texts) => {
                    for text in texts {
                        template.patterns.push(reader.regex(text)?);
                    }
                }
                ("answer", texts) => {
                    for text in texts {
                        template.answers.push(parse_answer(text)?);
                    }
                }
                ("rcode", ["NOERROR"]) => template.code = Rcode::NoError,
                ("rcode", ["SERVFAIL"]) => template.code = Rcode::ServFail,
                ("rcode", ["NXDOMAIN"]) => template.code = Rcode::NxDomain,
                ("rcode", ["REFUSED"]) => template.code = Rcode::Refused,
                ("fallthrough", zones) => template.fallthrough = names::fallthrough(zones)?,
                ("upstream", _) => {}
                ("authority" | "additional", _) => reader.report(option, "it is not supported"),
                _ => return Err(format!("`{}` is not supported", option.words.join(" "))),
            }
        }
        Ok(template)
    }

    /// `None` passes the query to the next template or plugin.
    pub(crate) fn answer(&self, Question { name, kind, .. }: Question<'_>) -> Option<Action> {
        let has_type = self.kind == kind || self.kind == ANY || kind == ANY;
        if !has_type || !names::is_in(name, &self.zones) {
            return None;
        }

        let absolute = names::absolute(name);
        let groups = self.patterns.iter().find_map(|pattern| pattern.captures(&absolute));
        if groups.is_none() && !self.patterns.is_empty() {
            return (!names::is_in(name, &self.fallthrough))
                .then(|| Action::empty(Rcode::ServFail));
        }

        let records = self.answers.iter().map(|parts| render(parts, &absolute, groups.as_ref()));
        Some(match records.collect::<Result<Vec<_>, _>>() {
            Ok(mut records) => {
                records.retain(|record| record.answers(kind));
                Action::Answer(self.code, records)
            }
            Err(_) => Action::empty(Rcode::ServFail),
        })
    }
}

/// Parses an answer. One without groups is checked as a record too.
fn parse_answer(text: &str) -> Result<Vec<Part>, String> {
    let mut pieces = text.split("{{");
    let mut parts = Vec::from_iter(pieces.next().map(|first| Part::Text(first.into())));

    for piece in pieces {
        let (action, after) = piece.split_once("}}").ok_or("an answer has no `}}`")?;
        let part = match Vec::from_iter(action.split_whitespace())[..] {
            [".Name"] => Some(Part::Name),
            [field] => field.strip_prefix(".Group.").map(|name| Part::Group(name.into())),
            ["index", ".Match", index] => index.parse().ok().map(Part::Match),
            _ => None,
        };
        parts.push(part.ok_or_else(|| format!("`{{{{{action}}}}}` is not supported"))?);
        parts.push(Part::Text(after.into()));
    }

    if parts.iter().all(|part| matches!(part, Part::Text(_) | Part::Name)) {
        render(&parts, "example.", None)?;
    }
    Ok(parts)
}

fn render(parts: &[Part], name: &str, groups: Option<&Captures<'_>>) -> Result<Record, String> {
    let texts = parts.iter().map(|part| match part {
        Part::Text(text) => text.as_str(),
        Part::Name => name,
        Part::Group(group) => {
            groups.and_then(|captures| captures.name(group)).map_or("", |it| it.as_str())
        }
        Part::Match(index) => {
            groups.and_then(|captures| captures.get(*index)).map_or("", |it| it.as_str())
        }
    });
    let line: String = texts.collect();
    Record::parse(record::words(&line).get(1..).unwrap_or_default(), "", DEFAULT_TTL)
}
