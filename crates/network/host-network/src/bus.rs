//! Watches firewalld and the network managers over D-Bus. They may start before or after knarr, and
//! the machine may have no system bus.

use std::convert::Infallible;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::select_all;
use knarr_net::HostNetwork;
use tracing::debug;
use zbus::message::Type;
use zbus::{Connection, MatchRule, MessageStream};

use crate::network_managers::MANAGERS;
use crate::{FirewallMode, HostNetworkConfig, firewalld};

const BUS: &str = "org.freedesktop.DBus";
/// The delay before reconnecting to the bus.
const RECONNECT: Duration = Duration::from_secs(10);
/// firewalld answers nothing while it loads its rules.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

async fn connect() -> zbus::Result<Connection> {
    zbus::connection::Builder::system().method_timeout(CALL_TIMEOUT).build().await
}

/// The unique bus name of a service, if it runs in this network namespace. Calls to that name never
/// activate the service, and a node in its own namespace leaves the machine's services alone.
async fn running(bus: &Connection, service: &str) -> Option<String> {
    let path = "/org/freedesktop/DBus";
    let owner = bus.call_method(Some(BUS), path, Some(BUS), "GetNameOwner", &service).await.ok()?;
    let owner: String = owner.body().deserialize().ok()?;
    let pid = bus.call_method(Some(BUS), path, Some(BUS), "GetConnectionUnixProcessID", &owner);
    let pid: u32 = pid.await.ok()?.body().deserialize().ok()?;
    let namespace = |process: &str| {
        std::fs::metadata(format!("/proc/{process}/ns/net")).map(|file| file.ino()).ok()
    };
    (namespace(&pid.to_string())? == namespace("self")?).then_some(owner)
}

/// Configures each service whenever it starts or forgets its configuration.
pub(crate) async fn follow(config: &HostNetworkConfig) -> Infallible {
    loop {
        if let Err(error) = follow_until_closed(config).await {
            debug!(%error, "no connection to the system bus");
        }
        tokio::time::sleep(RECONNECT).await;
    }
}

async fn follow_until_closed(config: &HostNetworkConfig) -> zbus::Result<()> {
    let bus = connect().await?;
    let host = HostNetwork::current();
    // Signals use their own connection: unread ones would block the replies to calls.
    let listener = connect().await?;

    let signal = || MatchRule::builder().msg_type(Type::Signal);
    let mut rules = Vec::new();
    for service in MANAGERS.iter().map(|manager| manager.service).chain([firewalld::SERVICE]) {
        rules.push(signal().interface(BUS).member("NameOwnerChanged").arg(0, service).build()?);
    }
    for (interface, member) in firewalld::SIGNALS {
        rules.push(signal().interface(interface).member(member).build()?);
    }

    let mut streams = Vec::new();
    for rule in rules {
        streams.push(MessageStream::for_match_rule(rule, &listener, None).await?);
    }
    let mut signals = select_all(streams);

    let mut reported = Vec::new();
    loop {
        let failures = configure(&bus, config).await;
        for failure in failures.iter().filter(|failure| !reported.contains(*failure)) {
            host.warn("HostNetworkSetupFailed", format!("{failure}; will retry"));
        }

        let period = if failures.is_empty() { host.resync_period() } else { RECONNECT };
        reported = failures;
        match tokio::time::timeout(period, signals.next()).await {
            Ok(Some(Ok(_signal))) => {}
            Ok(Some(Err(error))) => return Err(error),
            // The bus has closed the connection.
            Ok(None) => return Ok(()),
            Err(_elapsed) => {}
        }
    }
}

/// Configures the running services and returns the failures.
async fn configure(bus: &Connection, config: &HostNetworkConfig) -> Vec<String> {
    let mut failures = Vec::new();
    for manager in &MANAGERS {
        if let Some(owner) = running(bus, manager.service).await {
            failures.extend(manager.exclude(bus, &owner, &config.instance).await.err());
        }
    }
    if config.firewall == FirewallMode::Manage
        && let Some(owner) = running(bus, firewalld::SERVICE).await
    {
        failures.extend(firewalld::trust(bus, &owner, &config.instance).await.err());
    }
    failures
}

/// Undoes [`follow`] and returns the failures.
pub(crate) async fn remove(instance: &str) -> Vec<String> {
    let files = MANAGERS.iter().map(|manager| manager.remove_file(instance));
    let mut failures: Vec<String> = files.filter_map(Result::err).collect();
    if let Ok(bus) = connect().await
        && let Some(owner) = running(&bus, firewalld::SERVICE).await
    {
        failures.extend(firewalld::untrust(&bus, &owner, instance).await.err());
    }
    failures
}
