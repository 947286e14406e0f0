//! Describes the measured binary and the machine, for the results in `--json`.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Outcome;

/// What results must share to stand beside each other in the manual.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Build {
    pub(crate) sha256: String,
    pub(crate) version: String,
    pub(crate) commit: String,
    /// Whether the measured programs have fat LTO, as releases do.
    pub(crate) has_fat_lto: bool,
    pub(crate) cpu: String,
    pub(crate) cores: usize,
}

impl Build {
    pub(super) fn of(knarr: &Path) -> Outcome<Self> {
        let output = Command::new(knarr).args(["version", "-o", "json"]).output()?;
        // `--knarr` may name an old release, and can still measure it.
        let version: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let field = |name: &str| version[name].as_str().unwrap_or("unknown").to_owned();

        let cpu_info = fs::read_to_string("/proc/cpuinfo")?;
        let model = cpu_info.lines().find_map(|line| line.strip_prefix("model name\t: "));

        let sha256 = sha256(&fs::read(knarr)?);
        Ok(Self {
            has_fat_lto: has_lto_stamp(knarr, &sha256),
            sha256,
            version: field("knarrVersion"),
            commit: field("gitCommit"),
            cpu: model.unwrap_or(std::env::consts::ARCH).to_owned(),
            cores: std::thread::available_parallelism()?.get(),
        })
    }

    /// For a benchmark that also runs Cargo examples, which get their LTO from the environment.
    pub(super) fn with_examples(&self) -> Self {
        Self { has_fat_lto: self.has_fat_lto && examples_have_fat_lto(), ..self.clone() }
    }

    /// For a benchmark that runs only examples. The binary then just names the commit.
    pub(super) fn of_examples(&self) -> Self {
        Self { has_fat_lto: examples_have_fat_lto(), ..self.clone() }
    }
}

fn examples_have_fat_lto() -> bool {
    std::env::var("CARGO_PROFILE_RELEASE_LTO").is_ok_and(|lto| lto == "fat")
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// `scripts/build` writes the digest of a binary with fat LTO beside it. Other builds leave that
/// file in place, so its existence says nothing.
fn has_lto_stamp(knarr: &Path, sha256: &str) -> bool {
    fs::read_to_string(knarr.with_extension("fat-lto")).is_ok_and(|stamp| stamp.starts_with(sha256))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lto_stamp_counts_only_for_the_binary_that_it_was_written_for() {
        let dir = tempfile::tempdir().unwrap();
        let knarr = dir.path().join("knarr");
        fs::write(&knarr, "release").unwrap();
        assert!(!has_lto_stamp(&knarr, &sha256(b"release")));

        let stamp = Command::new("sha256sum").arg(&knarr).output().unwrap().stdout;
        fs::write(dir.path().join("knarr.fat-lto"), stamp).unwrap();
        assert!(has_lto_stamp(&knarr, &sha256(b"release")));
        assert!(!has_lto_stamp(&knarr, &sha256(b"a later quick build")));
    }
}
