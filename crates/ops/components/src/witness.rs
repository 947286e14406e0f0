//! Runs a witness in place of a control plane.

use std::net::IpAddr;
use std::path::Path;

use knarr_config::storage::Membership;
use knarr_membership::server_token::KeyScope;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;
use knarr_process::{output, pid_file, sd_notify, state_format};
use knarr_store::RealDisk;
use knarr_store::group::{Owner, owner};

/// Runs `knarr server --witness`: a vote, without a control plane.
pub async fn run(
    membership: &Membership,
    data: &Path,
    address: IpAddr,
    shutdown: ShutdownSignal,
) -> Result<(), Fatal> {
    pid_file::refuse_second(data)?;
    state_format::check(data)?;
    pid_file::write_pid(data)?;
    crate::migrations::migrate_directory(data)?;

    let peer_pki = knarr_os::paths::pki(data).join("peers");
    let superseded = membership.configured()?.take_superseded(data)?;
    let owner = owner(&RealDisk::open(knarr_os::paths::store(data))?)?;
    let is_new = owner == Owner::Nobody && superseded.is_none();
    let missing_keys = is_new.then_some(KeyScope::Peers);

    let mut group = membership.resolve(data, address, missing_keys).await?;
    group.persist_site(data, owner);
    let name = group.own_name()?;
    Ok(group.run_witness(&name, data, Some(&peer_pki), superseded, report_ready, shutdown).await?)
}

/// Reports to standard output and the service manager that a witness is running.
pub fn report_ready(member: u64) {
    output::print_line(format_args!("Ready: a witness, member {member:x}"));
    sd_notify::ready("running as a witness");
    tokio::spawn(sd_notify::watchdog_of_process());
}
