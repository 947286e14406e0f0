//! `etcdctl downgrade`, applied to the cluster version: version N is "N.0". The version never
//! decreases, because logs may hold entries that older members cannot read. So the only valid
//! target is the current version, and a downgrade job pins the cluster to it: members can be rolled
//! back while the job lasts.

use bytes::Bytes;
use knarr_etcdpb::etcdserverpb as pb;
use knarr_mvcc_core::{Change, Command, Refusal};
use knarr_store::StoreError;
use knarr_store::group::VERSION;
use pb::downgrade_request::DowngradeAction;
use tonic::Status;

use crate::errors::failed;
use crate::server::EtcdServer;

/// The key of the setting with a downgrade job's target version.
const TARGET: Bytes = Bytes::from_static(b"downgrade");

impl EtcdServer {
    /// Whether a downgrade job pins the cluster version.
    pub fn is_downgrading(&self) -> bool {
        self.store.read(|keyspace, _| {
            let target = keyspace.settings().get(&TARGET);
            target.is_some() && target == keyspace.settings().get(&VERSION)
        })
    }

    /// Validates, enables or cancels a downgrade job. Returns the cluster version.
    pub(crate) async fn downgrade(&self, request: &pb::DowngradeRequest) -> Result<String, Status> {
        self.fresh().await?;
        // Retry if the settings change between the checks and the write.
        loop {
            let expect = self.store.read(|keyspace, _| keyspace.settings().version());
            let version = format!("{}.0", self.agreed().unwrap_or_default());
            let target = match request.action() {
                DowngradeAction::Validate => return self.target(&request.version).map(|_| version),
                DowngradeAction::Enable => Some(self.target(&request.version)?.to_string().into()),
                DowngradeAction::Cancel if self.is_downgrading() => None,
                DowngradeAction::Cancel => {
                    return Err(Status::failed_precondition(
                        "etcdserver: no inflight downgrade job",
                    ));
                }
            };

            let change = Change { expect, entries: vec![(TARGET, target)] };
            match self.store.command(Command::Settings(change)).await {
                Err(StoreError::Refused(Refusal::SettingsChanged(_))) => {}
                result => return result.map(|_| version).map_err(failed),
            }
        }
    }

    /// Parses and validates a downgrade's target version.
    fn target(&self, text: &str) -> Result<u32, Status> {
        let parts: Option<Vec<u32>> = text.split('.').map(|part| part.parse().ok()).collect();
        let Some(&[major, minor] | &[major, minor, _]) = parts.as_deref() else {
            return Err(Status::invalid_argument(
                "etcdserver: wrong downgrade target version format",
            ));
        };

        if (Some(major), minor) != (self.agreed(), 0) {
            return Err(Status::invalid_argument("etcdserver: invalid downgrade target version"));
        }
        if self.is_downgrading() {
            let text = "etcdserver: cluster has a downgrade job in progress";
            return Err(Status::failed_precondition(text));
        }
        Ok(major)
    }
}
