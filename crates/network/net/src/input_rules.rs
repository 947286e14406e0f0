//! Reads the rules of the host's firewall for incoming connections, and watches them.
//!
//! Netlink tells which chains there are. The host's own programs list their rules, because only
//! they know each extension, and the text that an administrator recognises.

use std::collections::BTreeMap;
use std::io;

use knarr_host_network_core::exposure::iptables::{self, INPUT};
use knarr_host_network_core::exposure::{Firewall, Ruleset, nftables};
use knarr_host_network_core::host_firewall::FilterRule;
use knarr_kube_proxy_core::Family;
use knarr_kube_proxy_core::nft::Hook;

use crate::host_programs::{self, Variant, run};
use crate::monitor::{KernelChange, Monitor, Subscription};
use crate::nf_attributes::NFTA_TABLE_NAME;
use crate::nfnetlink::{Message, NetfilterError, Socket};
use crate::nft::INET;
use crate::table_watch::NEW_GENERATION;
use crate::veth::{NetError, during};
use crate::{filter_legacy, filter_nft, ruleset};

/// The families of nftables tables: the name, the number, and the IP families that they see.
const TABLE_FAMILIES: [(&str, u8, &[Family]); 3] =
    [("inet", INET, &Family::ALL), ("ip", 2, &[Family::V4]), ("ip6", 10, &[Family::V6])];

/// The host's rules for incoming connections.
#[derive(Clone, Debug, Default)]
pub struct InputRules {
    /// The rules of each table as they were last read, by its family and name.
    tables: BTreeMap<String, Vec<Ruleset>>,
    /// Why tables could not be read the last time.
    pub failures: Vec<String>,
}

/// A base chain on the input hook that has rules, or drops by default.
struct InputChain {
    name: String,
    blocks_by_default: bool,
}

impl InputRules {
    /// Reads them in the calling thread's network namespace. Blocks.
    ///
    /// An unreadable chain that blocks by default blocks everything. Another keeps the rules that
    /// it has in `self`, so that a failure opens no port.
    ///
    /// # Errors
    /// If netlink fails.
    pub fn read(&self) -> Result<Self, NetError> {
        let mut rules = Self::default();
        let mut add = |table: String, listed: io::Result<_>, families: &[Family], closes: bool| {
            let rulesets = listed.unwrap_or_else(|error| {
                rules.failures.push(format!("table {table}: {error}"));
                let closed = |it: &Family| {
                    Ruleset::unreadable(*it, &format!("table {table}"), &error.to_string())
                };
                match closes {
                    true => families.iter().map(closed).collect(),
                    false => self.tables.get(&table).cloned().unwrap_or_default(),
                }
            });
            rules.tables.insert(table, rulesets);
        };

        for (kind, number, families) in TABLE_FAMILIES {
            let tables = input_chains(number).map_err(during("list the host's nftables chains"))?;
            for (table, chains) in tables {
                let listed = list_table(kind, families, &table, &chains);
                let closes = chains.iter().any(|chain| chain.blocks_by_default);
                add(format!("{kind} {table}"), listed, families, closes);
            }
        }

        for family in Family::ALL.into_iter().filter(|it| filter_legacy::exists(*it)) {
            let listed =
                list_iptables(family, Variant::Legacy, filter_nft::TABLE).map(|it| vec![it]);
            let closes = listed.is_err() && filter_legacy::input_drops(family).unwrap_or(true);
            let program = host_programs::iptables_name(family);
            add(format!("filter of {program}-legacy"), listed, &[family], closes);
        }
        Ok(rules)
    }

    /// Their verdicts.
    pub fn firewall(&self) -> Firewall {
        Firewall::new(self.tables.values().flatten())
    }
}

/// The input chains of other programs, by table.
fn input_chains(family: u8) -> Result<BTreeMap<String, Vec<InputChain>>, NetfilterError> {
    let socket = &mut Socket::open()?;
    let mut chains = ruleset::chains(socket, family)?;
    chains.retain(|it| it.filters && it.hook == Some(Hook::Input.row().0) && !is_own(&it.table));

    let mut tables = BTreeMap::<String, Vec<InputChain>>::new();
    for chain in chains {
        let mut rules = Vec::new();
        ruleset::rules(socket, family, &[&chain.table, &chain.name], |rule| {
            rules.push(filter_nft::classify_rule(rule, ""));
        })?;

        if chain.drops || !rules.is_empty() {
            let blocks_by_default = chain.drops || rules.contains(&FilterRule::CatchAll);
            let input = InputChain { name: chain.name, blocks_by_default };
            tables.entry(chain.table).or_default().push(input);
        }
    }
    Ok(tables)
}

fn is_own(table: &str) -> bool {
    table.starts_with("knarr-")
}

/// A table that looks like one of `iptables` may have been written with `nft`. Then `iptables`
/// refuses it.
fn list_table(
    kind: &str,
    families: &[Family],
    table: &str,
    chains: &[InputChain],
) -> io::Result<Vec<Ruleset>> {
    if let ([family], [chain]) = (families, chains)
        && chain.name == INPUT
        && let Ok(ruleset) = list_iptables(*family, Variant::Nft, table)
    {
        return Ok(vec![ruleset]);
    }

    let json = run("nft", &["--json", "list", "table", kind, table])?;
    let text = run("nft", &["--handle", "--stateless", "--terse", "list", "table", kind, table])?;
    Ok(nftables::parse(&json, &text)?)
}

fn list_iptables(family: Family, variant: Variant, table: &str) -> io::Result<Ruleset> {
    let listing = host_programs::iptables(family, variant, &["-t", table, "-S"])?;
    if !listing.starts_with("-P ") {
        return Err(io::Error::other(format!("iptables cannot list the table {table}")));
    }

    let sets = |name: &str| run("ipset", &["save", name]).ok();
    Ok(iptables::parse(&listing, family, variant.name(), table, &sets))
}

/// Tells when to read the [`InputRules`] again.
#[derive(Debug)]
pub struct InputRulesWatch {
    monitor: Monitor,
    legacy: [Option<Vec<u8>>; 2],
}

fn foreign_change(message: &Message<'_>) -> Option<KernelChange> {
    let table = ruleset::text(message.body.get(4..)?, NFTA_TABLE_NAME);
    (message.kind != NEW_GENERATION && !is_own(table)).then_some(KernelChange::Firewall)
}

impl InputRulesWatch {
    /// Subscribes in the calling thread's network namespace.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn open() -> Result<Self, NetError> {
        let subscription = Subscription::nftables().map_err(during("watch the host firewall"))?;
        let monitor = Monitor::new(subscription, foreign_change);
        Ok(Self { monitor, legacy: filter_legacy::fingerprints() })
    }

    /// Waits until they may have changed, or for the periodic resync. IP sets send no
    /// notifications.
    pub async fn changed(&mut self) {
        loop {
            let next = self.monitor.next(|_| true);
            let is_notified = tokio::time::timeout(filter_legacy::POLL, next).await.is_ok();
            let before = std::mem::replace(&mut self.legacy, filter_legacy::fingerprints());

            if is_notified || before != self.legacy {
                // Bounds the work beside a program that changes its rules all the time.
                return self.monitor.count_repair();
            }
        }
    }
}
