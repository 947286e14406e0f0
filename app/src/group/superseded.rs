//! A member whose group was given up: another one was promoted or forced while this one was away.
//! On contact it stops, and at its next start it joins the group that goes on. What it had is set
//! aside, and what nobody else received is listed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_etcd::{EtcdServer, Placed};
use knarr_peers::{Address, Admitted, Peers};
use knarr_store::group::{Kept, keep_shared};
use knarr_store::{Disk, ReadDisk, Store, StoreConfig};
use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::addresses;
use crate::process::{Fatal, end_in_order, now};
use crate::{history, paths};

/// What nobody else received, beside the state that was set aside.
const LIST: &str = "lost-writes.txt";

const WHY: &str = "another site was promoted, or started with --force-new-cluster";

/// A group that goes on without this member.
#[derive(Clone, Debug)]
pub(crate) struct Superseded {
    /// Where others of it may be, the URLs of each.
    pub(super) members: Vec<Vec<String>>,
    /// Where the old state is.
    dir: PathBuf,
    note: PathBuf,
}

/// How often those are asked that call and are no members, unless there is another one.
const REFRESH: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_secs(1);

/// Waits until a newer group is heard of; then notes where, and ends this process.
pub(super) async fn watch(server: Arc<EtcdServer>, store: Store, peers: Arc<Peers>, data: PathBuf) {
    let Some(mut group) = store.group() else { return };
    let own = store.identity().member;
    tokio::select! {
        heard = group.wait_for(|group| group.is_superseded) => if heard.is_err() { return },
        () = strangers_say_so(&server, &store, &peers) => {}
    }
    let members = server.members_and_former().into_iter().filter(|member| member.id != own);
    // Whom it heard that from may have joined the newer group later than all that this one knows.
    let newer = strangers(&peers).into_iter();
    end(&data, newer.chain(members.map(|member| member.peer_ur_ls)).collect());
}

fn strangers(peers: &Peers) -> Vec<Vec<String>> {
    let last = Some(peers.last_stranger()).filter(|urls| !urls.is_empty());
    peers.guests().into_iter().chain(last).collect()
}

/// Those that can be called.
fn addresses_of(strangers: &[Vec<String>]) -> Vec<Address> {
    strangers.iter().filter_map(|urls| addresses(urls).ok()).flatten().collect()
}

/// Waits until somebody who calls and is no member says that the group went on without this one.
/// Of those whom this one knows nobody may be left in the newer group, so that consensus, which
/// speaks with members only, never hears of it.
async fn strangers_say_so(server: &EtcdServer, store: &Store, peers: &Peers) {
    let own = store.identity().member;
    loop {
        tokio::select! {
            () = peers.stranger() => {}
            () = sleep(REFRESH) => {}
        }
        if store.began_epoch() {
            continue;
        }
        let Some(Placed { name, site, .. }) =
            server.placed().into_iter().find(|member| member.id == own)
        else {
            continue;
        };
        for stranger in addresses_of(&strangers(peers)) {
            if peers.is_superseded_by(&stranger, name.clone(), site.clone()).await {
                return;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Notes where the newer group is, the URLs of each member, and ends this process.
pub(super) fn end(data: &Path, members: Vec<Vec<String>>) {
    let dir = data.join(now().strftime("superseded-%Y%m%dT%H%M%SZ").to_string());
    let text = json!({"members": members, "dir": dir}).to_string();
    if let Err(error) = knarr_pki::write_private(&paths::superseded(data), text.as_bytes()) {
        return error!(%error, "{WHY}, and this member has stopped");
    }
    error!("{WHY}: this member ends, and joins that group at its next start");
    end_in_order();
}

impl Superseded {
    /// What was noted in a data directory, if anything. The old state is out of the way then.
    pub(super) fn take(data: &Path) -> Result<Option<Self>, Fatal> {
        let note = paths::superseded(data);
        let text = match fs::read_to_string(&note) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let mut tree: Value = serde_json::from_str(&text)?;
        let members = serde_json::from_value(tree["members"].take())?;
        let dir = PathBuf::from(tree["dir"].as_str().unwrap_or_default());
        let (old, aside) = (paths::store(data), paths::store(&dir));
        if old.exists() && !aside.exists() {
            fs::create_dir_all(&dir)?;
            fs::rename(&old, &aside)?;
            File::open(data)?.sync_all()?;
        }
        Ok(Some(Self { members, dir, note }))
    }

    /// The new group began after a revision of the old one: what this member wrote later is listed.
    /// Without a list the old state is there all the same.
    fn list_lost(&self, since: u64) {
        let dir = self.dir.display();
        match self.list(since) {
            Ok(count) => warn!(
                "{count} changes, which the newer epoch may never have received, are listed in \
                 {dir}/{LIST}; `knarr store diff --data-dir {dir} --at {since}` shows them"
            ),
            Err(error) => error!(%error, "what only this member had is not listed, but in {dir}"),
        }
    }

    /// The new group has taken this member in, which has a directory of its own there.
    pub(super) fn finish(&self) -> Result<(), Fatal> {
        Ok(fs::remove_file(&self.note)?)
    }

    /// Has a new member begin with what its old state and the newer epoch have in common, and lists
    /// the rest.
    ///
    /// # Errors
    /// What is in the way in its new directory.
    pub(super) fn salvage(
        &self,
        new: &Arc<dyn Disk>,
        config: &StoreConfig,
        admitted: &Admitted,
    ) -> Result<(), Fatal> {
        let kept = match ReadDisk::open(paths::store(&self.dir)) {
            Ok(old) => keep_shared(&(Arc::new(old) as _), new, config, &admitted.epochs),
            Err(_) => Ok(None),
        };
        let kept = kept.map_err(|error| Fatal(format!("cannot begin anew: {error}")))?;
        match kept {
            Some(Kept { index, .. }) => info!("the state up to entry {index} is kept"),
            None => info!("the newer group sends the whole state"),
        }
        self.list_lost(kept.map_or(admitted.promoted_after, |kept| kept.revision.0));
        Ok(())
    }

    /// How to go on from the old state if the newer epoch is lost too.
    pub(super) fn way_back(&self) -> String {
        let data = self.note.parent().unwrap_or(Path::new("."));
        format!(
            "If the newer group is lost for good, remove {}, replace {} by {}, and force a new \
             cluster with --force-new-cluster",
            self.note.display(),
            paths::store(data).display(),
            paths::store(&self.dir).display()
        )
    }

    /// The new group has taken this witness in, which had written nothing.
    pub(super) fn forget(&self) -> Result<(), Fatal> {
        // The note first: with it alone the next start would set the new vote aside.
        fs::remove_file(&self.note)?;
        if self.dir.exists() {
            fs::remove_dir_all(&self.dir)?;
        }
        Ok(())
    }

    fn list(&self, since: u64) -> Result<usize, Fatal> {
        let mut out = BufWriter::new(File::create(self.dir.join(LIST))?);
        let count = history::changes_after(&self.dir, since, &mut out)?;
        out.flush()?;
        out.get_ref().sync_all()?;
        Ok(count)
    }
}
