//! Follows the host's firewall, and adds the ports that an upgrade keeps open.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use knarr_host_network_core::exposure::Report;
use knarr_informer::Informers;
use knarr_net::{HostNetwork, InputRules, InputRulesWatch, Network};
use tokio::sync::watch;
use tracing::warn;

use super::RETRY;
use super::kept_ports::KeptPorts;

/// The delay after a table was unreadable, which may last.
const REREAD: Duration = Duration::from_secs(5);

/// The reasons and messages of Events.
type Warnings = BTreeSet<(&'static str, String)>;

pub(super) struct Reader {
    network: Network,
    kept: KeptPorts,
    informers: Informers,
    node: String,
    rules: InputRules,
}

impl Reader {
    pub(super) fn new(
        network: Network,
        kept: KeptPorts,
        informers: Informers,
        node: String,
    ) -> Self {
        Self { network, kept, informers, node, rules: InputRules::default() }
    }

    /// Sends a report, without the routed clients, whenever it changes.
    pub(super) async fn follow(
        mut self,
        mut watch: InputRulesWatch,
        send: watch::Sender<Option<Report>>,
    ) -> Infallible {
        let host = HostNetwork::current();
        let mut reported = Warnings::new();

        loop {
            let (report, warnings) = match self.read().await {
                Ok(read) => read,
                Err(error) => {
                    warn!(%error, "failed to read the host's firewall; will retry");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            };

            for (reason, message) in warnings.difference(&reported) {
                host.warn(reason, message.clone());
            }
            reported = warnings;
            send.send_if_modified(|current| current.replace(report) != *current);

            tokio::select! {
                () = watch.changed() => {}
                () = tokio::time::sleep(REREAD), if !self.rules.failures.is_empty() => {}
            }
        }
    }

    async fn read(
        &mut self,
    ) -> Result<(Report, Warnings), Box<dyn std::error::Error + Send + Sync>> {
        let before = self.rules.clone();
        let read = move || before.read().map(|rules| (rules.firewall(), rules));
        let (firewall, rules) = tokio::task::spawn_blocking(read).await??;
        self.rules = rules;
        let kept = self.kept.update(&firewall, &self.informers, &self.node).await?;

        let failures = self
            .rules
            .failures
            .iter()
            .map(|it| format!("published ports do not follow the firewall's {it}"));
        let guesses = firewall.guesses().map(|it| format!("published ports are closed by {it}"));
        let mut warnings =
            Warnings::from_iter(failures.chain(guesses).map(|it| ("HostFirewallUnreadable", it)));

        let kept_ports = Vec::from_iter(kept.iter().map(ToString::to_string));
        if !kept.is_empty() {
            let message = format!(
                "these published ports were in use before the upgrade, and stay open until a rule \
                 of the host's firewall allows or denies them: {}",
                kept_ports.join(", ")
            );
            warnings.insert(("PortsKeptOpen", message));
        }

        let mut report =
            Report { firewall: firewall.with_open_ports(&kept), kept_ports, ..Report::default() };
        if !report.firewall.is_open() {
            report.uplink =
                self.network.uplink_names(&[]).await?.into_iter().next().unwrap_or_default();
        }
        Ok((report, warnings))
    }
}
