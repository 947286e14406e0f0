//! Redacts the fields and URLs that commonly hold secrets.

use serde_json::Value;

/// Fields of objects that are left out, wherever they occur.
const FIELDS: [&str; 9] = [
    "annotations",
    "args",
    "command",
    "env",
    "httpHeaders",
    "managedFields",
    "mountOptions",
    "options",
    "volumeAttributes",
];
/// Reasons of Events and container states whose messages quote a container's command or output.
const QUOTING_EVENTS: [&str; 5] =
    ["Unhealthy", "ProbeWarning", "FailedPostStartHook", "FailedPreStopHook", "PostStartHookError"];
const MARK: &str = "REDACTED";

/// Whether a flag's value is a secret, and not the path of one.
pub(crate) fn is_secret_flag(name: &str) -> bool {
    let last = name.rsplit('-').next().unwrap_or(name);
    ["token", "creds", "password", "passphrase", "secret", "key"].contains(&last)
}

/// Redacts an API object or a list of them.
pub(crate) fn object(tree: &mut Value) {
    match tree {
        Value::Object(fields) => {
            fields.retain(|name, _| !FIELDS.contains(&&**name));
            let reason = fields.get("reason").and_then(Value::as_str).unwrap_or_default();
            // A termination message is the container's own output.
            if (QUOTING_EVENTS.contains(&reason) || fields.contains_key("exitCode"))
                && let Some(message) = fields.get_mut("message")
            {
                *message = MARK.into();
            }
            fields.values_mut().for_each(object);
        }
        Value::Array(list) => list.iter_mut().for_each(object),
        Value::String(text) => *text = urls(text),
        _ => {}
    }
}

/// Replaces the credentials and the query of every URL and request path in a text.
pub(crate) fn urls(text: &str) -> String {
    let ends_word = |c: char| c.is_whitespace() || matches!(c, '"' | '\\');
    let mut out = String::with_capacity(text.len());
    for piece in text.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word);
        let (mut path, query) = word.split_once('?').unwrap_or((word, ""));
        if let Some((scheme, rest)) = path.split_once("://")
            && let Some(at) = rest.split('/').next().and_then(|authority| authority.rfind('@'))
        {
            out.extend([scheme, "://", MARK]);
            path = &rest[at..];
        }
        out.push_str(path);
        if word.contains('?') {
            out.extend(["?", if query.is_empty() { "" } else { MARK }]);
        }
        out.push_str(&piece[word.len()..]);
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_in_objects_are_redacted() {
        let container = json!({"name": "a", "image": "i", "args": ["-p", "hunter2"],
            "env": [{"name": "PASSWORD", "value": "hunter2"}],
            "livenessProbe": {"exec": {"command": ["x", "hunter2"]}},
            "readinessProbe": {"httpGet": {"path": "/ready?key=hunter2",
                "httpHeaders": [{"name": "Authorization", "value": "Bearer hunter2"}]}}});
        let pod = json!({"metadata": {"name": "pod",
            "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "hunter2"}},
            "spec": {"containers": [container.clone()], "initContainers": [container],
                "volumes": [{"csi": {"volumeAttributes": {"password": "hunter2"}}}]},
            "status": {"containerStatuses": [{"state":
                {"terminated": {"exitCode": 1, "message": "hunter2"}}}]}});
        let event = json!({"reason": "Unhealthy", "message": "Liveness probe failed: hunter2"});
        let mut list = json!({"items": [pod, event]});
        object(&mut list);
        let text = list.to_string();
        assert!(!text.contains("hunter2"), "{text}");
        assert!(text.contains("\"image\":\"i\"") && text.contains("/ready?"), "{text}");
    }

    #[test]
    fn url_credentials_and_queries_are_redacted() {
        for (text, wanted) in [
            ("proxy=http://me:p@ss@proxy:3128/ ok", "proxy=http://REDACTED@proxy:3128/ ok"),
            ("path=\"/exec?command=hunter2\" code=101\n", "path=\"/exec?REDACTED\" code=101\n"),
            ("https://host/v2/a@sha256:00 why?", "https://host/v2/a@sha256:00 why?"),
        ] {
            assert_eq!(urls(text), wanted);
        }
    }
}
