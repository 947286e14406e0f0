//! The reference page of the codes lists every code. A renamed code shows as a change of that page.

use knarr_diagnosis_core::{CODES, Role, Snapshot, denied};
use knarr_test_runner::{golden, test_path};

use crate::golden::Server;

const INTRODUCTION: &str = "# Codes of `knarr why`

Each finding in the JSON output of [`knarr why`](diagnosis.md#output-for-scripts) and
`knarr trace` has a `code`. A code keeps its name and meaning in later releases, which may add codes
and find a more specific one. The text of a finding may change.
";

#[test]
fn reference_page_lists_every_code() {
    let sections =
        [(Role::Cause, "Causes"), (Role::Symptom, "Symptoms"), (Role::Detail, "Details")];
    let tables = sections.map(|(role, title)| {
        let codes = CODES.iter().filter(|(_, code_role, _)| *code_role == role);
        let rows: String =
            codes.map(|(name, _, title)| format!("| `{name}` | {title} |\n")).collect();
        format!("\n## {title}\n\n| Code | Meaning |\n| --- | --- |\n{rows}")
    });

    let page = test_path!("../../../../docs/reference/why-codes.md");
    golden::check(&page, &(INTRODUCTION.to_owned() + &tables.concat()));
}

#[test]
fn failed_webhook_call_keeps_its_released_code() {
    let message = r#"failed calling webhook "a.example.com": connection refused"#;
    let finding = denied(message, &Snapshot::new(jiff::Timestamp::UNIX_EPOCH)).unwrap();
    assert_eq!(finding.code.name(), "WebhookDenied");
}

#[test]
fn recycled_container_keeps_its_released_codes() {
    let (objects, _) = include_str!("scripts/intended.txt").split_once("\n===\n").unwrap();
    let server = Server::new(objects);

    assert!(server.reply("json pod/pausing").contains("ContainerExited"));
    assert!(server.reply("survey pod/pausing").contains("(CommandCompleted)"));
}
