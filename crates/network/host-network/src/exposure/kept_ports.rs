//! Stores the ports that an upgrade keeps open, one a line. Without any, there is no file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use knarr_api_core::Resource;
use knarr_host_network_core::exposure::{Firewall, Port, PortInUse, pod_ports, service_ports};
use knarr_informer::{Informers, Scope};
use knarr_kube_proxy_core::Services;
use knarr_os::files::{Durability, replace_file};
use knarr_reconcile_core::Change;
use tokio::sync::mpsc;

const PODS: Resource = Resource::new("v1", "pods");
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
        Ok(Self { file: file.into(), ports: ports.transpose()? })
    }

    /// The ports to keep open. One that a rule has named is forgotten, so that it is closed when
    /// that rule is deleted.
    pub(super) async fn update(
        &mut self,
        firewall: &Firewall,
        informers: &Informers,
        node: &str,
    ) -> io::Result<BTreeSet<Port>> {
        let ports: BTreeSet<Port> = match &self.ports {
            Some(ports) => ports.iter().copied().filter(|port| !firewall.names(*port)).collect(),
            None if firewall.is_open() => BTreeSet::new(),
            None => {
                let pods = Scope::with_field(PODS, "spec.nodeName", node);
                let services =
                    list(informers, Scope::all(Services::SERVICES), service_ports).await?;
                firewall
                    .ports_to_keep(&[services, list(informers, pods, pod_ports).await?].concat())
            }
        };

        if self.ports.as_ref() != Some(&ports) {
            self.store(&ports).map_err(|error| {
                io::Error::other(format!("failed to write {}: {error}", self.file.display()))
            })?;
            self.ports = Some(ports.clone());
        }
        Ok(ports)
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
