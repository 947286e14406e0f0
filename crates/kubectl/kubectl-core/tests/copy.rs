//! The decisions of `kubectl cp`.

use knarr_kubectl_core::Error;
use knarr_kubectl_core::copy::{is_change_warning, path_in_directory};

#[test]
fn trailing_dot_copies_the_contents_of_a_directory() {
    for (local, expected) in [
        ("site", "/www/site"),
        ("a/site/", "/www/site"),
        ("..data", "/www/..data"),
        ("site/.", "/www"),
        ("site/./", "/www"),
        (".", "/www"),
        ("site/..", "/www"),
    ] {
        assert_eq!(path_in_directory("/www", local), expected, "{local}");
    }
}

#[test]
fn only_a_changing_file_excuses_the_failure_of_tar() {
    let changed = b"tar: /logs/a: file changed as we read it\n";
    assert!(is_change_warning(&Error::silent(1), changed));
    assert!(!is_change_warning(&Error::silent(2), changed));
    assert!(!is_change_warning(&"lost connection".into(), changed));
    assert!(!is_change_warning(&Error::silent(1), b"tar: /logs: No such file or directory\n"));
}
