//! Reads the nftables ruleset back from the kernel.

use std::time::Duration;

use knarr_host_network_core::drift::TableSummary;
use knarr_kube_proxy_core::sets::{Set, Shape, TableKind};
use rustix::io::Errno;

use crate::nf_attributes::*;
use crate::nfnetlink::{F_ACK, F_DUMP, Messages, NetfilterError, Socket, attributes};
use crate::nft::{INET, SUBSYSTEM, TABLE_OWNED};

const GET_TABLE: u16 = 1;
const GET_CHAIN: u16 = 4;
const GET_RULE: u16 = 7;
const GET_ELEMENTS: u16 = 13;
const GET_GENERATION: u16 = 16;
/// `NF_DROP`.
pub(crate) const DROP: u32 = 0;

pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

/// A string attribute; empty if it is missing.
pub(crate) fn text(bytes: &[u8], kind: u16) -> &str {
    let value = attribute(bytes, kind).unwrap_or_default();
    std::str::from_utf8(value).unwrap_or_default().trim_end_matches('\0')
}

pub(crate) fn number(bytes: &[u8], kind: u16) -> Option<u32> {
    attribute(bytes, kind)?.first_chunk().map(|number| u32::from_be_bytes(*number))
}

/// A chain of any table.
#[derive(Debug)]
pub(crate) struct ChainHeader {
    pub(crate) table: String,
    pub(crate) name: String,
    /// The hook of a base chain.
    pub(crate) hook: Option<u32>,
    /// Whether it is a base chain of the type `filter`.
    pub(crate) filters: bool,
    /// Whether its policy is `drop`.
    pub(crate) drops: bool,
}

/// Gets objects by names, which are attributes 1, 2, … of the request. A missing object gives an
/// empty result.
fn get(
    socket: &mut Socket,
    (kind, flags, family): (u16, u16, u8),
    names: &[&str],
    each: impl FnMut(&[u8]),
) -> Result<(), NetfilterError> {
    let mut request = Messages::default();
    request.begin(SUBSYSTEM << 8 | kind, flags, family, 0);
    (1..).zip(names).for_each(|(kind, name)| request.text(kind, name));
    request.end();

    match socket.exchange(&request, each) {
        Err(NetfilterError::Refused(_, Errno::NOENT)) => Ok(()),
        result => result,
    }
}

/// The counter that every transaction in the namespace increments.
pub(crate) fn generation(socket: &mut Socket) -> Result<u32, NetfilterError> {
    let mut found = None;
    get(socket, (GET_GENERATION, F_ACK, 0), &[], |bytes| found = number(bytes, NFTA_GEN_ID))?;
    found.ok_or(NetfilterError::Unanswered)
}

/// The chains of a family's tables.
pub(crate) fn chains(socket: &mut Socket, family: u8) -> Result<Vec<ChainHeader>, NetfilterError> {
    let mut found = Vec::new();
    get(socket, (GET_CHAIN, F_DUMP, family), &[], |bytes| {
        found.push(ChainHeader {
            table: text(bytes, NFTA_CHAIN_TABLE).to_owned(),
            name: text(bytes, NFTA_CHAIN_NAME).to_owned(),
            hook: attribute(bytes, NFTA_CHAIN_HOOK)
                .and_then(|hook| number(hook, NFTA_HOOK_HOOKNUM)),
            filters: text(bytes, NFTA_CHAIN_TYPE) == "filter",
            drops: number(bytes, NFTA_CHAIN_POLICY) == Some(DROP),
        });
    })?;
    Ok(found)
}

/// The rules of a table (`[table]`) or of one chain (`[table, chain]`), in order.
pub(crate) fn rules(
    socket: &mut Socket,
    family: u8,
    names: &[&str],
    each: impl FnMut(&[u8]),
) -> Result<(), NetfilterError> {
    get(socket, (GET_RULE, F_DUMP, family), names, each)
}

/// The keys of a set with timeouts, each with the time until it expires.
pub(crate) fn expiring_keys(
    socket: &mut Socket,
    table: &str,
    set: Set,
) -> Result<Vec<(Vec<u8>, Duration)>, NetfilterError> {
    let mut keys = Vec::new();
    get(socket, (GET_ELEMENTS, F_DUMP, INET), &[table, &set.to_string()], |list| {
        let elements = attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
        keys.extend(attributes(elements).filter_map(|(_, element)| parse_expiring_key(element)));
    })?;
    Ok(keys)
}

fn parse_expiring_key(element: &[u8]) -> Option<(Vec<u8>, Duration)> {
    let expires_in_ms = *attribute(element, NFTA_SET_ELEM_EXPIRATION)?.first_chunk()?;
    let key = attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
    Some((key.to_vec(), Duration::from_millis(u64::from_be_bytes(expires_in_ms))))
}

/// The summary of one of knarr's tables; `None` if it does not exist.
pub(crate) fn summary(
    socket: &mut Socket,
    table: &str,
    kind: TableKind,
) -> Result<Option<TableSummary>, NetfilterError> {
    let mut flags = None;
    get(socket, (GET_TABLE, F_ACK, INET), &[table], |bytes| {
        flags = number(bytes, NFTA_TABLE_FLAGS)
    })?;
    let Some(flags) = flags else { return Ok(None) };

    let mut summary = TableSummary::default();
    if flags != 0 && flags != TABLE_OWNED {
        // The table is dormant, or owned by another process: its contents do not count.
        return Ok(Some(summary));
    }

    for chain in chains(socket, INET)?.iter().filter(|chain| chain.table == table) {
        // A policy other than `accept` is a rule that knarr did not write.
        summary.add_rules(&chain.name, chain.drops.into());
    }
    rules(socket, INET, &[table], |rule| summary.add_rules(text(rule, NFTA_RULE_CHAIN), 1))?;

    for set in kind.sets().filter(|set| set.schema().shape != Shape::Dynamic) {
        get(socket, (GET_ELEMENTS, F_DUMP, INET), &[table, &set.to_string()], |list| {
            let elements =
                attributes(attribute(list, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default());
            let keys = elements.filter_map(|(_, element)| {
                attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)
            });
            keys.for_each(|key| summary.add_key(set, key));
        })?;
    }
    Ok(Some(summary))
}
