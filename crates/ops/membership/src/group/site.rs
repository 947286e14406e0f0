//! Keeps a member's site, and with it a server's name, across a start without `--site`.
//!
//! The site is kept in a file, because a witness has no replicated state and a superseded member
//! discards its state.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_etcd::{EtcdConfig, EtcdServer, SiteMember};
use knarr_store::Store;
use knarr_store::group::Owner;
use tracing::{info, warn};

use super::{Force, MemberConfig};

/// Delay between attempts to reach a quorum.
const PAUSE: Duration = Duration::from_millis(100);

/// Publishes a member without a site under the name and site that its group has recorded, if any.
/// Release 0.2.0 and earlier left no file.
pub(super) async fn join_as_recorded(
    server: Arc<EtcdServer>,
    store: Store,
    peer_urls: Vec<String>,
) {
    // The log is applied only once there is a quorum.
    while store.fresh().await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }

    let local_id = store.identity().member;
    let recorded =
        server.members_with_sites().into_iter().find(|it| it.id == local_id && !it.name.is_empty());
    let named = recorded.and_then(|SiteMember { name, site, .. }| {
        EtcdServer::new(store, EtcdConfig { name, site, peer_urls, ..EtcdConfig::default() }).ok()
    });
    named.unwrap_or(server).join().await;
}

impl MemberConfig {
    /// Records `--site` in the data directory or, without that flag, uses the recorded site.
    /// `owner` is the store's kind after a superseded store has been set aside.
    pub fn persist_site(&mut self, data: &Path, owner: Owner) {
        let file = data.join("site");
        let recorded = fs::read_to_string(&file).unwrap_or_default().replace('\0', "");
        // A site would turn a standalone store, such as a restored one, into a group.
        let is_member = matches!(owner, Owner::Member(_) | Owner::Witness(_))
            || self.joins_by_itself()
            || knarr_os::paths::superseded(data).exists();

        if self.site.is_empty() && is_member && !recorded.is_empty() {
            info!(site = recorded, "--site is not set; keeping the site of the last start");
            self.site = recorded;
        } else if self.site != recorded
            && !self.site.is_empty()
            && self.force_new_cluster != Force::DryRun
            && let Err(error) = knarr_pki::write_public(&file, self.site.as_bytes())
        {
            warn!(%error, "failed to record the site; pass --site at the next start");
        }
    }
}
