//! Remembers the claims of the volumes on low disks, also across a restart.
//!
//! A node can read only the volumes of its Pods. Once an overgrown volume's writer is gone, nothing
//! else says that it exceeds its claim, and others would pay for its excess.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_kubelet_core::overgrown_volumes::{Claim, Disk};
use knarr_os::files::{Durability, replace_file};
use tracing::warn;

use crate::files::absent;

const FILE: &str = "volume-claims.json";

/// The name and the size of each volume's claim.
type Claims = BTreeMap<String, (String, i64)>;

pub(super) struct ClaimRecords {
    path: PathBuf,
    claims: Claims,
    is_saved: bool,
}

impl ClaimRecords {
    /// Reads the file. If that fails, a claim is unknown until a Pod uses it.
    pub(super) fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let claims = read(&path).unwrap_or_else(|error| {
            warn!(path = %path.display(), %error, "failed to read the claims of volumes");
            Claims::new()
        });
        Self { path, claims, is_saved: true }
    }

    /// Gives the volumes whose claims could not be read their earlier ones, and records all.
    pub(super) fn complete(&mut self, survey: &mut BTreeMap<u64, Disk>) {
        let mut claims = Claims::new();
        for disk in survey.values_mut() {
            let Disk::Low { volumes, .. } = disk else { continue };
            for volume in volumes {
                if volume.claim.is_none() {
                    let earlier = self.claims.get(&volume.name).cloned();
                    volume.claim = earlier.map(|(name, size)| Claim { name, size });
                }
                if let Some(Claim { name, size }) = &volume.claim {
                    claims.insert(volume.name.clone(), (name.clone(), *size));
                }
            }
        }

        if self.is_saved && claims == self.claims {
            return;
        }
        self.claims = claims;
        let saved = self.save();
        self.is_saved = saved.is_ok();
        if let Err(error) = saved {
            warn!(%error, "failed to record the claims of volumes; will retry");
        }
    }

    fn save(&self) -> io::Result<()> {
        replace_file(&self.path, &serde_json::to_vec(&self.claims)?, Durability::Complete)
    }
}

fn read(path: &Path) -> io::Result<Claims> {
    match fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) => absent(error).map(|()| Claims::new()),
    }
}

#[cfg(test)]
mod tests {
    use knarr_kubelet_core::overgrown_volumes::MeasuredVolume;

    use super::*;

    #[test]
    fn claim_that_cannot_be_read_is_known_after_a_restart() {
        let state = tempfile::tempdir().unwrap();
        let after_restart = |claim| {
            let volumes = vec![MeasuredVolume { name: "pv".into(), claim, used: Some(9) }];
            let mut survey = BTreeMap::from([(1, Disk::Low { volumes, kept: 0 })]);
            ClaimRecords::load(state.path()).complete(&mut survey);

            let Disk::Low { volumes, .. } = &survey[&1] else { panic!("it is low") };
            volumes[0].claim.clone()
        };
        let claim = |size| Some(Claim { name: "data".into(), size });

        let found = [None, claim(1), None, claim(2), None].map(after_restart);
        assert_eq!(found, [None, claim(1), claim(1), claim(2), claim(2)]);
    }
}
