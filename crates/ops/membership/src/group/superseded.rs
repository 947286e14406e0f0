//! Fences a member that was offline or partitioned when a promotion or `--force-new-cluster`
//! replaced its group.
//!
//! On contact with the newer epoch the member stops, and at its next start it joins that epoch. Its
//! old state is moved aside, and the writes that only it had are listed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_backup::history;
use knarr_etcd::{EtcdServer, SiteMember};
use knarr_json_core::{Value, json};
use knarr_os::clock::now;
use knarr_peers::{Address, Admitted, Peers};
use knarr_store::group::{RetainedState, copy_shared_state};
use knarr_store::{Disk, ReadDisk, Store, StoreConfig};
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::addresses;
use crate::Error;
use crate::group::exit::terminate_self;

/// The file, next to the old state, that lists the writes which the new epoch lacks.
const LIST: &str = "lost-writes.txt";
const WHY: &str = "another site was promoted, or started with --force-new-cluster";

/// The record that a newer epoch has superseded this member.
#[derive(Clone, Debug)]
pub struct Superseded {
    /// The peer URLs of possible members of the new epoch.
    pub(super) members: Vec<Vec<String>>,
    /// The directory that the old state is moved to.
    dir: PathBuf,
    record_file: PathBuf,
}

/// How often non-member callers are queried, unless a new one connects.
const REFRESH: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_secs(1);

/// Waits for evidence of a newer epoch, records its members, and shuts this process down.
pub(crate) async fn watch(server: Arc<EtcdServer>, store: Store, peers: Arc<Peers>, data: PathBuf) {
    let Some(mut group) = store.group() else { return };
    let local_id = store.identity().member;
    tokio::select! {
        result = group.wait_for(|group| group.is_superseded) => if result.is_err() { return },
        () = until_superseded_by_caller(&server, &store, &peers) => {}
    }

    let members = server.members_and_former().into_iter().filter(|member| member.id != local_id);
    // The caller that reported it may have joined later than any member known here.
    let newer = strangers(&peers).into_iter();
    end(&data, newer.chain(members.map(|member| member.peer_ur_ls)).collect());
}

fn strangers(peers: &Peers) -> Vec<Vec<String>> {
    let last = Some(peers.last_stranger()).filter(|urls| !urls.is_empty());
    peers.guests().into_iter().chain(last).collect()
}

/// The addresses among the callers' URLs that parse.
fn addresses_of(strangers: &[Vec<String>]) -> Vec<Address> {
    strangers.iter().filter_map(|urls| addresses(urls).ok()).flatten().collect()
}

/// Waits until a non-member caller reports that a newer epoch excludes this member. The new epoch
/// may contain no member known here, and Raft, which talks only to members, would never learn of
/// it.
async fn until_superseded_by_caller(server: &EtcdServer, store: &Store, peers: &Peers) {
    let local_id = store.identity().member;
    loop {
        tokio::select! {
            () = peers.stranger() => {}
            () = sleep(REFRESH) => {}
        }
        if store.began_epoch() {
            continue;
        }

        let Some(SiteMember { name, site, .. }) =
            server.members_with_sites().into_iter().find(|member| member.id == local_id)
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

/// Records the peer URLs of the newer epoch, and shuts this process down.
pub(crate) fn end(data: &Path, members: Vec<Vec<String>>) {
    let dir = data.join(now().strftime("superseded-%Y%m%dT%H%M%SZ").to_string());
    let text = json!({"members": members, "dir": dir}).to_string();
    if let Err(error) =
        knarr_pki::write_private(&knarr_os::paths::superseded(data), text.as_bytes())
    {
        return error!(%error, "{WHY}; this member stopped, but failed to record the reason");
    }
    error!("{WHY}: this member is superseded, and will join the new group on restart");
    terminate_self();
}

impl Superseded {
    /// Reads the record of a data directory, if there is one, and moves the old store aside.
    pub(super) fn take(data: &Path) -> Result<Option<Self>, Error> {
        let record_file = knarr_os::paths::superseded(data);
        if crate::is_blank(&record_file) {
            // The store is still in place, and the newer epoch fences this member again.
            warn!(file = %record_file.display(), "removing an empty file");
            fs::remove_file(&record_file)?;
        }

        let text = match fs::read_to_string(&record_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let mut tree: Value = serde_json::from_str(&text)?;
        let members = knarr_json_core::from_value(tree["members"].take())?;
        let dir = PathBuf::from(tree["dir"].as_str().unwrap_or_default());

        let old = knarr_os::paths::store(data);
        let aside = knarr_os::paths::store(&dir);
        if old.exists() && !aside.exists() {
            // The list of lost writes may hold Secrets.
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            fs::rename(&old, &aside)?;
            File::open(data)?.sync_all()?;
        }
        Ok(Some(Self { members, dir, record_file }))
    }

    /// Lists this member's writes after revision `since`, where the epochs diverged. If that fails,
    /// the old state still has them.
    fn list_lost(&self, since: u64) {
        let dir = self.dir.display();
        match self.list(since) {
            Ok(count) => warn!(
                "{count} changes may be missing from the new group and are listed in \
                 {dir}/{LIST}; `knarr store diff --data-dir {dir} --at {since}` shows them"
            ),
            Err(error) => {
                error!(%error, "failed to list the lost writes; the old state is in {dir}")
            }
        }
    }

    /// Removes the record, once the new epoch has admitted this member and its new store exists.
    pub(super) fn finish(&self) -> Result<(), Error> {
        Ok(fs::remove_file(&self.record_file)?)
    }

    /// Seeds the new store with what the old state and the newer epoch share, and lists the rest.
    ///
    /// Fails if the new store cannot be written.
    pub(super) fn salvage(
        &self,
        new: &Arc<dyn Disk>,
        config: &StoreConfig,
        admitted: &Admitted,
    ) -> Result<(), Error> {
        let retained = match ReadDisk::open(knarr_os::paths::store(&self.dir)) {
            Ok(old) => copy_shared_state(&(Arc::new(old) as _), new, config, &admitted.epochs),
            Err(_) => Ok(None),
        };
        let retained = retained.map_err(|error| {
            Error::DataDir(format!("failed to initialize the new store: {error}"))
        })?;

        match retained {
            Some(RetainedState { index, .. }) => {
                info!("reusing the local state up to Raft index {index}")
            }
            None => info!("no shared state found; the new group will send a full snapshot"),
        }
        self.list_lost(retained.map_or(admitted.promoted_after, |retained| retained.revision.0));
        Ok(())
    }

    /// Instructions for returning to the old state if the newer epoch is lost too.
    pub(super) fn recovery_hint(&self) -> String {
        let data = self.record_file.parent().unwrap_or(Path::new("."));
        format!(
            "If the newer group is lost for good, remove {}, replace {} by {}, and force a new \
             cluster with --force-new-cluster",
            self.record_file.display(),
            knarr_os::paths::store(data).display(),
            knarr_os::paths::store(&self.dir).display()
        )
    }

    /// Removes the record and the old vote of a witness that the new epoch has admitted.
    pub(super) fn forget(&self) -> Result<(), Error> {
        // Remove the record first: if only the record were left, the next start would move the new
        // vote aside.
        fs::remove_file(&self.record_file)?;
        if self.dir.exists() {
            fs::remove_dir_all(&self.dir)?;
        }
        Ok(())
    }

    fn list(&self, since: u64) -> Result<usize, Error> {
        let mut out = BufWriter::new(File::create(self.dir.join(LIST))?);
        let count = history::changes_after(&self.dir, since, &mut out)?;
        out.flush()?;
        out.get_ref().sync_all()?;
        Ok(count)
    }
}
