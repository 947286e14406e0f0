//! `knarr kube-controller-manager`: runs the controllers as a separate process, each with its own
//! ServiceAccount token.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use jiff::Timestamp;
use knarr_api_core::ip::Cidr;
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::Client;
use knarr_clock::{now, sleep_until};
use knarr_controller_manager::{ControllerManager, Gauges, Lease};
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::Authority;
use serde_json::json;
use tracing::warn;

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::connection::{connect, lease_holder, load};
use crate::components::controller_manager::{LEASE, config, discover, run_leading};
use crate::components::health::{self, Subject};
use crate::config::component::ComponentFlags;
use crate::config::controller_manager::ControllerFlags;
use crate::config::monitoring::CONTROLLER_MANAGER_PORT;
use crate::config::ranges;

const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// The lifetime of the controllers' tokens, as upstream.
const TOKEN_SECONDS: u64 = 3600;

/// Flags of `knarr kube-controller-manager`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ControllerManagerFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    /// Directory with the CA that signs node certificates (ca.crt, ca.key).
    #[arg(long, default_value = "/var/lib/knarr/pki", value_name = "DIR")]
    pub(crate) pki_dir: PathBuf,
    /// Pod CIDR ranges, one per IP family.
    #[arg(long, default_value = "10.42.0.0/16", value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<Cidr>,
    #[command(flatten)]
    pub(crate) controllers: ControllerFlags,
}

/// Runs the controllers against an API server, each with the token of its own service account.
pub(crate) async fn run(
    flags: ControllerManagerFlags,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let kubeconfig = load(flags.component.kubeconfig.as_deref())?;
    let client = connect(flags.component.kubeconfig.as_deref())?.named(LEASE);
    let gauges = Arc::<Gauges>::default();
    let subject = Subject {
        lease: LEASE,
        gauges: gauges.clone(),
        client: client.clone(),
        ca: kubeconfig.ca.clone(),
        allows_plain_http: true,
    };
    let address = flags.component.health.address(CONTROLLER_MANAGER_PORT);
    let health = health::bind(address, subject).await?;
    tokio::select! {
        result = manage(flags, (client, kubeconfig), shutdown, gauges) => result,
        () = health => Ok(()),
    }
}

async fn manage(
    flags: ControllerManagerFlags,
    (client, kubeconfig): (Client, Kubeconfig),
    shutdown: ShutdownSignal,
    gauges: Arc<Gauges>,
) -> Result<(), Fatal> {
    let authority = Arc::new(Authority::load_or_create(&flags.pki_dir)?);
    let features = discover(&client, flags.component.feature_gates.enabled).await?;
    let config =
        config(&authority, &ranges::pods(&flags.cluster_cidr)?, flags.controllers.config(features));
    let names: BTreeSet<&str> =
        knarr_controllers_core::all(&config).iter().map(|row| row.user).collect();
    let mut clients = std::collections::BTreeMap::new();
    for name in names {
        clients.insert(name.to_owned(), account_client(&client, &kubeconfig, name).await?);
    }
    let lease = Lease { name: LEASE, holder: lease_holder() };
    let build = || {
        let (clients, fallback) = (clients.clone(), client.clone());
        ControllerManager {
            controllers: knarr_controllers_core::all(&config),
            watcher: client.clone(),
            config: config.clone(),
            authority: Some(authority.clone()),
            client_of: Box::new(move |name| clients.get(name).unwrap_or(&fallback).clone()),
            gauges: gauges.clone(),
        }
    };
    run_leading(client.clone(), lease, shutdown, build).await;
    Ok(())
}

/// A client that authenticates as a ServiceAccount and renews its token in the background.
async fn account_client(
    client: &Client,
    kubeconfig: &Kubeconfig,
    user: &str,
) -> Result<Client, Fatal> {
    let account = user.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    let Some((namespace, name)) = account else { return Ok(client.clone()) };
    let (manager, kubeconfig) = (client.clone(), kubeconfig.clone());
    let account = ObjectKey::new(namespace, name);
    let (config, mut renew_at) = token(&manager, &kubeconfig, &account).await?;
    let client = manager.with_credentials(&config)?;
    let own = client.clone();
    tokio::spawn(async move {
        loop {
            sleep_until(renew_at).await;
            let new = token(&manager, &kubeconfig, &account).await;
            match new.and_then(|(config, at)| Ok(own.set_credentials(&config).map(|()| at)?)) {
                Ok(at) => renew_at = at,
                Err(error) => {
                    warn!(%account, %error, "failed to renew a service account token; will retry")
                }
            }
        }
    });
    Ok(client)
}

/// Requests a ServiceAccount token. Returns a kubeconfig with it, and the midpoint of its lifetime.
async fn token(
    client: &Client,
    kubeconfig: &Kubeconfig,
    account: &ObjectKey,
) -> Result<(Kubeconfig, Timestamp), Fatal> {
    let object = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": account.name, "namespace": account.namespace}});
    if let Err(error) = client.create(ACCOUNTS, &account.namespace, &object).await
        && !error.is(knarr_api_core::Reason::AlreadyExists)
    {
        warn!(%account, %error, "failed to create a service account");
    }
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": TOKEN_SECONDS}});
    let status = client.create_sub(ACCOUNTS, account, "token", &request).await?["status"].take();
    let end = status["expirationTimestamp"].as_str().and_then(|end| end.parse().ok());
    let end: Timestamp =
        end.ok_or_else(|| Fatal("the TokenRequest response has no expirationTimestamp".into()))?;
    let config = kubeconfig.with_token(status["token"].as_str().unwrap_or_default());
    Ok((config, end - end.duration_since(now()) / 2))
}
