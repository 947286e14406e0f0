//! Follows the cluster's CA bundle on a node, and reports the node's progress in a CA rotation.
//!
//! Every component of a node holds the bundle, so a node adopts another by restarting its process.
//! Its containers keep running.

use std::fs;
use std::path::Path;
use std::time::Duration;

use knarr_api_core::{Method, ObjectKey, pem};
use knarr_client::{Client, PatchType};
use knarr_json_core::json;
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::{is_signed_by, rotation, split_certificates};
use tracing::debug;

use crate::{Error, Identity, NODES, file};

/// A Node's annotation during a rotation: the hashes of the CAs that it trusts.
pub const TRUSTED: &str = "knarr.io/trusted-cas";
/// Likewise, the hash of the CA that signed its certificates.
pub const ISSUER: &str = "knarr.io/issuing-ca";
/// The longest interval between two checks.
pub(crate) const INTERVAL: Duration = Duration::from_secs(30);
const INTERVAL_WHILE_BEHIND: Duration = Duration::from_secs(1);
/// The file with the hashes of the CAs that the node's cluster has had.
const FORMER: &str = "former-cas";

/// The hash of each CA in a bundle, as join tokens have it.
pub fn hashes(bundle: &str) -> Vec<String> {
    split_certificates(bundle).iter().filter_map(|ca| knarr_pki::ca_hash(ca).ok()).collect()
}

/// Whether a token's hash names the cluster that a node has joined, now or before a rotation.
pub fn is_own_cluster(hash: &str, bundle: &str, state: &Path) -> bool {
    let former = fs::read_to_string(file(state, FORMER)).unwrap_or_default();
    let current = hashes(bundle);
    current.iter().map(String::as_str).chain(former.lines()).any(|it| it.eq_ignore_ascii_case(hash))
}

/// The certificates of a published bundle, if each is trusted already or part of a rotation. A
/// node's CAs also authenticate the clients of its kubelet, so the ConfigMap alone is no proof.
fn verified(bundle: &str, trusted: &str, former: &str) -> Result<String, Error> {
    let known = hashes(trusted);
    let mut accepted = String::new();
    for block in pem::blocks(bundle).iter().filter(|block| block.label == pem::CERTIFICATE) {
        let ca = pem::encode(block.label, &block.der);
        let hash = knarr_pki::ca_hash(&ca)?;

        let is_retired = former.lines().any(|line| line == hash);
        let is_previous = !is_retired && rotation::precedes(&ca, trusted);
        if !(known.contains(&hash) || is_previous || rotation::succeeds(&ca, trusted)) {
            return Err(Error::Untrusted(format!(
                "the CA {hash} is retired, or not from a rotation"
            )));
        }
        accepted += &ca;
    }
    Ok(accepted)
}

impl Identity {
    /// During a CA rotation, annotates the Node with the CAs that it trusts and its issuer, unless
    /// that is the issuer last `reported`. Returns the longest pause before the next call.
    pub async fn report_rotation(
        &self,
        client: &Client,
        reported: &mut Option<String>,
    ) -> Duration {
        let issuer = self.issuer();
        if self.is_rotating() && issuer != *reported {
            let annotations = json!({TRUSTED: hashes(&self.ca).join(","), ISSUER: issuer});
            let patch = json!({"metadata": {"annotations": annotations}});
            let key = ObjectKey::new("", &self.name);
            match client.patch(NODES, &key, "", PatchType::Merge, &patch).await {
                Ok(_) => *reported = issuer,
                Err(error) => debug!(%error, "failed to report the trusted CAs; will retry"),
            }
        }

        let is_behind = self.is_rotating() && reported.as_ref() != hashes(&self.ca).first();
        if is_behind { INTERVAL_WHILE_BEHIND } else { INTERVAL }
    }

    pub(crate) fn is_rotating(&self) -> bool {
        split_certificates(&self.ca).len() > 1
    }

    /// Whether the stored certificates are from a CA that no longer signs.
    pub(crate) fn has_retired_issuer(&self) -> bool {
        self.is_rotating() && self.issuer().as_ref() != hashes(&self.ca).first()
    }

    /// The hash of the trusted CA that signed both stored certificates.
    fn issuer(&self) -> Option<String> {
        let stored = self.stored()?;
        let both = [&stored.client, &stored.serving];
        let mut trusted = split_certificates(&self.ca).into_iter();
        let ca = trusted.find(|ca| both.iter().all(|it| is_signed_by(&it.certificate, ca)))?;
        knarr_pki::ca_hash(&ca).ok()
    }

    /// Stores another bundle for the next start, and returns whether it did. An outdated one, as
    /// after a restore, would cut the node off, so it has to verify the API server first.
    pub async fn adopt_ca_bundle(&self, client: &Client, bundle: &str) -> Result<bool, Error> {
        if bundle.is_empty() {
            return Ok(false);
        }

        let path = file(&self.state, FORMER);
        let mut former = fs::read_to_string(&path).unwrap_or_default();
        let ca = verified(bundle, &self.ca, &former)?;
        if hashes(&ca) == hashes(&self.ca) {
            return Ok(false);
        }

        let identity =
            self.stored_client().filter(|identity| is_signed_by(&identity.certificate, &ca));
        let identity = identity
            .ok_or_else(|| Error::Untrusted("it lacks the CA of this node's certificate".into()))?;
        let config = Kubeconfig { ca, ..self.kubeconfig(Some(&identity)) };
        let probe = client.with_credentials(&config)?;
        probe.send(Method::Get, "/version", "application/json", Default::default()).await?;

        former.extend(hashes(&self.ca).iter().map(|hash| format!("{hash}\n")));
        knarr_pki::write_private(&path, former.as_bytes())?;
        knarr_pki::write_private(
            &file(&self.state, "kubeconfig"),
            config.render("node").as_bytes(),
        )?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use knarr_pki::Authority;

    use super::*;

    #[test]
    fn node_trusts_only_cas_from_a_verified_rotation() {
        let [dir, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let ca = |dir: &Path| Authority::load_or_create(dir).expect("a CA").bundle();
        let old = ca(dir.path());
        let foreign = ca(other.path());
        rotation::prepare(&[dir.path()]).expect("prepared");
        let new = rotation::next(dir.path()).expect("a new CA").certificate;
        let both = format!("{old}{new}");
        assert_eq!(hashes(&verified(&both, &old, "").expect("it is prepared")), hashes(&both));
        assert!(verified(&both, &new, "").is_ok(), "the node joined after the switch");
        assert!(verified(&both, &new, &hashes(&old)[0]).is_err(), "the old CA is retired");
        assert!(verified(&format!("{old}{foreign}"), &old, "").is_err());
    }
}
