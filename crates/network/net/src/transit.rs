//! Enables forwarding on the node's uplinks, without making the machine a router.
//!
//! A machine whose administrator has turned forwarding on for a whole IP family is one already, and
//! that family is left alone.

use std::collections::BTreeSet;
use std::fs;

use knarr_host_network_core::links::Sysctl;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kube_proxy_core::{Cidr, Delta, Family, UPLINK_CHAIN, transit_rules};

use crate::links::sysctl_path;
use crate::nfnetlink::{NetfilterError, Socket};
use crate::nft::{INET, Table};
use crate::ruleset;
use crate::table_watch::TableWatch;
use crate::veth::{NetError, during};

/// The table of [`transit_rules`].
#[derive(Debug)]
pub struct TransitGuard {
    table: Table,
    cluster_cidrs: Vec<Cidr>,
    /// A link stays, because its forwarding does.
    uplinks: BTreeSet<String>,
    /// What the kernel has; `None` if that is unknown.
    loaded: Option<Delta>,
}

impl TransitGuard {
    /// Takes over the table of an earlier run, and watches it.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn open(instance: &str, cluster_cidrs: &[Cidr]) -> Result<(Self, TableWatch), NetError> {
        let open = || {
            let mut table = Table::open(instance, TableKind::Transit)?;
            let watch = table.watch()?;
            let uplinks = guarded_links(|name| name == table.name())?;
            Ok((Self { table, cluster_cidrs: cluster_cidrs.into(), uplinks, loaded: None }, watch))
        };
        open().map_err(during::<NetfilterError>("read the rules against transit"))
    }

    /// Guards these links too, and follows the machine's forwarding settings.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn sync(&mut self, uplinks: &[String]) -> Result<(), NetError> {
        self.uplinks.extend(uplinks.iter().cloned());
        let families = Vec::from_iter(Family::ALL.into_iter().filter(|it| !is_router(*it)));
        let wanted = transit_rules(&self.uplinks, &families, &self.cluster_cidrs);
        if self.loaded.as_ref() == Some(&wanted) {
            return Ok(());
        }

        self.loaded = None;
        self.table.replace(&wanted).map_err(during("load the rules against transit"))?;
        self.loaded = Some(wanted);
        Ok(())
    }

    /// Makes the next [`Self::sync`] write the table.
    pub fn invalidate(&mut self) {
        self.loaded = None;
    }

    /// Turns forwarding off on the links that only this instance needs it on. Call it before the
    /// table is removed.
    ///
    /// # Errors
    /// [`NetError`].
    pub fn stop_forwarding(instance: &str) -> Result<(), NetError> {
        let own_links = || {
            let table = Table::open(instance, TableKind::Transit)?;
            let own = guarded_links(|name| name == table.name())?;
            Ok(&own - &guarded_links(|name| name != table.name())?)
        };

        for link in
            own_links().map_err(during::<NetfilterError>("read the rules against transit"))?
        {
            for (family, sysctl) in
                [(Family::V4, Sysctl::ForwardV4), (Family::V6, Sysctl::ForwardV6)]
            {
                let path = sysctl_path(&link, sysctl);
                // The link may be gone, and an older kernel has no such setting for IPv6.
                if !is_router(family) && fs::exists(&path).unwrap_or(true) {
                    fs::write(&path, "0").map_err(during(format!("write {path}")))?;
                }
            }
        }
        Ok(())
    }
}

/// Whether the machine is known to forward a family on all links.
fn is_router(family: Family) -> bool {
    let protocol = if family == Family::V4 { "ipv4" } else { "ipv6" };
    let value = fs::read_to_string(format!("/proc/sys/net/{protocol}/conf/all/forwarding"));
    value.is_ok_and(|value| value.trim() != "0")
}

/// The uplinks in the selected tables of any instance.
fn guarded_links(is_selected: impl Fn(&str) -> bool) -> Result<BTreeSet<String>, NetfilterError> {
    let mut chains = ruleset::chains(&mut Socket::open()?, INET)?;
    chains.retain(|it| it.table.starts_with("knarr-") && it.table.ends_with("-transit"));

    let selected = chains.iter().filter(|chain| is_selected(&chain.table));
    Ok(selected.filter_map(|it| Some(it.name.strip_prefix(UPLINK_CHAIN)?.to_owned())).collect())
}
