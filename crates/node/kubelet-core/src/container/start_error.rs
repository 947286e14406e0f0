//! Keeps the values of variables out of the messages about a container's failed start.

use alloc::format;
use alloc::string::String;

use knarr_typed_core::Pod;

use crate::container::handlers::find;

/// A runtime's error for a container's start, as logs, Events and the status may show it.
///
/// Runtimes quote the program that they could not execute. If that was expanded from a `$(VAR)`, it
/// may be the value of a Secret, so the unexpanded word takes the message's place.
pub fn start_error(pod: &Pod, container: &str, message: &str) -> String {
    let program = find(pod, container).and_then(|container| {
        [&container.command, &container.args].into_iter().flatten().flatten().next()
    });
    let is_about_program = message.contains("exec: ") || message.contains("exec /");

    match program.filter(|word| is_about_program && word.contains("$(")) {
        Some(word) => format!(
            "exec: {word:?}: failed to execute the program that this expands to; the runtime's \
             message is withheld, as it contains the variable's value"
        ),
        None => message.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(fields: &str, message: &str) -> String {
        let pod = format!(r#"{{"spec": {{"containers": [{{"name": "c", {fields}}}]}}}}"#);
        start_error(&serde_json::from_str(&pod).unwrap(), "c", message)
    }

    #[test]
    fn expanded_program_is_not_shown() {
        for message in [
            r#"exec: "hunter2": executable file not found in $PATH"#,
            r#"runc create failed: exec: "/hunter2": stat /hunter2: no such file or directory"#,
            "exec /hunter2: exec format error",
        ] {
            for fields in [r#""command": ["$(WORD)"]"#, r#""args": ["/$(WORD)"]"#] {
                let shown = shown(fields, message);
                assert!(shown.contains("$(WORD)") && !shown.contains("hunter2"), "{shown}");
            }
        }
    }

    #[test]
    fn other_messages_are_unchanged() {
        let not_found = r#"exec: "serve": executable file not found in $PATH"#;
        assert_eq!(shown(r#""command": ["serve", "$(WORD)"]"#, not_found), not_found);
        assert_eq!(shown(r#""command": ["$(WORD)"]"#, "failed to mount"), "failed to mount");
    }
}
