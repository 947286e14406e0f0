//! `kubectl taint`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::items;
use knarr_api_core::names;
use knarr_json_core::{Value, json};
use knarr_pod_api_core::taint::Taint;

use super::Change;
use crate::cli::Invocation;
use crate::syntax::split_changes;
use crate::tree::{group_kind, map_at, name};
use crate::{Error, Result};

#[derive(Clone, Debug, Default)]
pub(super) struct Taints {
    add: Vec<Taint>,
    remove: Vec<Taint>,
}

/// `KEY[=VALUE]:EFFECT` or `KEY`.
fn parse_taint(spec: &str) -> core::result::Result<Taint, String> {
    let invalid = format!("invalid taint spec: {spec}");
    let (key, value, effect) = match spec.split(':').collect::<Vec<_>>()[..] {
        [key] => (key, "", ""),
        [pair, effect @ ("NoSchedule" | "PreferNoSchedule" | "NoExecute")] => {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (key, value, effect)
        }
        [_, effect] => {
            return Err(format!("invalid taint effect: {effect}, unsupported taint effect"));
        }
        _ => return Err(invalid),
    };

    if value.contains('=') {
        return Err(invalid);
    }
    let verdict = names::label_value(value).and_then(|()| names::qualified_name(key));
    verdict.map_err(|error| format!("{invalid}, {}", error.replace('\n', "; ")))?;
    Ok(Taint::new(key, value, effect))
}

/// An empty effect matches every effect.
fn matches(taint: &Taint, other: &Value) -> bool {
    other["key"] == taint.key && (taint.effect.is_empty() || other["effect"] == taint.effect)
}

fn to_json(taint: &Taint) -> Value {
    json!({"key": taint.key, "value": taint.value, "effect": taint.effect})
}

pub(super) fn parse<'a>(flags: &'a Invocation<'_>) -> Result<(&'a [String], Change)> {
    let is_taint = |arg: &str| arg.contains(['=', ':']) || arg.ends_with('-');
    let (objects, specs) = split_changes(&flags.args, "taint", is_taint)?;
    Error::when(
        objects.is_empty(),
        "one or more resources must be specified as <resource> <name>",
    )?;
    Error::when(specs.is_empty(), "at least one taint update is required")?;

    let mut taints = Taints::default();
    for spec in specs {
        taints.add_spec(spec).map_err(|error| flags.usage_error(error))?;
    }

    let is_added = |taint: &&Taint| taints.add.iter().any(|added| matches(taint, &to_json(added)));
    let conflicts =
        taints.remove.iter().filter(is_added).map(|it| format!("{}={}", it.key, it.effect));
    let conflicts = conflicts.collect::<Vec<_>>().join(", ");
    let problem = "can not both modify and remove the following taint(s) in the same command";
    Error::when(!conflicts.is_empty(), &format!("{problem}: {conflicts}"))?;

    let problem = match (flags.is_on("all"), flags.has("selector")) {
        (true, true) => "setting 'all' parameter with a non empty selector is prohibited",
        (false, false) if objects.len() < 2 => {
            "at least one resource name must be specified since 'all' parameter is not set"
        }
        _ => return Ok((objects, Change::Taints(taints))),
    };
    Err(problem.into())
}

impl Taints {
    fn add_spec(&mut self, spec: &str) -> core::result::Result<(), String> {
        if let Some(removed) = spec.strip_suffix('-') {
            self.remove.push(parse_taint(removed)?);
            return Ok(());
        }

        let taint = parse_taint(spec)?;
        let Taint { key, value, effect, .. } = &taint;
        if effect.is_empty() {
            return Err(format!("invalid taint spec: {spec}"));
        } else if self.add.iter().any(|other| matches(other, &to_json(&taint))) {
            let problem = "duplicated taints with the same key and effect";
            return Err(format!("{problem}: {{{key} {value} {effect} <nil>}}"));
        }

        self.add.push(taint);
        Ok(())
    }

    pub(super) fn apply(&self, flags: &Invocation<'_>, node: &mut Value) -> Result<&'static str> {
        let kind = group_kind(node).1.to_lowercase();
        let overwrite = flags.is_on("overwrite");
        let problem = format!("invalid resource type {kind}, only node types are supported");
        Error::when(kind != "node", &problem)?;

        let old = || items(node, "/spec/taints");
        let existing_keys = self.add.iter().filter(|taint| old().any(|it| matches(taint, it)));

        let existing_keys =
            existing_keys.map(|taint| taint.key.as_str()).collect::<Vec<_>>().join(",");
        let problem = "taint(s) with same effect(s) and --overwrite is false";
        let problem = format!("node {} already has {existing_keys} {problem}", name(node));
        Error::when(!existing_keys.is_empty() && !overwrite, &problem)?;

        let retained = old().filter(|it| !self.add.iter().any(|taint| matches(taint, it)));
        let mut taints: Vec<Value> =
            self.add.iter().map(to_json).chain(retained.cloned()).collect();
        let has_added = taints.len() != old().len();

        let mut missing = Vec::new();
        for taint in &self.remove {
            if !taints.iter().any(|it| matches(taint, it)) {
                let shown = format!("{}:{}", taint.key, taint.effect);
                missing.push(format!("taint {:?} not found", shown.trim_end_matches(':')));
            }
            taints.retain(|it| !matches(taint, it));
        }
        Error::any(missing)?;

        map_at(node, "/spec").insert("taints".to_string(), taints.into());
        let has_removed = !self.remove.is_empty();
        if overwrite || (has_added && has_removed) {
            Ok("modified")
        } else if has_added {
            Ok("tainted")
        } else {
            Ok("untainted")
        }
    }
}
