//! Image documents are decoded as Go decodes them, and platforms chosen as containerd chooses.

use knarr_oci_core::credentials::{ConfigForm, Keyring};
use knarr_oci_core::go_json;
use knarr_oci_core::image::{ExecutionConfig, ImageConfig, Index, Platform};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

/// The one of `architecture[/variant]` entries that a machine takes.
fn chosen(machine: &str, offered: &[&str]) -> Result<String, String> {
    let entry = |text: &&str| {
        let (architecture, variant) = text.split_once('/').unwrap_or((text, ""));
        let platform = json!({"os": "linux", "architecture": architecture, "variant": variant});
        json!({"digest": text, "platform": (!text.is_empty()).then_some(platform)})
    };
    let index = json!({"manifests": offered.iter().map(entry).collect::<Vec<_>>()}).to_string();
    let index: Index = go_json::from_slice(index.as_bytes()).unwrap();
    let found = index.choose(&Platform::linux(machine));
    found.map(|found| found.digest.clone()).map_err(|error| error.to_string())
}

#[test]
fn the_best_platform_that_the_baseline_cpu_runs_is_chosen() {
    for (machine, offered, wanted) in [
        ("x86_64", &["amd64/v4", "386", "amd64"][..], "amd64"),
        ("x86_64", &["amd64/v2", "X86_64/v1", "amd64"], "X86_64/v1"),
        ("x86_64", &["", "arm64", "386"], "386"),
        ("x86_64", &["arm64", ""], ""),
        ("aarch64", &["arm64/v9", "arm/v7", "arm64/v8"], "arm64/v8"),
        ("aarch64", &["amd64", "arm/v6", "arm"], "arm"),
    ] {
        assert_eq!(chosen(machine, offered).as_deref(), Ok(wanted), "{offered:?}");
    }
    let error = chosen("x86_64", &["amd64/v3", "arm64"]).unwrap_err();
    assert_eq!(error, "no image for linux/amd64; the index has [linux/amd64/v3, linux/arm64]");
}

#[test]
fn the_last_spelling_of_a_field_wins_and_map_keys_keep_theirs() {
    let text = br#"{"Config": {"user": "a", "User": "b", "volumes": {"/A": {}}, "Tty": false}}"#;
    let config = go_json::from_slice::<ImageConfig>(text).unwrap().config;
    assert_eq!(config.user, "b");
    assert!(config.volumes.contains_key("/A"));
}

#[test]
fn credentials_have_any_letter_case_and_errors_do_not_quote_them() {
    let mut keyring = Keyring::default();
    let file = br#"{"Auths": {"a.b": {"Username": "u", "Password": "p", "auth": null}}}"#;
    keyring.add(file, ConfigForm::Json).unwrap();
    assert_eq!(keyring.lookup("a.b/c")[0].password, "p");
    for file in [r#"{"a.b": "4711"}"#, r#"{"a.b": {"password": 4711}}"#] {
        let error = keyring.add(file.as_bytes(), ConfigForm::Legacy).unwrap_err();
        assert!(!error.contains("4711"), "{error}");
    }
}

#[test]
fn deep_nesting_is_an_error() {
    assert!(go_json::from_slice::<Index>("[".repeat(100_000).as_bytes()).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn strict_documents_mean_the_same(user: String, cmd: Vec<String>, key in "[cC][mM][dD]") {
        let text = json!({"User": user, key: cmd}).to_string();
        let wanted = ExecutionConfig { user, cmd, ..ExecutionConfig::default() };
        prop_assert_eq!(go_json::from_slice::<ExecutionConfig>(text.as_bytes())?, wanted);
    }

    #[test]
    fn no_document_panics(text in r#"(\{|\}|\[|\]|,|:|null|-?1|true|"config"|"Env"){0,20}"#) {
        let _ = go_json::from_slice::<ImageConfig>(text.as_bytes());
    }
}
