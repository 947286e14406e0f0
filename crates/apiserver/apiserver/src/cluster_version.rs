//! The API server's part in going back to an older Kubernetes version. See
//! [`knarr_apiserver_core::cluster_version`].

use std::sync::Arc;

use knarr_api_core::{Features, KubernetesVersion};
use knarr_apiserver_core::cluster_version::{Losses, Record, Removal, SurplusRbac};
use knarr_apiserver_core::{Method, Request};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{Op, Txn};
use knarr_store::StoreError;
use tracing::{info, warn};

use crate::server::Server;
use crate::snapshot::snapshot;

impl Server {
    /// The features of this server, at the version that it serves.
    pub fn features(&self) -> Features {
        self.pipeline().features
    }

    /// Checks that going back from one version to another loses no stored data. It blocks.
    ///
    /// # Errors
    /// The objects that prevent it, and the remedy.
    pub fn check_going_back(
        &self,
        from: KubernetesVersion,
        to: KubernetesVersion,
    ) -> Result<(), String> {
        let losses = Losses::between(self.features().at(from), self.features().at(to));
        let newest = self.store().read(|_, newest| newest);
        losses.check(&snapshot(self.store(), self.encryption.as_ref(), newest))
    }

    /// Ties a transaction to the cluster's version, if it writes something that going back would
    /// lose. Returns the record that it then depends on.
    pub(crate) fn guard_version(&self, txn: &mut Txn) -> Result<Option<Record>, StoreError> {
        let features = self.features();
        let oldest = KubernetesVersion::ALL[0];
        // A lone server goes back before it serves.
        if features.version() == oldest || !self.store().is_shared() {
            return Ok(None);
        }

        let losses = self.losses.get_or_init(|| Losses::between(features, features.at(oldest)));
        let is_lost =
            |op: &Op| matches!(op, Op::Put { key, value, .. } if losses.of(key, value).is_some());
        if !txn.success.iter().any(is_lost) {
            return Ok(None);
        }

        let record = self.version_record()?;
        if record.version < features.version() {
            return Err(version_changed(&record));
        }
        record.guard(txn);
        Ok(Some(record))
    }

    /// For a guarded transaction whose conditions did not hold: fails if the version is the cause.
    pub(crate) fn check_guard(&self, guarded: &Record) -> Result<(), StoreError> {
        let record = self.version_record()?;
        if record.differs_from(guarded) { Err(version_changed(&record)) } else { Ok(()) }
    }

    fn version_record(&self) -> Result<Record, StoreError> {
        let record = self.store().read(|state, _| Record::read(state));
        record.map_err(|why| StoreError::Group(why.into()))
    }

    /// Removes the default RBAC of the version that the cluster has gone back from, if it has. A
    /// failure is logged, and the next start tries again.
    pub async fn remove_surplus_rbac(self: &Arc<Self>, record: &Record) {
        let features = self.features();
        let has_gone_back = |previous: &KubernetesVersion| {
            *previous > record.version && record.version == features.version()
        };
        let Some(newer) = record.previous.filter(has_gone_back) else { return };

        for surplus in SurplusRbac::all(features, newer) {
            let path = self.object_path(&surplus.newer);
            match self.remove_surplus(&surplus, &path).await {
                Ok(true) => info!(path, "removed default permissions of Kubernetes {newer}"),
                Ok(false) => {}
                Err(why) => warn!(path, why, "failed to remove permissions of Kubernetes {newer}"),
            }
        }
    }

    /// Returns whether it wrote something.
    async fn remove_surplus(
        self: &Arc<Self>,
        surplus: &SurplusRbac,
        path: &str,
    ) -> Result<bool, String> {
        let response = self.send(Method::Get, path.to_owned(), &Value::Null).await;
        let body = response.bytes().unwrap_or_default();
        let live: Value = match response.code {
            200 => serde_json::from_slice(&body).map_err(|error| error.to_string())?,
            404 => return Ok(false),
            code => return Err(format!("status {code}")),
        };

        let (method, body) = match surplus.removal(&live) {
            None => return Ok(false),
            Some(Removal::Update(object)) => (Method::Put, object),
            Some(Removal::Delete) => {
                let version = live["metadata"]["resourceVersion"].clone();
                (Method::Delete, json!({"preconditions": {"resourceVersion": version}}))
            }
        };

        let request = Self::own_request(method, path.to_owned(), &body);
        match self.call(Request { is_bootstrap: true, ..request }).await.code {
            200 => Ok(true),
            404 => Ok(false),
            code => Err(format!("status {code}")),
        }
    }
}

fn version_changed(record: &Record) -> StoreError {
    let version = record.version;
    let message =
        format!("the cluster has changed to Kubernetes {version}, and this server restarts");
    StoreError::Group(message.into())
}
