//! Controllers and scheduler, while their leases are held: in the server's process or on their own.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use knarr_api_core::ip::Cidr;
use knarr_api_core::{Catalog, ObjectKey, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::User;
use knarr_client::Client;
use knarr_controller_manager::{ControllerManager, Gauges, Lease, lead};
use knarr_pki::{Authority, Kubeconfig};
use knarr_reconcile_core::{Config, KindRow};
use serde_json::json;
use tracing::warn;

use crate::certificates::sleep_until;
use crate::connection::connect;
use crate::flags::{ControllerFlags, ManagerFlags, SchedulerFlags, SchedulerRoleFlags};
use crate::health::{Health, Subject};
use crate::process::{Fatal, ShutdownSignal, now};
use crate::ranges;

pub(crate) const MANAGER: &str = "system:kube-controller-manager";
pub(crate) const SCHEDULER: &str = "system:kube-scheduler";
const MANAGER_LEASE: &str = "kube-controller-manager";
/// Upstream's ports for health and metrics.
const MANAGER_PORT: u16 = 10257;
const SCHEDULER_PORT: u16 = 10259;
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// Tokens of controllers in a process of their own last as long as upstream's.
const TOKEN_SECONDS: u64 = 3600;

/// What the controllers are told.
pub(crate) fn config(
    authority: &Authority,
    cluster_cidrs: &[Cidr],
    flags: &ControllerFlags,
) -> Config {
    Config {
        root_ca: authority.certificate().to_owned(),
        cluster_cidrs: cluster_cidrs.iter().map(ToString::to_string).collect(),
        kinds: kinds(),
        controllers: flags.controllers.clone(),
        node_monitor_grace_period: Some(flags.node_monitor_grace_period),
    }
}

/// Every built-in kind that can be watched and deleted, each at one version.
fn kinds() -> Vec<KindRow> {
    let catalog = Catalog::builtin();
    let mut seen = BTreeSet::new();
    let mut rows = Vec::new();
    for kind in catalog.kinds() {
        let usable = ["list", "watch", "delete"].iter().all(|verb| kind.serves(verb));
        // Events are stored once and served under two groups.
        let twin = kind.group == "events.k8s.io";
        if usable && !twin && seen.insert(kind.group_resource().to_string()) {
            rows.push(KindRow {
                kind: kind.kind.clone(),
                resource: Resource {
                    api_version: kind.api_version().leak(),
                    plural: kind.plural.clone().leak(),
                },
                namespaced: kind.namespaced(),
            });
        }
    }
    rows
}

/// The user that a component in this process is.
pub(crate) fn user(name: &str) -> User {
    match name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':')) {
        Some((namespace, _)) => {
            let own = format!("system:serviceaccounts:{namespace}");
            User::new(name, &["system:serviceaccounts", &own])
        }
        None => User::new(name, &[]),
    }
}

/// The controllers, in the server's process.
pub(crate) fn manager_in_process(
    server: &Arc<Server>,
    authority: Arc<Authority>,
    config: Config,
) -> ControllerManager {
    let of = server.clone();
    ControllerManager {
        controllers: knarr_controllers_core::all(&config),
        watcher: server.clone().client(user(MANAGER)).named(MANAGER_LEASE),
        config,
        authority: Some(authority),
        client_of: Box::new(move |name| of.clone().client(user(name)).named(MANAGER_LEASE)),
        gauges: Arc::default(),
    }
}

/// Runs a ring while its lease is held.
pub(crate) async fn run_leading(
    client: Client,
    lease: Lease,
    drain: ShutdownSignal,
    ring: impl Fn() -> ControllerManager,
) {
    lead(client, lease, drain, |stop| knarr_controller_manager::run(ring(), stop)).await;
}

/// Runs the scheduler while its lease is held.
pub(crate) async fn lead_scheduler(
    client: Client,
    flags: &SchedulerFlags,
    lease: Lease,
    drain: ShutdownSignal,
    gauges: Arc<Gauges>,
) {
    let configuration = flags.configuration();
    let run = |stop| {
        let configuration = configuration.clone();
        knarr_controller_manager::run_scheduler(client.clone(), configuration, gauges.clone(), stop)
    };
    lead(client.clone(), lease, drain, run).await;
}

/// Who this process is among those that want a lease.
fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}_{}", host.trim(), std::process::id())
}

/// Runs the scheduler against an API server.
pub(crate) async fn run_scheduler(
    flags: SchedulerRoleFlags,
    drain: ShutdownSignal,
) -> Result<(), Fatal> {
    let client = connect(&flags.component.kubeconfig)?.named("kube-scheduler");
    let lease = Lease { name: "kube-scheduler", holder: holder() };
    let gauges = Arc::<Gauges>::default();
    let subject = Subject { lease: lease.name, gauges: gauges.clone() };
    let health = Health::bind(&flags.component.health, SCHEDULER_PORT, subject).await?;
    tokio::select! {
        () = lead_scheduler(client, &flags.scheduler, lease, drain, gauges) => {}
        () = health.serve() => {}
    }
    Ok(())
}

/// Runs the controllers against an API server, each with the token of its own service account.
pub(crate) async fn run_manager(flags: ManagerFlags, drain: ShutdownSignal) -> Result<(), Fatal> {
    let gauges = Arc::<Gauges>::default();
    let subject = Subject { lease: MANAGER_LEASE, gauges: gauges.clone() };
    let health = Health::bind(&flags.component.health, MANAGER_PORT, subject).await?;
    tokio::select! {
        result = manage(flags, drain, gauges) => result,
        () = health.serve() => Ok(()),
    }
}

async fn manage(
    flags: ManagerFlags,
    drain: ShutdownSignal,
    gauges: Arc<Gauges>,
) -> Result<(), Fatal> {
    let kubeconfig = Kubeconfig::read(&flags.component.kubeconfig)?;
    let client = connect(&flags.component.kubeconfig)?.named(MANAGER_LEASE);
    let authority = Arc::new(Authority::load_or_create(&flags.pki_dir)?);
    let config = config(&authority, &ranges::pods(&flags.cluster_cidr)?, &flags.controllers);
    let names: BTreeSet<&str> =
        knarr_controllers_core::all(&config).iter().map(|row| row.user).collect();
    let mut clients = std::collections::BTreeMap::new();
    for name in names {
        clients.insert(name.to_owned(), account_client(&client, &kubeconfig, name).await?);
    }
    let lease = Lease { name: MANAGER_LEASE, holder: holder() };
    let ring = || {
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
    run_leading(client.clone(), lease, drain, ring).await;
    Ok(())
}

/// A client that is a service account, by tokens that the API server gives out.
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
                Err(error) => warn!(%account, %error, "a token is not renewed yet"),
            }
        }
    });
    Ok(client)
}

/// A kubeconfig with a new token of a service account, and when half of its life is over.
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
        warn!(%account, %error, "the service account was refused");
    }
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"expirationSeconds": TOKEN_SECONDS}});
    let status = client.create_sub(ACCOUNTS, account, "token", &request).await?["status"].take();
    let end = status["expirationTimestamp"].as_str().and_then(|end| end.parse().ok());
    let end: Timestamp = end.ok_or_else(|| Fatal("a token has no expirationTimestamp".into()))?;
    let token = status["token"].as_str().map(str::to_owned);
    let config = Kubeconfig { client: None, token, ..kubeconfig.clone() };
    Ok((config, end - end.duration_since(now()) / 2))
}
