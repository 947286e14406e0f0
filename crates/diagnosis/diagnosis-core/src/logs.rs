//! Quotes the output of containers without the values of their Secrets.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{ObjectKey, encoded};
use knarr_json_core::Value;
use knarr_views_core::Secret;

use crate::container::{self, Container};
use crate::credentials::decoded;
use crate::error::DiagnosisError;
use crate::object::pairs;
use crate::recent_log::RecentLog;
use crate::snapshot::Unknown;
use crate::{Answer, Code, Finding, LOG, Object, PODS, SECRETS, Snapshot, dependencies};

/// The number of lines that are read, and that are quoted.
const LINES: usize = 60;
const QUOTED_LINES: usize = 5;
/// The age up to which the lines of a working container are read.
const RECENT_SECONDS: i64 = 300;
/// The length up to which a line is analysed, and quoted.
const MAX_LINE: usize = 1000;
/// Lower-case words of lines that report an error.
const ERRORS: [&str; 14] = [
    "error",
    "fatal",
    "panic",
    "exception",
    "emerg",
    "fail",
    "denied",
    "refused",
    "cannot",
    "can't",
    "could not",
    "unable",
    "not found",
    "timed out",
];
pub(crate) const COLUMNS: usize = 250;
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
    /// The last minutes of the running instance.
    Recent,
}

/// The end of a container's log; empty if it or one of the Pod's Secrets is unreadable.
pub(crate) fn tail(container: &Container<'_>, run: Run, cluster: &Snapshot) -> String {
    read(container, run, cluster).text
}

/// As [`tail`], with the age of the last error for [`Run::Recent`].
pub(crate) fn read(container: &Container<'_>, run: Run, cluster: &Snapshot) -> RecentLog {
    let pod = &container.pod;
    let moment = cluster.log_moment.borrow().clone();
    // The log of an instance that was still running then also has later output.
    let has_ended = run == Run::Previous || !container.is_running();
    let is_readable = if moment.is_some() { has_ended } else { cluster.has_nodes };
    if !is_readable {
        return RecentLog::default();
    }

    let report_unread = |reason: &str| {
        cluster.missing_facts.borrow_mut().insert(format!("the logs of containers: {reason}"));
        RecentLog::default()
    };
    let values = match secret_values(pod, cluster) {
        (values, Ok(())) => values,
        (_, Err(Unknown::NotRead)) => return RecentLog::default(),
        (_, Err(Unknown::Because(error))) => return report_unread(error.message()),
    };

    let path = PODS.object_path(&ObjectKey::new(pod.namespace(), pod.name()), "log");
    let past = moment.map(|it| format!("/at/{}", encoded(&it))).unwrap_or_default();
    let request = |range: &str| {
        let query = format!("container={}&{range}&tailLines={LINES}", encoded(container.name()));
        cluster.peek(&format!("{LOG}{past}{path}?{query}"))
    };
    let request_since = |seconds: i64| request(&format!("sinceSeconds={seconds}&timestamps=true"));
    let answer = match run {
        Run::Recent => request_since(RECENT_SECONDS),
        _ => request(&format!("previous={}", run == Run::Previous)),
    };
    let log = match answer {
        Some(Answer::Found(log)) => log.as_str().unwrap_or_default(),
        Some(Answer::Refused(error)) => return report_unread(error.message()),
        Some(Answer::Absent) if !past.is_empty() => {
            return report_unread("the node has not kept them");
        }
        _ => return RecentLog::default(),
    };

    // Timestamps are removed first, because redaction could alter them.
    let RecentLog { text, error_age } = match run {
        Run::Recent => {
            RecentLog::parse(log, cluster.now, |seconds| match request_since(seconds)? {
                Answer::Found(log) => log.as_str(),
                _ => None,
            })
        }
        _ => RecentLog { text: log.into(), error_age: None },
    };
    let text = cleaned(&text, &values);
    let lines = text.lines().map(str::trim_end).filter(|line| !line.is_empty());
    let text = lines.map(|line| shortened(line, MAX_LINE)).collect::<Vec<_>>().join("\n");
    RecentLog { text, error_age }
}

/// Removes secret values and colours. Colours can split a value, and a value can have colours.
fn cleaned(output: &str, values: &[String]) -> String {
    redact(&without_colours(&redact(output, values)), values)
}

/// Removes SGR sequences.
fn without_colours(log: &str) -> String {
    let mut parts = log.split("\u{1b}[");
    let mut plain = String::from(parts.next().unwrap_or_default());
    for part in parts {
        match part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';').strip_prefix('m') {
            Some(rest) => plain.push_str(rest),
            None => plain.extend(["\u{1b}[", part]),
        }
    }
    plain
}

pub(crate) fn shortened(line: &str, columns: usize) -> &str {
    line.char_indices().nth(columns).map_or(line, |(at, _)| &line[..at])
}

/// Whether a text has one of some lower-case phrases, in any case, from the start of a word.
pub(crate) fn mentions(text: &str, phrases: &[&str]) -> bool {
    let text = text.to_lowercase();
    let starts_word = |(at, phrase): (usize, &str)| {
        !(phrase.starts_with(char::is_alphabetic) && text[..at].ends_with(char::is_alphabetic))
    };
    phrases.iter().any(|phrase| text.match_indices(phrase).any(starts_word))
}

pub(crate) fn is_error(line: &str) -> bool {
    let line = line.to_lowercase();
    ERRORS.iter().any(|word| line.contains(word))
}

/// Keeps the last state of a progress meter. Any other carriage return may be the fault, as in a
/// script with Windows line endings, so it is shown as `\r`.
fn without_carriage_returns(line: &str) -> String {
    match line.rsplit_once('\r') {
        Some((_, last)) if line.starts_with('\r') => last.into(),
        _ => line.replace('\r', "\\r"),
    }
}

/// Quotes the last lines of a log. If they report no error, the last line that does comes first.
pub(crate) fn finding(log: &str) -> Option<Finding> {
    let shown: Vec<String> = log.lines().map(without_carriage_returns).collect();
    let mut lines: Vec<&str> = shown.iter().map(|line| shortened(line, COLUMNS)).collect();
    lines.dedup();
    let (earlier, last) = lines.split_at(lines.len().saturating_sub(QUOTED_LINES));
    let error = earlier.iter().rfind(|it| is_error(it) && !last.iter().any(|it| is_error(it)));
    let lines = error.into_iter().flat_map(|line| [line, "…"]).chain(last.iter().copied());
    let quote = Finding::new(Code::Log, lines.collect::<Vec<_>>().join("\n"));
    (!log.is_empty()).then(|| Finding::new(Code::Log, "its log ends with:").because([quote]))
}

/// A message from a Pod's status or Events, without the values of its readable Secrets.
pub(crate) fn redacted(pod: &Object<'_>, message: &str, cluster: &Snapshot) -> String {
    if message.is_empty() {
        String::new()
    } else {
        cleaned(message, &secret_values(pod, cluster).0)
    }
}

/// A container's termination message, which may be its log; empty if a Secret is unreadable.
pub(crate) fn termination_message(pod: &Object<'_>, message: &str, cluster: &Snapshot) -> String {
    let is_safe = message.is_empty() || secret_values(pod, cluster).1.is_ok();
    if is_safe { redacted(pod, message, cluster) } else { String::new() }
}

/// Each line of each value of a Pod's Secrets, now and when its containers started, longest first;
/// and whether all could be read.
fn secret_values(pod: &Object<'_>, cluster: &Snapshot) -> (Vec<String>, Result<(), Unknown>) {
    let mut versions = Vec::new();
    let mut result = Ok(());

    let starts = container_start_times(pod);

    let unreadable =
        |reason: &str| Err(Unknown::from(format!("{reason}, so they cannot be redacted")));
    for name in dependencies::secret_names(pod.as_pod().spec()) {
        let path = SECRETS.object_path(&ObjectKey::new(pod.namespace(), name), "");
        let secret = match cluster.peek(&path) {
            Some(Answer::Found(secret)) => Object::of(SECRETS, secret),
            Some(Answer::Absent) => continue,
            Some(Answer::Refused(DiagnosisError::Forbidden(_))) => {
                result = unreadable("you may not read their Secrets");
                continue;
            }
            Some(Answer::Refused(error)) => {
                result = unreadable(&format!("failed to read Secret {name} ({error})"));
                continue;
            }
            None => {
                result = Err(Unknown::NotRead);
                continue;
            }
        };

        versions.push(secret.tree);
        for past in starts.iter().map(|start| cluster.at_start(SECRETS, &secret, *start)) {
            match past {
                Ok(old) => versions.extend(old),
                Err(Unknown::NotRead) => result = Err(Unknown::NotRead),
                Err(_) => result = unreadable("a Secret has changed since they started"),
            }
        }
    }

    (values_to_redact(&versions), result)
}

/// Each value of the Secrets in Base64, and each of its decoded lines, longest first.
fn values_to_redact(secrets: &[&Value]) -> Vec<String> {
    let mut values = Vec::new();
    for (_, value) in secrets.iter().flat_map(|secret| pairs(Secret(secret).data())) {
        let plain = decoded(value);
        let lines = plain.lines().map(str::trim).chain([value]);
        values.extend(lines.filter(|line| !line.is_empty()).map(ToString::to_string));
    }

    values.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
    values.dedup();
    values
}

/// When the current and previous runs of a Pod's containers started.
fn container_start_times(pod: &Object<'_>) -> BTreeSet<Timestamp> {
    let starts = container::all(pod).flat_map(|it| {
        let (state, last_state) = (it.status.state(), it.status.last_state());
        [
            state.running().started_at(),
            state.terminated().started_at(),
            last_state.terminated().started_at(),
        ]
    });
    starts.flatten().collect()
}

fn redact(output: &str, values: &[String]) -> String {
    if output.len().saturating_mul(values.len()) > MAX_COMPARISONS {
        return REDACTED.into();
    }

    let mut result = String::new();
    let mut rest = output;
    while let Some(next) = rest.chars().next() {
        let starts_word = !result.ends_with(char::is_alphanumeric);
        if let Some(length) = leading_secret_length(rest, values, starts_word) {
            result.push_str(REDACTED);
            rest = &rest[length..];
        } else {
            result.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    result
}

/// The length of the Secret value or token that `output` starts with; the longer, if both match.
fn leading_secret_length(output: &str, values: &[String], starts_word: bool) -> Option<usize> {
    let value = values.iter().find(|value| {
        let Some(after) = output.strip_prefix(value.as_str()) else { return false };
        let is_whole_word = starts_word && !after.starts_with(char::is_alphanumeric);
        value.len() >= SHORT || is_whole_word
    });

    // A ServiceAccount token is a JWT, which starts with `{"` in Base64.
    let is_token = starts_word && output.starts_with("eyJ");
    let token_length = is_token.then(|| output.find(char::is_whitespace).unwrap_or(output.len()));
    value.map(String::len).max(token_length)
}
