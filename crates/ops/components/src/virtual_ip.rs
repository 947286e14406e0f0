//! The virtual IP for API server failover. This process reports the state of its API, and the data
//! plane holds the address, so that it stays with a gateway while knarr is down.
//!
//! A group has one leader at a time, and a leader that loses contact with the majority steps down.
//! One whose disk fails or is full hands its office over. One whose disk stalls can do neither, and
//! stops counting as the leader after two election timeouts.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use knarr_apiserver::Server;
use knarr_config::control_plane::ControlPlaneConfig;
use knarr_data_plane::{ControlSocket, Credentials, Desired, Role, Settings};
use knarr_lb_speaker::{ApiState, VirtualIp};
use knarr_process::fatal::Fatal;
use knarr_process::process::{ShutdownSignal, unless_shutdown};
use knarr_store::Store;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::data_plane::DataPlane;

/// The interval of the reports. The data plane disregards an old one.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Makes this server a candidate for its virtual IP, if it may have one. A leader has the address
/// on return.
pub(crate) async fn start(
    config: &ControlPlaneConfig,
    address: Option<IpAddr>,
    server: &Arc<Server>,
    tasks: &mut JoinSet<()>,
    shutdown: &ShutdownSignal,
) -> Result<(), Fatal> {
    let Some(address) = address else {
        // It may be left from before the restart.
        let socket = ControlSocket::new(&config.data_dir, Role::VirtualIp);
        return Ok(tokio::task::block_in_place(|| socket.stop(1)).map(drop)?);
    };

    let initial = if server.store().is_leader() { ApiState::Leader } else { ApiState::Down };
    let (reports, api_state) = watch::channel(initial);
    tokio::spawn(unless_shutdown(shutdown.clone(), report(server.clone(), reports)));

    let started = match config.has_data_plane {
        true => supervise(config, address, api_state, tasks, shutdown.clone()).await,
        false => hold_in_process(address, api_state, tasks, shutdown.clone()).await,
    };
    started.map_err(|error| Fatal(format!("--virtual-ip: {error}")))
}

async fn supervise(
    config: &ControlPlaneConfig,
    address: IpAddr,
    api_state: watch::Receiver<ApiState>,
    tasks: &mut JoinSet<()>,
    mut shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let process = DataPlane::of_virtual_ip(&config.data_dir, &shutdown);
    process.supervise(Desired {
        settings: Settings::VirtualIp(address),
        credentials: watch::channel(Credentials::default()).1,
        informers: None,
        api_state: Some(api_state),
        is_offline: false,
    })?;
    process.started().await?;

    tasks.spawn(async move {
        shutdown.wait_for(|shutdown| *shutdown).await.ok();
        drop(process);
    });
    Ok(())
}

/// For a server without a gateway, which has nothing to serve once its process has ended.
async fn hold_in_process(
    address: IpAddr,
    mut api_state: watch::Receiver<ApiState>,
    tasks: &mut JoinSet<()>,
    mut shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    let mut virtual_ip = VirtualIp::open(address).await?;
    let api = *api_state.borrow();
    virtual_ip.reconcile(api, false).await;

    tasks.spawn(async move {
        loop {
            tokio::select! {
                () = virtual_ip.until_due() => {}
                Ok(()) = api_state.changed() => {}
                _ = shutdown.wait_for(|shutdown| *shutdown) => break,
            }
            let api = *api_state.borrow();
            virtual_ip.reconcile(api, false).await;
        }
        virtual_ip.release().await;
    });
    Ok(())
}

/// Sends the state periodically, and at once when this server gains or loses the leadership.
async fn report(server: Arc<Server>, reports: watch::Sender<ApiState>) {
    let store = server.store();
    while !reports.is_closed() {
        let is_leader = store.is_leader();
        let send_and_pause = async {
            let health = tokio::time::timeout(REPORT_INTERVAL, store.check_health());
            let state = match is_leader {
                true => ApiState::Leader,
                false if matches!(health.await, Ok(Ok(()))) => ApiState::Follower,
                false => ApiState::Down,
            };
            // Without a quorum, the other servers' leases say nothing about them.
            let yields = state != ApiState::Down && server.is_out_of_service();
            reports.send_replace(if yields { ApiState::OutOfService } else { state });
            tokio::time::sleep(REPORT_INTERVAL).await;
        };

        tokio::select! {
            () = send_and_pause => {}
            Some(()) = leadership_changed(store, is_leader) => {}
        }
    }
}

/// `None` without a group, or once that has stopped.
async fn leadership_changed(store: &Store, was_leader: bool) -> Option<()> {
    let mut group = store.group()?;
    while store.is_leader() == was_leader {
        group.changed().await.ok()?;
    }
    Some(())
}
