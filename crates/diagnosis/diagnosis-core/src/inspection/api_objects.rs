//! Explains a NotFound error of the API server in a container's output.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::names::dns1123_subdomain;

use super::Inspection;
use crate::{Answer, Code, Finding, Target, edits};

/// A program that logs this many lines after an error has survived it.
const LAST_LINES: usize = 5;

pub(super) fn check(inspection: &Inspection<'_>) -> Vec<Finding> {
    Vec::from_iter(missing_object(inspection))
}

fn missing_object(inspection: &Inspection<'_>) -> Option<Finding> {
    // Working programs often look for optional objects.
    let line = inspection.line_with(&["\" not found"]).filter(|_| inspection.is_failing)?;
    let target = object_of(inspection, line)?;
    if inspection.cluster.peek(&target.path) != Some(&Answer::Absent) {
        return None;
    }

    let lines = inspection.output.lines().rev().filter(|it| !it.is_empty());
    let is_final = lines.take(LAST_LINES).any(|it| it == line);

    // The error names no namespace, so only a deletion shows that the Pod's own is meant.
    let deletion = edits::last_deletion(&target, inspection.cluster);
    let message = format!("it asks for {}/{}, which does not exist", target.kind, target.name);
    let finding = Finding::new(Code::ObjectNotFound, message).about(target.reference());
    Some(
        finding
            .suspicion_if(deletion.is_none() || !is_final)
            .because(deletion.map(|entry| Finding::detail(edits::dated_sentence(&entry)))),
    )
}

/// The object in a line such as `jobs.batch "setup" not found`.
pub(super) fn object_of(inspection: &Inspection<'_>, line: &str) -> Option<Target> {
    let (subject, _) = line.split_once("\" not found")?;
    let (before, name) = subject.rsplit_once(" \"")?;
    let resource = before.rsplit(' ').next()?;
    dns1123_subdomain(resource).and(dns1123_subdomain(name)).ok()?;

    let target = Target::find(resource, inspection.pod.namespace(), name, inspection.cluster)?;
    (target.resource == resource).then_some(target)
}
