//! Allows Pod traffic through the host's `iptables` firewall (Docker, ufw), in both variants.
//! [`knarr_host_network_core::host_firewall`] decides which rules go where.

use std::collections::BTreeSet;
use std::convert::Infallible;

use knarr_host_network_core::host_firewall::{FilterChain, Presence};
use knarr_kube_proxy_core::Family;
use knarr_kube_proxy_core::nft::Hook;
use tracing::info;

use crate::host::HostNetwork;
use crate::monitor::{KernelChange, Monitor, Subscription};
use crate::nf_attributes::NFTA_TABLE_NAME;
use crate::nfnetlink::{Message, Socket};
use crate::nft::{INET, SUBSYSTEM};
use crate::veth::{NetError, during};
use crate::{filter_legacy, filter_nft, host_programs, ruleset};

const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;

// From the Linux netfilter headers.
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;

/// The host's firewall, as far as it concerns one instance's links.
#[derive(Clone, Debug)]
pub struct HostFirewall {
    /// The name prefix of the Pods' links.
    links: String,
}

/// The result of one pass over the firewall: the edits, and whatever still blocks Pod traffic.
#[derive(Default)]
struct Pass {
    edited: Vec<String>,
    failures: BTreeSet<String>,
}

fn firewall_change(message: &Message<'_>) -> Option<KernelChange> {
    let table = ruleset::text(message.body.get(4..)?, NFTA_TABLE_NAME);
    let is_foreign_chain = message.kind == NEW_CHAIN && !table.starts_with("knarr-");
    (table == filter_nft::TABLE || is_foreign_chain).then_some(KernelChange::Firewall)
}

impl HostFirewall {
    /// The firewall of the calling thread's network namespace; nothing is changed yet.
    pub fn new(instance: &str) -> Self {
        Self { links: format!("kn{instance}") }
    }

    /// Removes the instance's rules. Blocks.
    ///
    /// # Errors
    /// Some of them may be left.
    pub fn remove_rules(&self) -> Result<(), NetError> {
        let failures = Vec::from_iter(self.edit(Presence::Absent).failures);
        if failures.is_empty() {
            return Ok(());
        }
        Err(during("remove rules from the host firewall")(failures.join("; ")))
    }

    fn edit(&self, presence: Presence) -> Pass {
        let mut pass = Pass::default();
        let mut socket = Socket::open();

        for family in Family::ALL {
            for chain in FilterChain::ALL {
                let nft = match &mut socket {
                    Ok(socket) => filter_nft::edit(socket, (family, chain), &self.links, presence)
                        .map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                };
                let legacy = filter_legacy::edit((family, chain), &self.links, presence)
                    .map_err(|error| error.to_string());

                let program = host_programs::iptables_name(family);
                for (variant, result) in [("nft", nft), ("legacy", legacy)] {
                    let label = format!("chain {} of {program}-{variant}", chain.name());
                    match result {
                        Ok(is_edited) => pass.edited.extend(is_edited.then_some(label)),
                        Err(error) => drop(pass.failures.insert(format!("{label}: {error}"))),
                    }
                }
            }
        }
        pass
    }

    /// Native nftables chains that drop by default. An administrator wrote those by hand, and only
    /// they know where a rule belongs.
    fn foreign_drop_chains() -> Vec<String> {
        let hooks = [Hook::Input, Hook::Forward].map(|hook| Some(hook.row().0));
        let Ok(mut socket) = Socket::open() else { return Vec::new() };

        let mut names = Vec::new();
        for (family_name, family) in [("inet", INET), ("ip", NFPROTO_IPV4), ("ip6", NFPROTO_IPV6)] {
            let chains = ruleset::chains(&mut socket, family).unwrap_or_default();
            for chain in chains.iter().filter(|chain| chain.drops && hooks.contains(&chain.hook)) {
                let is_iptables = family != INET
                    && chain.table == filter_nft::TABLE
                    && FilterChain::ALL.iter().any(|built_in| built_in.name() == chain.name);
                if !is_iptables && !chain.table.starts_with("firewalld") {
                    names.push(format!("{family_name} {} {}", chain.table, chain.name));
                }
            }
        }
        names
    }

    /// Adds the missing rules. Returns whether it added any, and warnings for the Node.
    fn admit(&self) -> (bool, BTreeSet<String>) {
        let pass = self.edit(Presence::Present);
        let links = &self.links;
        for chain in &pass.edited {
            info!("added accept rules for Pod interfaces ({links}+) to {chain}");
        }
        let failures = pass.failures.iter().map(|failure| {
            format!("failed to let Pod interfaces ({links}+) through the host firewall: {failure}")
        });
        (!pass.edited.is_empty(), failures.chain(self.obstacles()).collect())
    }

    /// The parts of the firewall that knarr cannot open for Pods, each with its remedy.
    pub fn obstacles(&self) -> Vec<String> {
        let describe = |chain| {
            format!(
                "nftables chain {chain} has policy drop; Pods have no network unless it accepts \
                 packets from and to interfaces \"{}*\"",
                self.links
            )
        };
        Self::foreign_drop_chains().into_iter().map(describe).collect()
    }

    /// Keeps the rules in place, forever.
    ///
    /// # Errors
    /// Only at startup: notifications cannot be subscribed to.
    pub async fn reconcile(self) -> Result<Infallible, NetError> {
        let subscription = Subscription::nftables().map_err(during("watch the host firewall"))?;
        let mut monitor = Monitor::new(subscription, firewall_change);
        let host = HostNetwork::current();
        let mut reported = BTreeSet::new();

        loop {
            let legacy = filter_legacy::fingerprints();
            let firewall = self.clone();
            let pass = tokio::task::spawn_blocking(move || firewall.admit()).await;
            let (edited, warnings) = pass.map_err(during("edit the host firewall"))?;

            if edited {
                monitor.count_repair();
            }
            for warning in warnings.difference(&reported) {
                host.warn("HostFirewallBlocksPods", warning.clone());
            }
            reported = warnings;

            // After an edit `legacy` is stale, so one more pass follows.
            loop {
                let is_notified =
                    tokio::time::timeout(filter_legacy::POLL, monitor.next(|_| true)).await.is_ok();
                if is_notified || edited || filter_legacy::fingerprints() != legacy {
                    break;
                }
            }
        }
    }
}
