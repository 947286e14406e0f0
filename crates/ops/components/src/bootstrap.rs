//! Creates the objects that a server and its nodes need in the API, and retries failed writes.
//! These skip admission webhooks, whose Pods may start only after this server has.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_client::{Client, ClientError};
use knarr_membership::default_tokens;
use knarr_membership::server_token::{self, ServerToken};
use knarr_membership::token::{self, JoinToken, TokenDetails};
use knarr_network_api_core::ip_pool::AddressRange;
use knarr_network_api_core::reserved_ports::ReservedPorts;
use knarr_process::address;
use knarr_process::fatal::Fatal;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::cluster_info::{self, ClusterInfo};
use crate::control_plane::bootstrap_client;
use crate::ip_pool;

/// The pause before failed writes are repeated.
const PUBLISH_RETRY: Duration = Duration::from_secs(10);

/// The cluster settings and discovery data for joining nodes.
#[derive(Clone)]
pub struct NodeSettings {
    pub info: ClusterInfo,
    pub reserved: ReservedPorts,
    /// The API server's URL and its CA, for `kubeadm join`.
    pub discovery: (String, String),
}

/// Creates the bootstrap objects now, and again after each in-place restore, which may have removed
/// them. `settings` is `None` in an existing cluster.
pub(crate) async fn maintain_objects(
    server: &Arc<Server>,
    settings: Option<NodeSettings>,
    mut restored: watch::Receiver<()>,
) -> Result<(), Fatal> {
    ensure_objects(server, settings.clone()).await?;

    let server = Arc::downgrade(server);
    tokio::spawn(async move {
        while restored.changed().await.is_ok()
            && let Some(server) = server.upgrade()
        {
            if let Err(Fatal(error)) = ensure_objects(&server, settings.clone()).await {
                warn!("failed to recreate bootstrap objects; restart a server: {error}");
            }
        }
    });
    Ok(())
}

async fn ensure_objects(server: &Arc<Server>, settings: Option<NodeSettings>) -> Result<(), Fatal> {
    let mut is_complete = server.bootstrap().await?;
    if publish(server, settings.as_ref()).await && is_complete {
        return Ok(());
    }

    // Retry in the background until both have succeeded.
    let server = Arc::downgrade(server);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(PUBLISH_RETRY).await;
            let Some(server) = server.upgrade() else { return };
            is_complete = is_complete || server.bootstrap().await.unwrap_or(false);
            if publish(&server, settings.as_ref()).await && is_complete {
                return;
            }
        }
    });
    Ok(())
}

/// Whether all writes were accepted.
async fn publish(server: &Arc<Server>, settings: Option<&NodeSettings>) -> bool {
    let Some(NodeSettings { info, reserved, discovery: (url, ca) }) = settings else { return true };
    let client = bootstrap_client(server.clone());
    let (removed, info, reserved, discovery) = tokio::join!(
        remove_disabled(&client, &info.disabled),
        info.publish(&client),
        cluster_info::reserve(&client, reserved),
        cluster_info::publish_discovery(&client, url, ca),
    );
    let failed = |error: &_| warn!(%error, "failed to publish settings for nodes; will retry");
    info.and(reserved).and(discovery).and(removed).inspect_err(failed).is_ok()
}

/// Deletes what disabled add-ons have left, so that their replacements can be the default.
async fn remove_disabled(client: &Client, disabled: &[AddOn]) -> Result<(), ClientError> {
    const OBJECTS: [(AddOn, &str, &str, &str, &str); 4] = [
        (AddOn::Gateway, "networking.k8s.io/v1", "ingressclasses", "", "knarr"),
        // This Service would keep ports 80 and 443 from other LoadBalancer Services.
        (AddOn::Gateway, "v1", "services", "kube-system", "gateway"),
        (AddOn::LocalStorage, "storage.k8s.io/v1", "storageclasses", "", "local-path"),
        (AddOn::Dns, "v1", "services", "kube-system", "kube-dns"),
    ];

    for (add_on, version, plural, namespace, name) in OBJECTS {
        if !disabled.contains(&add_on) {
            continue;
        }

        let resource = Resource::new(version, plural);
        let key = ObjectKey::new(namespace, name);
        match client.get(resource, &key).await {
            Ok(live) if add_on.owns(&live) => {
                token::delete(client, resource, &key).await?;
                info!(resource = plural, name, "deleted the object of a disabled add-on");
            }
            Err(error) if !error.is(Reason::NotFound) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Revokes the default tokens that pin another CA, as after a rotation, so that they are replaced.
async fn revoke_outdated_tokens(client: &Client, data: &Path, ca: &str) -> Result<(), Fatal> {
    let node = token::load_default(&knarr_os::paths::token(data), JoinToken::parse)?;
    let server = token::load_default(&knarr_os::paths::server_token(data), ServerToken::parse)?;
    let hash = knarr_pki::ca_hash(ca)?;
    for token in node.into_iter().chain(server.map(|it| it.join)).filter(|it| it.ca_hash != hash) {
        server_token::revoke(client, token.id()).await?;
    }
    Ok(())
}

/// Writes the default IPPool. Returns the retries.
pub(crate) async fn ensure_pool(
    server: Weak<Server>,
    ranges: Vec<AddressRange>,
) -> Result<impl Future<Output = ()>, Fatal> {
    let write = async move || match server.upgrade() {
        Some(server) => ip_pool::write_default(&ranges, &bootstrap_client(server)).await,
        None => Ok(()),
    };
    let mut result = match write().await {
        Err(error) if error.is(Reason::Invalid) => return Err(error.into()),
        result => result,
    };

    Ok(async move {
        while let Err(error) = result {
            warn!(%error, "failed to write the default IPPool; will retry");
            tokio::time::sleep(PUBLISH_RETRY).await;
            result = write().await;
        }
    })
}

/// Creates the default join tokens where they are missing; the server token only in a group.
/// `members` are the peer URLs of each member, this one first.
pub(crate) async fn ensure_tokens(
    server: &Arc<Server>,
    data: &Path,
    ca: &str,
    members: Vec<Vec<String>>,
) -> Result<(), Fatal> {
    let client = bootstrap_client(server.clone());
    let details = TokenDetails::of_default_token(&address::host_name());
    if let Err(error) = revoke_outdated_tokens(&client, data, ca).await {
        warn!(%error, "failed to check the CA of the join tokens; run `knarr token rotate`");
    }
    token::ensure_default(&client, &knarr_os::paths::token(data), ca, &details).await?;

    if server.store().group().is_some() {
        let address = members.first().map(|urls| urls.join(",")).unwrap_or_default();
        match server_token::offer(&client, data, ca, &details, members).await {
            // The API must come up, for example to free space.
            Err(error) if is_api_error(&error) || knarr_os::paths::server_token(data).exists() => {
                warn!(%error, "failed to update the server token; new servers may fail to join");
            }
            result => result?,
        }

        if let Err(error) = default_tokens::claim(&client, data, &address).await {
            warn!(%error, "failed to tie the default tokens to this member");
        }
    }
    Ok(())
}

fn is_api_error(error: &knarr_membership::Error) -> bool {
    matches!(error, knarr_membership::Error::Source(source) if source.is::<ClientError>())
}
