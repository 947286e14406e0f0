//! A control plane's certificates: made at the start, renewed while it runs when two thirds of
//! their life are over, and told of by `knarr certificate check`.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use knarr_apiserver::Server;
use knarr_pki::{Authority, Clients, Identity, Kubeconfig, Signed, Usage, Validity};
use rustls::ServerConfig;
use serde_json::json;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::flags::{CertificateCheckFlags, ServerFlags};
use crate::paths::NodePaths;
use crate::process::{self, Fatal};
use crate::ranges::Ranges;
use crate::server::Beside;
use crate::{kubeconfig, paths, rings};

const DAY: i64 = 24 * 3600;
/// A control plane or a node that runs has renewed what has less.
const SOON: i64 = 30;

/// How often the wall clock and files of credentials are looked at.
pub(crate) const POLL: Duration = Duration::from_secs(5);

/// A smaller step back is covered by backdating certificates.
const CLOCK_STEP: SignedDuration = SignedDuration::from_secs(60);

/// Sleeps until a time of the wall clock, and for [`POLL`] at least. Credentials end by that clock,
/// which goes on while a machine is suspended; timers do not. Returns early when the clock is set
/// back, after which credentials may not be valid yet.
pub(crate) async fn sleep_until(time: Timestamp) {
    let mut latest = process::now();
    loop {
        tokio::time::sleep(POLL).await;
        let now = process::now();
        if now >= time || latest.duration_since(now) > CLOCK_STEP {
            return;
        }
        latest = latest.max(now);
    }
}

/// Sleeps for the interval between two checks of certificates, or until the wall clock steps.
pub(crate) async fn until_next_check(interval: Duration) {
    match process::now().checked_add(interval) {
        Ok(time) if interval > POLL => sleep_until(time).await,
        _ => tokio::time::sleep(interval).await,
    }
}

/// What the certificates are made of.
pub(crate) struct Certificates {
    authority: Arc<Authority>,
    data_dir: PathBuf,
    /// What kubeconfigs call the cluster.
    name: String,
    urls: Urls,
    serving: Identity,
}

/// Where an API server is found.
pub(crate) struct Urls {
    /// By what belongs to it.
    pub(crate) own: String,
    /// By people.
    pub(crate) endpoint: String,
}

impl Certificates {
    /// For a control plane with this address; nothing is made yet.
    pub(crate) fn new(
        authority: Arc<Authority>,
        flags: &ServerFlags,
        urls: Urls,
        (advertise, beside): (IpAddr, &Beside),
        ranges: &Ranges,
    ) -> Self {
        Self {
            authority,
            data_dir: flags.data_dir.clone(),
            name: flags.name.as_ref().map_or("knarr".to_owned(), |name| format!("knarr-{name}")),
            urls,
            serving: serving_identity(flags, (advertise, beside), ranges),
        }
    }

    /// The certificate with which nodes are talked to.
    pub(crate) fn node_client(&self) -> Result<Signed, Fatal> {
        self.client("kube-apiserver-kubelet-client")
    }

    fn client(&self, user: &str) -> Result<Signed, Fatal> {
        let identity = Identity { name: user.to_owned(), ..Identity::default() };
        let file = user.rsplit(':').next().unwrap_or(user);
        let dir = paths::pki(&self.data_dir);
        Ok(self.authority.issue_to(&dir, file, &identity, Usage::Client)?)
    }

    fn serving(&self) -> Result<Signed, Fatal> {
        let dir = paths::pki(&self.data_dir);
        Ok(self.authority.issue_to(&dir, "apiserver", &self.serving, Usage::Server)?)
    }

    /// What the API server serves with.
    pub(crate) fn tls(&self) -> Result<Arc<ServerConfig>, Fatal> {
        let mut signed = self.serving()?;
        // The CA goes along, so that a node which joins can recognise it by its hash.
        signed.certificate.push_str(self.authority.certificate());
        let clients = Clients::MayShow(self.authority.certificate());
        Ok(knarr_pki::server_config(&signed, clients)?)
    }

    /// Writes the kubeconfigs of the administrator and of components in processes of their own.
    pub(crate) fn write_kubeconfigs(&self) -> Result<(), Fatal> {
        let write = |path: &Path, url: &str, name: &str, client: Signed| {
            let config = Kubeconfig {
                server: url.to_owned(),
                ca: self.authority.certificate().to_owned(),
                client: Some(client),
                token: None,
                namespace: String::new(),
            };
            knarr_pki::write_private(path, config.render(name).as_bytes())
        };
        let parts = [("controller-manager", rings::MANAGER), ("scheduler", rings::SCHEDULER)];
        for (file, user) in parts {
            let path = self.data_dir.join(format!("{file}.kubeconfig"));
            write(&path, &self.urls.own, user, self.client(user)?)?;
        }
        // As kubeadm calls it.
        let identity = Identity {
            name: "kubernetes-admin".to_owned(),
            groups: vec!["system:masters".to_owned()],
            ..Identity::default()
        };
        let dir = paths::pki(&self.data_dir);
        let client = self.authority.issue_to(&dir, "admin", &identity, Usage::Client)?;
        let path = paths::kubeconfig(&self.data_dir);
        Ok(write(&path, &self.urls.endpoint, &self.name, client)?)
    }

    /// Looks now and then whether certificates near their end, and has everybody use new ones.
    pub(crate) async fn keep(
        self,
        server: Arc<Server>,
        tls: watch::Sender<Arc<ServerConfig>>,
        every: Duration,
    ) {
        loop {
            until_next_check(every).await;
            if let Err(why) = self.renew(&server, &tls) {
                warn!("certificates were not renewed: {why}");
            }
        }
    }

    fn renew(&self, server: &Server, tls: &watch::Sender<Arc<ServerConfig>>) -> Result<(), Fatal> {
        let files = fs::read_dir(paths::pki(&self.data_dir))?;
        let files = files.flatten().map(|entry| entry.path());
        let mut old = files.filter(|path| path.extension().is_some_and(|end| end == "crt"));
        let is_fresh = |path: &PathBuf| {
            fs::read_to_string(path).is_ok_and(|certificate| knarr_pki::is_fresh(&certificate))
        };
        if old.all(|path| path.ends_with("ca.crt") || is_fresh(&path)) {
            return Ok(());
        }
        tls.send_replace(self.tls()?);
        server.renew_node_client(&self.authority, &self.node_client()?)?;
        self.write_kubeconfigs()?;
        kubeconfig::hand_out_again(&self.data_dir);
        info!("certificates were renewed");
        Ok(())
    }
}

fn serving_identity(
    flags: &ServerFlags,
    (advertise, beside): (IpAddr, &Beside),
    ranges: &Ranges,
) -> Identity {
    let mut dns: Vec<String> =
        ["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned).to_vec();
    dns.push("kubernetes.default.svc.cluster.local".to_owned());
    dns.push("localhost".to_owned());
    let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), advertise];
    addresses.extend(beside.addresses.iter().chain(&flags.virtual_ip));
    addresses.extend(ranges.services.iter().filter_map(|range| range.nth(1)));
    for san in &flags.tls_san {
        match san.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => dns.push(san.clone()),
        }
    }
    Identity { name: "kube-apiserver".to_owned(), dns, addresses, ..Identity::default() }
}

/// Says when each certificate of this machine ends. Fails when one is near its end, not valid yet,
/// or damaged: what runs renews them before.
pub(crate) fn check(flags: &CertificateCheckFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let node = NodePaths::new(&place.root_dir);
    let pki = paths::pki(&place.data_dir);
    let mut dirs = vec![pki.join("peers"), pki, node.state.join("node")];
    dirs.extend(node.further().into_values().map(|paths| paths.state.join("node")));
    let entries = dirs.iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "crt"))
        .collect();
    files.sort();
    if files.is_empty() {
        let dir = place.data_dir.display();
        return Err(Fatal(format!("there are no certificates that this user may read in {dir}")));
    }
    let now = process::now().as_second();
    let (mut rows, mut lines, mut problems) = (Vec::new(), Vec::new(), BTreeMap::new());
    for file in files {
        let name = file.display().to_string();
        let bytes =
            fs::read(&file).map_err(|error| Fatal(format!("cannot read {name}: {error}")))?;
        let validity = Validity::of(&String::from_utf8_lossy(&bytes));
        let (start, end) = validity.map_or((0, 0), |own| (own.not_before, own.not_after));
        let date = |second| Timestamp::from_second(second).unwrap_or_default().to_string();
        let (days, from, to) = ((end - now).div_euclid(DAY), date(start), date(end));
        let note = if start > now { format!("  (not valid before {from})") } else { String::new() };
        lines.push(format!("{to}  {days:>5} days  {name}{note}"));
        rows.push(json!({"file": name, "notBefore": from, "notAfter": to, "daysLeft": days}));
        if let Some(problem) = problem(&file, validity, now) {
            problems.entry(problem).or_insert_with(Vec::new).push(name);
        }
    }
    flags.output.print(&json!({"certificates": rows}), &lines.join("\n"))?;
    let describe = |((what, remedy), names): ((String, &str), Vec<String>)| {
        format!("{what} {}: {remedy}", names.join(", "))
    };
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Fatal(problems.into_iter().map(describe).collect::<Vec<_>>().join("; "))),
    }
}

/// What is wrong with a certificate, as words before its path, and the remedy.
fn problem(file: &Path, validity: Option<Validity>, now: i64) -> Option<(String, &'static str)> {
    let what = match validity {
        None => "no certificate can be read in".to_owned(),
        Some(own) if own.not_before > now => "the clock is before the start of".to_owned(),
        Some(own) if own.not_after - now < SOON * DAY => {
            format!("less than {SOON} days are left of")
        }
        Some(_) => return None,
    };
    match file.ends_with("ca.crt") {
        true => Some((what, "a CA is not renewed automatically; check the clock and the file")),
        false => Some((what, "a start of knarr renews them")),
    }
}
