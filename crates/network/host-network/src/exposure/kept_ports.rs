//! Stores the ports that an upgrade keeps open, one a line. Without any, there is no file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use knarr_api_core::Resource;
use knarr_host_network_core::exposure::{Firewall, Port, PortInUse, pod_ports, service_ports};
use knarr_informer::{Informers, Scope};
use knarr_kube_proxy_core::Services;
use knarr_net::HostNetwork;
use knarr_os::files::{Durability, replace_file};
use knarr_reconcile_core::Change;
use tokio::sync::mpsc;
use tracing::warn;

const PODS: Resource = Resource::new("v1", "pods");
/// By default, kept ports are compared with those in use every ten minutes.
const RESYNCS_PER_CHECK: u32 = 20;
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The file's content until the node has listed its ports.
const IN_USE: &str = "in-use\n";

/// Makes the node's next start keep those published ports open that are in use then.
///
/// # Errors
/// If the file cannot be written.
pub fn keep_ports_in_use(file: &Path) -> io::Result<()> {
    replace_file(file, IN_USE.as_bytes(), Durability::Durable)
}

pub(super) struct KeptPorts {
    file: PathBuf,
    /// `None` for [`IN_USE`].
    ports: Option<BTreeSet<Port>>,
    /// Whether the file has `ports`.
    is_stored: bool,
    /// Those that nothing used at the last check, and its time.
    unused: (BTreeSet<Port>, Instant),
}

impl KeptPorts {
    pub(super) fn load(file: &Path) -> io::Result<Self> {
        let text = match std::fs::read_to_string(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            result => result?,
        };

        let parse = |word| {
            Port::parse(word)
                .ok_or_else(|| io::Error::other(format!("{word:?} is not a port such as 80/tcp")))
        };
        let ports = (text != IN_USE).then(|| text.split_whitespace().map(parse).collect());
        Ok(Self {
            file: file.into(),
            ports: ports.transpose()?,
            is_stored: true,
            unused: (BTreeSet::new(), Instant::now()),
        })
    }

    /// The ports to keep open. One that a rule has named is forgotten, so that it is closed when
    /// that rule is deleted.
    pub(super) async fn update(
        &mut self,
        firewall: &Firewall,
        informers: &Informers,
        node: &str,
    ) -> io::Result<BTreeSet<Port>> {
        let mut ports: BTreeSet<Port> = match &self.ports {
            Some(ports) => ports.iter().copied().filter(|port| !firewall.names(*port)).collect(),
            None if firewall.is_open() => BTreeSet::new(),
            None => firewall.ports_to_keep(&ports_in_use(informers, node).await?),
        };
        self.forget_unused(&mut ports, informers, node).await?;

        // A full disk must not keep the firewall's changes from the published ports.
        if self.ports.as_ref() != Some(&ports) || !self.is_stored {
            let stored = self.store(&ports).inspect_err(|error| {
                warn!(file = %self.file.display(), %error, "failed to store the kept ports");
            });
            self.is_stored = stored.is_ok();
            self.ports = Some(ports.clone());
        }
        Ok(ports)
    }

    /// A later Service must not inherit a port. One check is not enough, because a Pod or a Service
    /// may just be replaced.
    async fn forget_unused(
        &mut self,
        ports: &mut BTreeSet<Port>,
        informers: &Informers,
        node: &str,
    ) -> io::Result<()> {
        let period = RESYNCS_PER_CHECK * HostNetwork::current().resync_period();
        if ports.is_empty() || self.unused.1.elapsed() < period {
            return Ok(());
        }

        // The firewall's changes must not wait for an API server.
        self.unused.1 = Instant::now();
        let listed = tokio::time::timeout(LIST_TIMEOUT, ports_in_use(informers, node)).await;
        let Ok(in_use) = listed else { return Ok(()) };

        let unused = &*ports - &in_use?.iter().map(|it| it.port).collect();
        *ports = &*ports - &(&unused & &self.unused.0);
        self.unused.0 = unused;
        Ok(())
    }

    fn store(&self, ports: &BTreeSet<Port>) -> io::Result<()> {
        if !ports.is_empty() {
            let text = String::from_iter(ports.iter().map(|port| format!("{port}\n")));
            return replace_file(&self.file, text.as_bytes(), Durability::Durable);
        }
        match std::fs::remove_file(&self.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

async fn ports_in_use(informers: &Informers, node: &str) -> io::Result<Vec<PortInUse>> {
    let services = list(informers, Scope::all(Services::SERVICES), service_ports).await?;
    let pods = list(informers, Scope::with_field(PODS, "spec.nodeName", node), pod_ports).await?;
    Ok([services, pods].concat())
}

/// The published ports of a scope's objects, once an API server has listed them.
async fn list<E: Into<io::Error>>(
    informers: &Informers,
    scope: Scope,
    ports_of: fn(&[u8]) -> Result<Vec<PortInUse>, E>,
) -> io::Result<Vec<PortInUse>> {
    let (send, mut changes) = mpsc::channel(1);
    let collect = async move {
        let mut ports = Vec::new();
        while let Some((_, change)) = changes.recv().await {
            match change {
                Change::Put(object, _) => ports.extend(ports_of(&object).map_err(Into::into)?),
                // A list without a revision is from the disk.
                Change::Synced(1..) => return Ok(ports),
                _ => {}
            }
        }
        Err(io::Error::other("the watch has ended"))
    };
    tokio::join!(informers.subscribe(scope, send), collect).1
}
