//! Redacts the fields and URLs that commonly hold secrets.

use knarr_json_core::Value;

pub(crate) use knarr_config::settings::is_secret_flag;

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
/// Reasons of Events and container states whose messages quote a container's output, or its command
/// and paths with variables expanded.
const QUOTING_EVENTS: [&str; 10] = [
    "CreateContainerConfigError",
    "CreateContainerError",
    "Failed",
    "FailedPostStartHook",
    "FailedPreStopHook",
    "PostStartHookError",
    "ProbeWarning",
    "RunContainerError",
    "StartError",
    "Unhealthy",
];
/// The message of an image pull that failed, which also has the reason `Failed`.
const PULL_FAILURE: &str = "Failed to pull image";
/// The kubelet's log message that repeats those messages, in the field `detail`.
const SYNC_ERROR: &str = "error syncing pod";
const MARK: &str = "REDACTED";

/// Redacts an API object or a list of them.
pub(crate) fn object(tree: &mut Value) {
    match tree {
        Value::Object(fields) => {
            fields.retain(|name, _| !FIELDS.contains(&&**name));

            let reason = fields.get("reason").and_then(Value::as_str).unwrap_or_default();
            let message = fields.get("message").and_then(Value::as_str).unwrap_or_default();
            let is_pull_failure = reason == "Failed" && message.starts_with(PULL_FAILURE);
            // A termination message is the container's own output.
            let quotes_output = QUOTING_EVENTS.contains(&reason) || fields.contains_key("exitCode");
            if quotes_output
                && !is_pull_failure
                && let Some(message) = fields.get_mut("message")
            {
                *message = MARK.into();
            }

            fields.values_mut().for_each(object);
        }
        Value::Array(list) => list.iter_mut().for_each(object),
        Value::String(text) => *text = urls(text).into(),
        _ => {}
    }
}

/// Cuts the kubelet's error details from the lines of a log, in text or JSON.
pub(crate) fn log(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let detail = ["detail=", "\"detail\":"].iter().filter_map(|it| line.find(it)).min();
        match detail.filter(|_| line.contains(SYNC_ERROR)) {
            Some(at) => out.extend([&line[..at], "detail=", MARK, "\n"]),
            None => out.push_str(line),
        }
    }
    out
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
    use knarr_json_core::json;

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
    fn expanded_commands_and_paths_are_left_out() {
        let message = "exec: \"mysql -phunter2\": executable file not found";
        for reason in ["Failed", "RunContainerError", "CreateContainerConfigError"] {
            let mut event = json!({"reason": reason, "message": message});
            object(&mut event);
            assert_eq!(event["message"], MARK);
        }

        let mut pull = json!({"reason": "Failed", "message": "Failed to pull image \"a\": 404"});
        object(&mut pull);
        assert_ne!(pull["message"], MARK);

        let json = json!({"detail": message, "message": SYNC_ERROR});
        let redacted = log(&format!("{SYNC_ERROR} pod=a detail={message:?}\n{json}\nnext\n"));
        assert!(!redacted.contains("hunter2") && redacted.contains("pod=a"), "{redacted}");
        assert!(redacted.ends_with("\nnext\n"));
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
