//! Edits the keys of an `EncryptionConfiguration` for a rotation.
//!
//! The configuration is the only state. Its keys are named `key-SERIAL`, and the one with the
//! highest serial is pending until it is the first. No server acts on its own, so no step is ever
//! repeated after a restart or a restore.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::{Value, json};

/// Fits every provider with keys.
pub type Secret = [u8; 32];

/// The lowest generated serial. Lower numbers come from user-chosen names such as `key-2`, which
/// may be old keys.
const FIRST_SERIAL: i64 = 1_000_000_000;

/// A configuration that encrypts Secrets. `serial` is the time in seconds, so that a name is not
/// used again after a restore.
pub fn initial(serial: i64, secret: &Secret) -> Value {
    let providers = json!([{"secretbox": {"keys": [key(serial, secret)]}}, {"identity": {}}]);
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": providers}]})
}

fn key(serial: i64, secret: &Secret) -> Value {
    json!({"name": format!("key-{}", serial.max(FIRST_SERIAL)), "secret": STANDARD.encode(secret)})
}

fn serial(key: &Value) -> Option<i64> {
    key["name"].as_str()?.strip_prefix("key-")?.parse::<i64>().ok().filter(|it| *it >= FIRST_SERIAL)
}

/// The keys of each rule's first provider, unless that is `kms` or `identity`.
fn key_lists(config: &mut Value) -> impl Iterator<Item = &mut Vec<Value>> {
    let rules = config.get_mut("resources").and_then(Value::as_array_mut).into_iter().flatten();
    rules.filter_map(|rule| {
        let provider = rule.pointer_mut("/providers/0")?.as_object_mut()?.values_mut().next()?;
        provider.get_mut("keys")?.as_array_mut()
    })
}

/// The position of the newest key.
fn newest(keys: &[Value]) -> usize {
    (0..keys.len()).rev().max_by_key(|at| serial(&keys[*at])).unwrap_or_default()
}

/// The key names of each rule that can be rotated; the first encrypts.
pub fn names(config: &Value) -> Vec<Vec<String>> {
    let name = |key: &Value| key["name"].as_str().unwrap_or_default().into();
    key_lists(&mut config.clone()).map(|keys| keys.iter().map(name).collect()).collect()
}

/// Adds a key that only decrypts, unless one is pending.
pub fn add(config: &mut Value, now: i64, secret: &Secret) {
    for keys in key_lists(config).filter(|keys| newest(keys) == 0) {
        let after = keys.first().and_then(serial).map_or(now, |last| last.saturating_add(1));
        keys.push(key(now.max(after), secret));
    }
}

/// Makes the pending key the one that encrypts.
pub fn promote(config: &mut Value) {
    for keys in key_lists(config).filter(|keys| !keys.is_empty()) {
        let at = newest(keys);
        keys[..=at].rotate_right(1);
    }
}

/// Removes the keys that do not encrypt.
pub fn prune(config: &mut Value) {
    key_lists(config).for_each(|keys| keys.truncate(1));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Configuration;

    #[test]
    fn interrupted_rotation_resumes_with_its_pending_key() {
        let mut config = initial(50, &[1; 32]);
        config["resources"][0]["providers"][0]["secretbox"]["keys"][0]["name"] = "aescbckey".into();

        add(&mut config, FIRST_SERIAL + 60, &[2; 32]);
        add(&mut config, FIRST_SERIAL + 70, &[3; 32]);
        assert_eq!(names(&config), [["aescbckey", "key-1000000060"]]);
        promote(&mut config);

        // The clock went back.
        add(&mut config, 10, &[4; 32]);
        promote(&mut config);
        promote(&mut config);
        assert_eq!(names(&config), [["key-1000000061", "key-1000000060", "aescbckey"]]);

        prune(&mut config);
        let read = Configuration::read(&config).unwrap();
        let [key] = read.providers("", "secrets")[0].keys() else { panic!("one key") };
        assert_eq!(key.secret, [4; 32]);
    }

    #[test]
    fn user_numbered_old_key_is_not_treated_as_pending() {
        let mut config = initial(0, &[1; 32]);
        config["resources"][0]["providers"][0]["secretbox"]["keys"] =
            json!([{"name": "key-1"}, {"name": "key-2"}]);
        add(&mut config, 0, &[2; 32]);
        promote(&mut config);
        assert_eq!(names(&config), [["key-1000000000", "key-1", "key-2"]]);
    }
}
