//! `--force-new-cluster`: the safety checks and the confirmation before a member abandons its
//! group. The store decides whether the flag applies, and starts the new epoch.

use std::path::Path;
use std::sync::Arc;

use knarr_etcd::Named;
use knarr_store::group::consensus::{Position, Start};
use knarr_store::group::{ForcePreview, KNOWS_ADVANCE, preview_force};
use knarr_store::{Disk, StoreConfig};
use tracing::warn;

use super::{MemberConfig, reachable, unusable};
use crate::Error;
use crate::group::superseded::Superseded;

/// The value of `--force-new-cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Force {
    /// A normal start.
    No,
    /// Prompts on a terminal.
    Ask,
    /// Does not prompt.
    Yes,
    /// As `Ask`, and accepts a state that a majority has found corrupt.
    EvenIfCorrupt,
    /// Only prints the effect.
    DryRun,
}

const SUPERSEDED: &str = "is ignored: this member joins the newer epoch that has superseded it";

impl MemberConfig {
    /// Sets the store aside if a newer epoch has superseded it. A dry run ends before that.
    pub fn take_superseded(&self, data: &Path) -> Result<Option<Superseded>, Error> {
        if self.force_new_cluster == Force::DryRun && knarr_os::paths::superseded(data).exists() {
            self.confirm(&format!("--force-new-cluster {SUPERSEDED}."))?;
        }
        Superseded::take(data)
    }

    /// Refuses to force while other voters run, shows the effect, and asks. Ends the process after
    /// a dry run.
    pub(super) async fn confirm_force(
        &self,
        start: Start,
        disk: &Arc<dyn Disk>,
        config: &StoreConfig,
    ) -> Result<(), Error> {
        let explanation = match start {
            _ if self.force_new_cluster == Force::No => return Ok(()),
            Start::Force => match preview_force(disk, config).map_err(unusable)? {
                Some(preview) => return self.confirm_new_epoch(&preview).await,
                None => "has no effect: this member is the only one of its group already",
            },
            Start::Found => {
                let named = self.named().into_values();
                refuse_running(named.filter(|member| !self.are_own(&member.peer_urls))).await?;
                "makes this store the first member of a new group; no data is lost"
            }
            Start::Resume => {
                "is ignored, as the previous start had it too: remove the flag. To force a new \
                 cluster again, start once without it first"
            }
            _ => SUPERSEDED,
        };

        match self.force_new_cluster {
            Force::DryRun => self.confirm(&format!("--force-new-cluster {explanation}.")),
            _ => {
                warn!("--force-new-cluster {explanation}");
                Ok(())
            }
        }
    }

    async fn confirm_new_epoch(&self, preview: &ForcePreview) -> Result<(), Error> {
        if self.versions().newest < KNOWS_ADVANCE {
            return Err(Error::Config(format!(
                "--force-new-cluster needs version {KNOWS_ADVANCE} of the group to skip the lost \
                 revisions: start without --group-version"
            )));
        }
        if preview.is_corrupt && self.force_new_cluster != Force::EvenIfCorrupt {
            return Err(Error::Cancelled(
                "--force-new-cluster: a majority has found this member's state corrupt: force \
                 another member or restore a backup; =even-if-corrupt keeps this state"
                    .to_owned(),
            ));
        }

        let named = self.named();
        let mut rivals = Vec::new();
        for id in &preview.rivals {
            let known = Named::recorded(&preview.state, *id).or_else(|| named.get(id).cloned());
            let Named { name, peer_urls } = known.unwrap_or_default();
            let name = if name.is_empty() { format!("{id:x}") } else { name };
            rivals.push(Named { name, peer_urls });
        }

        let names: Vec<&str> = rivals.iter().map(|rival| &*rival.name).collect();
        let effect = effect(preview, &names);
        refuse_running(rivals.into_iter()).await?;
        self.confirm(&effect)
    }

    fn confirm(&self, effect: &str) -> Result<(), Error> {
        (self.confirm)(self.force_new_cluster, effect)
    }
}

async fn refuse_running(rivals: impl Iterator<Item = Named>) -> Result<(), Error> {
    match &reachable(rivals).await[..] {
        [] => Ok(()),
        running => Err(Error::Cancelled(format!(
            "--force-new-cluster: {}{} still accepts connections, and would become a second \
             cluster or lose its newer writes: start without the flag, or stop all other voters \
             first",
            if running.len() > 1 { "each of " } else { "" },
            running.join(", ")
        ))),
    }
}

fn effect(preview: &ForcePreview, rivals: &[&str]) -> String {
    let revision = preview.state.revision().0;
    let Position { term, index } = preview.last;
    let rivals = if rivals.is_empty() { "none".to_owned() } else { rivals.join(", ") };
    format!(
        "--force-new-cluster makes this member the only one of its group, in a new epoch.\n\
         Voters left behind: {rivals}.\n\
         Its log ends at term {term}, index {index}: force the member with the highest term, then \
         index.\n\
         Its state is at revision {revision}. Later writes that only others have are lost, and \
         their revisions are skipped.\n\
         When other members return, they set their data aside and join this one.\n{UNDO}"
    )
}

/// Instructions for undoing a new epoch, printed by both commands that start one.
pub const UNDO: &str = "To undo it, stop this member before any other one returns, move \
    its DATA_DIR/store away, start the others, and add this one as a new member.";
