//! `knarr etcd`: runs the store as a standalone etcd v3 server or group member.

use std::path::Path;
use std::sync::Arc;

use knarr_components::etcd::{list, listen, listen_and_serve};
use knarr_components::migrations;
use knarr_components::{recovery, witness};
use knarr_config::etcd::{EtcdFlags, MetricsLevel};
use knarr_etcd::{ETCD_VERSION, EtcdConfig, EtcdServer, serve_pages};
use knarr_membership::group::{MemberConfig, OpenStore, Opened};
use knarr_membership::url::ListenUrl;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::process::{ShutdownSignal, unless_shutdown};
use knarr_process::{sd_notify, state_format};
use knarr_store::group::{Owner, owner};
use knarr_store::{RealDisk, Store, StoreConfig, SystemClock};
use tracing::info;

/// Runs the store and serves the etcd API until shutdown.
pub(crate) async fn run(flags: EtcdFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    if flags.version {
        println!("etcd Version: {ETCD_VERSION}\nknarr Version: {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    if flags.tls.tls_min_version == "TLS1.3" {
        knarr_pki::require_tls13();
    }

    let mut member = flags.group.config()?;
    member.check(&flags.name)?;
    flags.ignored.log();
    let data = flags.data()?;
    recovery::check_complete(&data)?;
    state_format::check(&data)?;

    if flags.group.witness {
        run_witness(&flags, &mut member, &data, shutdown).await
    } else {
        run_member(&flags, &mut member, &data, shutdown).await
    }
}

async fn run_witness(
    flags: &EtcdFlags,
    member: &mut MemberConfig,
    data: &Path,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    migrations::migrate_directory(data)?;
    let superseded = member.take_superseded(data)?;
    member.persist_site(data, Owner::Nobody);

    let on_ready = witness::report_ready;
    let running =
        member.run_witness(&flags.name, data, None, superseded, on_ready, shutdown.clone());
    unless_shutdown(shutdown, running).await.transpose()?;
    Ok(())
}

/// Runs a member that holds data and serves clients.
async fn run_member(
    flags: &EtcdFlags,
    member: &mut MemberConfig,
    data: &Path,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let opened = unless_shutdown(shutdown.clone(), open_store(flags, member, data)).await;
    let Some(mut joined) = opened.transpose()? else { return Ok(()) };
    migrations::migrate_directory(data)?;

    let store = joined.store.clone();
    let tls = flags.tls.keeper(data)?;
    let server = EtcdServer::new(store.clone(), server_config(flags, &joined)?)?;

    let metrics_listeners = listen(&flags.listen_metrics_urls, tls.as_ref()).await?;
    let urls = [&flags.listen_client_urls[..], &flags.listen_client_http_urls].concat();
    let mut clients = listen_and_serve(server.clone(), &urls, tls, shutdown.clone()).await?;
    for listener in metrics_listeners {
        clients.spawn(serve_pages(server.clone(), listener, shutdown.clone()));
    }

    if let Some(peers) = joined.peers.clone() {
        joined.spawn_tasks(&server, peers, data, None);
        info!("waiting for quorum");
        unless_shutdown(shutdown.clone(), server.join()).await;
    }
    if !*shutdown.borrow() {
        print_line(format_args!("Ready: {}", list(&flags.listen_client_urls)));
        sd_notify::ready("serving");
    }

    tokio::spawn(sd_notify::watchdog_of_process());
    clients.join_all().await;

    // The peers are needed until this member has handed over leadership.
    store.close().await;
    joined.served.shutdown().await;
    Ok(())
}

fn server_config(flags: &EtcdFlags, joined: &OpenStore) -> Result<EtcdConfig, Fatal> {
    Ok(EtcdConfig {
        name: flags.name.clone(),
        site: joined.site.clone(),
        peer_urls: flags.group.advertised_urls(),
        client_urls: urls(flags),
        members: joined.others.clone(),
        max_txn_ops: flags.limits.max_txn_ops,
        max_request_bytes: flags.limits.max_request_bytes,
        protected: None,
        tokens: flags.limits.tokens()?,
        bcrypt_cost: flags.limits.bcrypt_cost,
        progress_interval: flags.limits.watch_progress_notify_interval,
        keepalive: flags.connections.keepalive(),
        max_streams: flags.connections.max_streams(),
        gateway: flags.connections.enable_grpc_gateway,
        timed: flags.metrics == MetricsLevel::Extensive,
    })
}

fn urls(flags: &EtcdFlags) -> Vec<String> {
    let advertised = match flags.advertise_client_urls.is_empty() {
        true => &flags.listen_client_urls,
        false => &flags.advertise_client_urls,
    };
    advertised.iter().map(ListenUrl::to_string).collect()
}

async fn open_store(
    flags: &EtcdFlags,
    member: &mut MemberConfig,
    data: &Path,
) -> Result<OpenStore, Fatal> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|error| Fatal(format!("failed to get random bytes: {error}")))?;
    let (cluster_bytes, member_bytes) = random.split_at(8);
    let id = |half: &[u8]| u64::from_le_bytes(half.try_into().expect("eight bytes"));

    let config = StoreConfig {
        identity: knarr_store::Identity { cluster: id(cluster_bytes), member: id(member_bytes) },
        command_bytes: flags.limits.max_request_bytes,
        senders_commit: true,
        ..StoreConfig::default()
    };
    let config = flags.retention.apply_to(config).map_err(Fatal)?;

    let unusable = |error| Fatal(format!("failed to open --data-dir {}: {error}", data.display()));
    let superseded = member.take_superseded(data)?;
    let disk = RealDisk::open(knarr_os::paths::store(data)).map_err(unusable)?;
    member.persist_site(data, owner(&disk).map_err(unusable)?);

    match member.open(&flags.name, None, disk, config, superseded).await? {
        Opened::Member(joined) => Ok(joined),
        Opened::Alone(disk, config) => {
            let clock = Arc::new(SystemClock::default());
            let store = Store::open(disk, clock, config).map_err(unusable)?;
            Ok(OpenStore::alone(store))
        }
    }
}
