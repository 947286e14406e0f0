//! `kubectl label` and `kubectl annotate`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::names;
use knarr_json_core::Value;

use super::{CHANGE_CAUSE, Change, NO_OBJECTS, Report};
use crate::cli::Invocation;
use crate::syntax::{Changes, is_change, split_changes};
use crate::tree::map_at;
use crate::{Error, Result};

pub(super) fn parse_labels<'a>(flags: &'a Invocation<'_>) -> Result<(&'a [String], Change)> {
    let (objects, specs) = split_changes(&flags.args, "label", is_change)?;
    for (spec, value) in specs.iter().filter_map(|spec| Some((spec, spec.split_once('=')?.1))) {
        Error::when(value.contains('='), &format!("invalid label spec: {spec}"))?;
        names::label_value(value).map_err(|why| format!("invalid label value: {spec:?}: {why}"))?;
    }
    let changes = Changes::parse(specs, "label")?;
    let problem = "can not both modify and remove a label in the same command";
    Error::when(!contradictions(&changes).is_empty(), problem)?;
    check(flags, objects, specs, ("label", "pod"))?;
    Ok((objects, Change::Labels(changes)))
}

pub(super) fn parse_annotations<'a>(flags: &'a Invocation<'_>) -> Result<(&'a [String], Change)> {
    let (objects, specs) = split_changes(&flags.args, "annotation", is_change)?;
    let changes = Changes::parse(specs, "annotation")?;
    check(flags, objects, specs, ("annotation", "rsrc"))?;
    let both = contradictions(&changes).join(", ");
    let problem = "can not both modify and remove the following annotation(s) in the same command";
    Error::when(!both.is_empty(), &format!("{problem}: {both}"))?;
    Ok((objects, Change::Annotations(changes)))
}

fn contradictions(changes: &Changes) -> Vec<&str> {
    changes.remove.iter().filter(|key| changes.set.contains_key(*key)).map(String::as_str).collect()
}

fn check(
    flags: &Invocation<'_>,
    objects: &[String],
    specs: &[String],
    (noun, example): (&str, &str),
) -> Result<()> {
    let problem = "--list and --output may not be specified together";
    Error::when(flags.is_on("list") && flags.has("output"), problem)?;
    flags.check_selection()?;

    if flags.is_on("local") {
        let files = format!("-f {example}.yaml or --filename={example}.json");
        let problem = format!("can only use local files by {files} when --local=true is set");
        Error::when(!objects.is_empty(), &problem)?;
        Error::when(
            !flags.has_files(),
            &format!("one or more files must be specified as {files}"),
        )?;
    }

    Error::when(objects.is_empty() && !flags.has_files(), NO_OBJECTS)?;
    let problem = format!("at least one {noun} update is required");
    Error::when(specs.is_empty() && !flags.is_on("list"), &problem)
}

/// `'KEY' already has a value (VALUE)` for each entry that would be overwritten without the flag.
fn overwritten(flags: &Invocation<'_>, changes: &Changes, old: &Value) -> Vec<String> {
    let clash = |(key, new): (&String, &String)| {
        let old = old[key].as_str().filter(|old| old != new && key != CHANGE_CAUSE)?;
        Some(format!("'{key}' already has a value ({old})"))
    };
    changes.set.iter().filter(|_| !flags.is_on("overwrite")).filter_map(clash).collect()
}

/// Returns whether entries were set, and whether entries were removed.
fn update(object: &mut Value, field: &str, changes: &Changes) -> (bool, bool) {
    if changes.set.is_empty() && object["metadata"][field].is_null() {
        return (false, false);
    }

    let entries = map_at(object, &format!("/metadata/{field}"));
    let mut has_set = false;
    let mut has_removed = false;
    for (key, value) in &changes.set {
        let previous = entries.insert(key.clone(), value.as_str().into());
        has_set |= previous.is_none_or(|old| old != *value);
    }
    for key in &changes.remove {
        has_removed |= entries.remove(key).is_some();
    }

    (has_set, has_removed)
}

pub(super) fn label(
    flags: &Invocation<'_>,
    changes: &Changes,
    object: &mut Value,
    report: &mut Report,
) -> Result<&'static str> {
    let old = &object["metadata"]["labels"];
    let clashes = overwritten(flags, changes, old).into_iter();
    Error::any(clashes.map(|clash| format!("{clash}, and --overwrite is false")).collect())?;

    let missing = changes.remove.iter().filter(|key| old.get(key).is_none());
    report.notes.extend(missing.map(|key| format!("label {key:?} not found.")));

    Ok(match update(object, "labels", changes) {
        (true, true) => "modified",
        (true, false) => "labeled",
        (false, true) => "unlabeled",
        (false, false) => "not labeled",
    })
}

pub(super) fn annotate(
    flags: &Invocation<'_>,
    changes: &Changes,
    object: &mut Value,
) -> Result<&'static str> {
    let clashes = overwritten(flags, changes, &object["metadata"]["annotations"]).join("; ");
    let problem = "--overwrite is false but found the following declared annotation(s)";
    Error::when(!clashes.is_empty(), &format!("{problem}: {clashes}"))?;
    update(object, "annotations", changes);
    Ok("annotated")
}
