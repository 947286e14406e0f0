//! The text of `knarr history`.

use jiff::tz::TimeZone;
use knarr_diagnosis_core::timeline::render;
use knarr_json_core::{from_value, json};

#[test]
fn entry_has_local_time_user_difference_and_a_quoted_command() {
    let entry = json!({"revision": 7, "time": "2026-11-28T12:00:00Z", "user": "admin",
        "impersonatedUser": "jane", "byController": false, "verb": "changed",
        "changes": ["a: 1 -> \u{1b}2"],
        "object": {"apiVersion": "x.io/v1", "kind": "Role", "plural": "roles",
            "namespace": "shop", "name": "a;b"}});

    let zone = TimeZone::fixed(jiff::tz::offset(1));
    let text = render(&from_value(entry).unwrap(), &zone, " --context c");
    let expected = [
        "2026-11-28 13:00:00  admin as jane changed role.x.io/a;b in shop (revision 7)\n",
        "    a: 1 -> \u{fffd}2\n",
        "    undo: knarr undo 'role.x.io/a;b' -n shop --revision 7 --context c\n",
    ];
    assert_eq!(text, expected.concat());
}
