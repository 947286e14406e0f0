//! Upstream's control plane, to compare with knarr's. It uses the certificates
//! that a knarr server has generated.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, thread};

use super::api::Connection;
use super::process::Process;
use super::{Outcome, Site};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const API_SERVER_FLAGS: &str = "--authorization-mode=Node,RBAC \
    --enable-admission-plugins=NodeRestriction \
    --service-account-issuer=https://kubernetes.default.svc \
    --max-requests-inflight=2000 --max-mutating-requests-inflight=1000";

/// One instance of each runs, and no client rate limit holds it back.
const CLIENT_FLAGS: &str =
    "--leader-elect=false --secure-port=0 --kube-api-qps=5000 --kube-api-burst=10000";

const CONTROLLER_FLAGS: &str = "--allocate-node-cidrs=true --concurrent-deployment-syncs=50 \
    --concurrent-replicaset-syncs=50 --concurrent-resource-quota-syncs=20";

/// Writes the public key of service account tokens, which kube-apiserver needs as a file.
pub(super) fn write_public_key(pki: &Path) -> Outcome<()> {
    let mut openssl = Command::new("openssl");
    openssl.args(["pkey", "-pubout", "-in"]).arg(pki.join("sa.key"));
    openssl.arg("-out").arg(pki.join("sa.pub"));

    if !openssl.status()?.success() {
        return Err("openssl failed to read the service account key".into());
    }
    Ok(())
}

/// The command of the `n`th kube-apiserver, without the flags that it shares with knarr's server.
pub(super) fn api_server(pki: &Path, n: u16) -> Outcome<Command> {
    let mut command = Command::new(program("kube-apiserver")?);
    command.args(API_SERVER_FLAGS.split_whitespace());
    // The namespace has no default route to derive an address from.
    command.arg(format!("--advertise-address=192.0.2.{}", n + 1));

    for (flag, file) in [
        ("--client-ca-file", "ca.crt"),
        ("--tls-cert-file", "apiserver.crt"),
        ("--tls-private-key-file", "apiserver.key"),
        ("--service-account-key-file", "sa.pub"),
        ("--service-account-signing-key-file", "sa.key"),
    ] {
        command.arg(flag).arg(pki.join(file));
    }
    Ok(command)
}

/// Waits until an API server passes `/readyz`.
pub(super) fn wait_until_ready(pki: &Path, port: u16) -> Outcome<()> {
    let check = || {
        TcpStream::connect(("127.0.0.1", port))?;
        Connection::open(pki, port)?.send_as("application/json", "GET", "/readyz", "")
    };

    let began = Instant::now();
    while let Err(error) = check() {
        if began.elapsed() > START_TIMEOUT {
            return Err(format!("kube-apiserver is not ready: {error}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Starts kube-controller-manager and kube-scheduler. `networks` are the flags of the address
/// ranges.
pub(super) fn start_controllers(
    site: &Site,
    pki: &Path,
    kubeconfig: &Path,
    networks: [&str; 2],
) -> Outcome<Vec<Process>> {
    let mut manager = Command::new(program("kube-controller-manager")?);
    manager.args(CONTROLLER_FLAGS.split_whitespace()).args(networks);
    manager.arg("--root-ca-file").arg(pki.join("ca.crt"));
    let scheduler = Command::new(program("kube-scheduler")?);

    let mut processes = Vec::new();
    for (name, mut command) in [("controller-manager", manager), ("scheduler", scheduler)] {
        command.args(CLIENT_FLAGS.split_whitespace()).arg("--kubeconfig").arg(kubeconfig);
        processes.push(Process::run(site, name, &mut command)?);
    }
    Ok(processes)
}

/// The path of a program that `scripts/fetch-upstream` has installed.
pub(super) fn program(name: &str) -> Outcome<PathBuf> {
    let variable = |name: &str| env::var_os(name).map(PathBuf::from);
    let home = variable("HOME").unwrap_or_else(|| "/root".into());
    let cache = variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));

    let program = cache.join("knarr/upstream/bin").join(name);
    if !program.exists() {
        return Err(format!("{} is missing; run scripts/fetch-upstream", program.display()).into());
    }
    Ok(program)
}
