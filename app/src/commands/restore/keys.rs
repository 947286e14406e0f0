//! Checks that a server whose store is repaired can still decrypt the backup's objects.

use std::path::Path;

use knarr_encryption_core::rotation;
use knarr_json_core::Value;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_optional;

/// The keys of encryption at rest, in a backup and in a data directory.
pub(super) const ENTRY: &str = "pki/encryption.json";

/// Fails if `file` lacks a key with which the `saved` configuration encrypts, as after a prune.
pub(super) fn require(saved: &[u8], file: &Path) -> Result<(), Fatal> {
    let names = |text: &[u8]| serde_json::from_slice::<Value>(text).map(|it| rotation::names(&it));
    let present = match read_optional(file)? {
        Some(text) => names(text.as_bytes())?.concat(),
        None => Vec::new(),
    };

    let used = names(saved)?.into_iter().filter_map(|keys| keys.into_iter().next());
    let missing = Vec::from_iter(used.filter(|name| !present.contains(name)));
    if missing.is_empty() {
        return Ok(());
    }
    Err(Fatal(format!(
        "nothing was changed: the backup is encrypted at rest with the key {}, which {} lacks. \
         Restore it into another --data-dir, append that key of its {ENTRY} to this server's keys, \
         and run this command again",
        missing.join(", "),
        file.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruned_key_prevents_a_repair() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let mut config = rotation::initial(1, &[1; 32]);
        let saved = config.to_string();
        let check = |config: &Value| {
            std::fs::write(&file, config.to_string()).expect("written");
            require(saved.as_bytes(), file.path())
        };

        rotation::add(&mut config, 2, &[2; 32]);
        rotation::promote(&mut config);
        assert!(check(&config).is_ok());

        rotation::prune(&mut config);
        assert!(check(&config).is_err_and(|error| error.0.contains("nothing was changed")));
    }
}
