//! Quotes the output of containers without the values of their Secrets.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, encoded};

use crate::container::Container;
use crate::credentials::decoded;
use crate::object::pairs;
use crate::{Answer, Finding, LOG, Object, PODS, SECRETS, Snapshot, dependencies};

const LINES: usize = 5;
const COLUMNS: usize = 200;
const REDACTED: &str = "[redacted]";
/// A shorter value is redacted only where it is a whole word.
const SHORT: usize = 4;
/// The limit on output bytes times Secret values. Beyond it, the whole output is redacted.
const MAX_COMPARISONS: usize = 10_000_000;

/// Which instance of a container to read the log of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Run {
    /// The running instance, or else the last one.
    Current,
    Previous,
}

/// The last lines of a container's log; `None` if it or one of the Pod's Secrets is unreadable.
pub(crate) fn tail(container: &Container<'_>, run: Run, cluster: &Snapshot) -> Option<String> {
    let pod = &container.pod;
    cluster.has_logs.then_some(())?;
    let (values, is_complete) = secret_values(pod, cluster);
    is_complete.then_some(())?;
    let path = PODS.object_path(&ObjectKey::new(pod.namespace(), pod.name()), "log");
    let (name, previous) = (encoded(container.name()), run == Run::Previous);
    let path = format!("{LOG}{path}?container={name}&previous={previous}&tailLines={LINES}");
    // Redact before truncating lines, or the start of a secret value could remain.
    let log = redact(cluster.known(&path).ok()?.as_str()?, &values);
    let lines = log.lines().map(str::trim_end).filter(|line| !line.is_empty());
    let lines = lines.map(|line| line.chars().take(COLUMNS).collect::<String>());
    Some(lines.collect::<Vec<_>>().join("\n"))
}

pub(crate) fn finding(log: String) -> Option<Finding> {
    (!log.is_empty()).then(|| Finding::new("its log ends with:").because([Finding::new(log)]))
}

/// A message from a Pod's status or Events, without the values of its readable Secrets.
pub(crate) fn redacted(pod: &Object<'_>, message: &str, cluster: &Snapshot) -> String {
    if message.is_empty() { String::new() } else { redact(message, &secret_values(pod, cluster).0) }
}

/// A container's termination message, which may be its log; empty if a Secret is unreadable.
pub(crate) fn termination_message(pod: &Object<'_>, message: &str, cluster: &Snapshot) -> String {
    let is_safe = message.is_empty() || secret_values(pod, cluster).1;
    if is_safe { redacted(pod, message, cluster) } else { String::new() }
}

/// Each line of each value of a Pod's Secrets, longest first, and whether all could be read.
fn secret_values(pod: &Object<'_>, cluster: &Snapshot) -> (Vec<String>, bool) {
    let (mut values, mut is_complete) = (Vec::new(), true);
    for name in dependencies::secret_names(pod.at("/spec")) {
        let secret = match cluster.get(SECRETS, &ObjectKey::new(pod.namespace(), name)) {
            Some(Answer::Found(secret)) => secret,
            answer => {
                is_complete &= answer == Some(&Answer::Absent);
                continue;
            }
        };
        for (_, value) in pairs(&secret["data"]) {
            let plain = decoded(value);
            let lines = plain.lines().map(str::trim).chain([value]);
            values.extend(lines.filter(|line| !line.is_empty()).map(ToString::to_string));
        }
    }
    values.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
    values.dedup();
    (values, is_complete)
}

fn redact(output: &str, values: &[String]) -> String {
    if output.len().saturating_mul(values.len()) > MAX_COMPARISONS {
        return REDACTED.into();
    }
    let mut result = String::new();
    let mut rest = output;
    while let Some(next) = rest.chars().next() {
        let starts_word = !result.ends_with(char::is_alphanumeric);
        let is_here = |value: &&String| {
            rest.strip_prefix(value.as_str()).is_some_and(|after| {
                value.len() >= SHORT || starts_word && !after.starts_with(char::is_alphanumeric)
            })
        };
        // A ServiceAccount token is a JWT, which starts with `{"` in Base64.
        let token = (starts_word && rest.starts_with("eyJ"))
            .then(|| rest.find(char::is_whitespace).unwrap_or(rest.len()));
        match values.iter().find(is_here).map(String::len).max(token) {
            Some(length) => {
                result.push_str(REDACTED);
                rest = &rest[length..];
            }
            None => {
                result.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
    }
    result
}
