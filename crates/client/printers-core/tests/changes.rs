//! The server versions that kubectl's changes apply to.

use knarr_json_core::json;
use knarr_printers_core::Change;

#[test]
fn change_follows_the_emulated_version_of_the_server() {
    for (version, applies) in [
        (json!({"minor": "36"}), false),
        (json!({"minor": "37"}), true),
        (json!({"minor": "38+"}), true),
        (json!({"minor": "37", "emulationMinor": "36"}), false),
    ] {
        for change in [Change::LabelColumnsError, Change::PrivateDump] {
            assert_eq!(change.applies_to(Some(&version)), applies, "{change:?}: {version}");
        }
    }
}

#[test]
fn unknown_version_adds_no_error_and_keeps_dumps_private() {
    let empty = json!({});
    for version in [None, Some(&empty)] {
        assert!(!Change::LabelColumnsError.applies_to(version));
        assert!(Change::PrivateDump.applies_to(version));
    }
}
