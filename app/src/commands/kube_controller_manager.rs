//! `knarr kube-controller-manager`: runs the controllers as a separate process, each with its own
//! ServiceAccount token.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{Client, retry};
use knarr_components::connection::{connect, lease_holder, load};
use knarr_components::controller_manager::{LEASE, config, discover, run_leading};
use knarr_components::health::{self, Subject};
use knarr_components::server_version::component_features;
use knarr_config::component::ComponentFlags;
use knarr_config::controller_manager::{ClusterFlags, ControllerFlags};
use knarr_config::monitoring::CONTROLLER_MANAGER_PORT;
use knarr_controller_manager::{ControllerManager, Gauges};
use knarr_json_core::json;
use knarr_kubeconfig::Kubeconfig;
use knarr_os::clock::{now, sleep_until};
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use tracing::warn;

const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// The lifetime of the controllers' tokens, as upstream.
const TOKEN_SECONDS: u64 = 3600;
const TOKEN_RETRY: Duration = Duration::from_secs(2);

/// Flags of `knarr kube-controller-manager`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ControllerManagerFlags {
    #[command(flatten)]
    pub(crate) component: ComponentFlags,
    #[command(flatten)]
    pub(crate) cluster: ClusterFlags,
    #[command(flatten)]
    pub(crate) controllers: ControllerFlags,
}

/// Runs the controllers against an API server, each with the token of its own service account.
pub(crate) async fn run(
    flags: ControllerManagerFlags,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let component = &flags.component;
    let kubeconfig = load(component.kubeconfig.as_deref())?;
    let client = connect(component.kubeconfig.as_deref())?.named(LEASE);

    let gauges = Arc::<Gauges>::default();
    let access = component.health.access(kubeconfig.ca.clone())?;
    let subject = Subject { lease: LEASE, gauges: gauges.clone(), client: client.clone(), access };
    let health = health::bind(component.health.address(CONTROLLER_MANAGER_PORT), subject).await?;

    tokio::select! {
        result = run_controllers(flags, (client, kubeconfig), shutdown, gauges) => result,
        () = health => Ok(()),
    }
}

async fn run_controllers(
    flags: ControllerManagerFlags,
    (client, kubeconfig): (Client, Kubeconfig),
    mut shutdown: ShutdownSignal,
    gauges: Arc<Gauges>,
) -> Result<(), Fatal> {
    let lease = flags.component.leader_election.lease(LEASE, lease_holder())?;
    let cluster = flags.cluster.read(&kubeconfig.ca)?;

    let features = tokio::select! {
        features = component_features(&client, flags.component.feature_gates) => features?,
        _ = shutdown.wait_for(|shutdown| *shutdown) => return Ok(()),
    };
    let base = config(&cluster.root_ca, &cluster.pod_cidrs, flags.controllers.config(features));

    // As a static Pod, it starts before the API server, which then has yet to create its roles.
    let config = tokio::select! {
        config = retry(Duration::MAX, || discover(&client, base.clone()), |_| true) => config?,
        _ = shutdown.wait_for(|shutdown| *shutdown) => return Ok(()),
    };

    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    controllers.retain(|controller| cluster.runs(controller.name));

    let users: BTreeSet<&str> = controllers.iter().map(|controller| controller.user).collect();
    let mut clients = std::collections::BTreeMap::new();
    for user in users {
        tokio::select! {
            account = account_client(&client, &kubeconfig, user) => clients.insert(user, account?),
            _ = shutdown.wait_for(|shutdown| *shutdown) => return Ok(()),
        };
    }

    let build = || {
        let clients = clients.clone();
        let fallback = client.clone();
        ControllerManager {
            controllers: controllers.clone(),
            watcher: client.clone(),
            config: config.clone(),
            signer: cluster.signer.clone(),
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

    let manager = client.clone();
    let kubeconfig = kubeconfig.clone();
    let account = ObjectKey::new(namespace, name);
    let first = retry(Duration::MAX, || request_token(&manager, &kubeconfig, &account), |_| true);
    let (config, mut renew_at) = first.await?;
    let client = manager.with_credentials(&config)?;

    let renewed_client = client.clone();
    tokio::spawn(async move {
        loop {
            sleep_until(renew_at).await;
            let renewal =
                request_token(&manager, &kubeconfig, &account).await.and_then(|(config, next)| {
                    renewed_client.set_credentials(&config)?;
                    Ok(next)
                });

            match renewal {
                Ok(next) => renew_at = next,
                Err(error) => {
                    warn!(%account, %error, "failed to renew a service account token; will retry");
                    tokio::time::sleep(TOKEN_RETRY).await;
                }
            }
        }
    });
    Ok(client)
}

/// Requests a ServiceAccount token. Returns a kubeconfig with it, and the midpoint of its lifetime.
async fn request_token(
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

    let expires_at =
        status["expirationTimestamp"].as_str().and_then(|expires_at| expires_at.parse().ok());
    let expires_at: Timestamp = expires_at
        .ok_or_else(|| Fatal("the TokenRequest response has no expirationTimestamp".into()))?;
    let config = kubeconfig.with_token(status["token"].as_str().unwrap_or_default());
    Ok((config, expires_at - expires_at.duration_since(now()) / 2))
}
