//! Accept rules in the table `filter` of `iptables-nft`, written by netlink in the form that
//! `iptables` itself uses, so that it can list, save and restore them.

use knarr_host_network_core::host_firewall::{
    Accept, FilterChain, FilterEdit, FilterRule, Presence,
};
use knarr_kube_proxy_core::{Family, PUBLISHED_CONNECTION};
use rustix::io::Errno;

use crate::nf_attributes::*;
use crate::nfnetlink::{F_APPEND, F_CREATE, Messages, NetfilterError, Socket, attributes};
use crate::nft::{SUBSYSTEM, expression};
use crate::ruleset::{self, DROP, attribute, number, text};

pub(crate) const TABLE: &str = "filter";
const BATCH_BEGIN: u16 = 0x10;
const NEW_RULE: u16 = 6;
const DELETE_RULE: u16 = 8;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const REGISTER: u32 = 1;
const ACCEPT: u32 = 1;
/// The most attempts of an edit. Each failure means that another program's transaction succeeded.
const ATTEMPTS: usize = 100;

// From the Linux netfilter headers.
const NFT_CMP_EQ: u32 = 0;
const NFT_REG_VERDICT: u32 = 0;

/// `NFPROTO_IPV4` or `NFPROTO_IPV6`.
pub(crate) fn protocol(family: Family) -> u8 {
    if family == Family::V4 { 2 } else { 10 }
}

/// Classifies a rule of any table from its netlink message.
pub(crate) fn classify_rule(rule: &[u8], links: &str) -> FilterRule {
    classify(attribute(rule, NFTA_RULE_EXPRESSIONS).unwrap_or_default(), links)
}

/// Edits one chain, and returns whether it changed. Nothing is written if the ruleset has changed
/// since it was read.
pub(crate) fn edit(
    socket: &mut Socket,
    (family, chain): (Family, FilterChain),
    links: &str,
    presence: Presence,
) -> Result<bool, NetfilterError> {
    let family = protocol(family);
    for _ in 0..ATTEMPTS {
        let generation = ruleset::generation(socket)?;
        let chains = ruleset::chains(socket, family)?;
        let drops = chains.iter().any(|c| c.table == TABLE && c.name == chain.name() && c.drops);

        let mut handles = Vec::new();
        let mut rules = Vec::new();
        ruleset::rules(socket, family, &[TABLE, chain.name()], |rule| {
            handles.push(attribute(rule, NFTA_RULE_HANDLE).unwrap_or_default().to_vec());
            rules.push(classify_rule(rule, links));
        })?;

        let edits = chain.edits(&rules, drops, presence);
        if edits.is_empty() {
            return Ok(false);
        }

        let mut batch = Messages::default();
        batch.begin(BATCH_BEGIN, 0, 0, SUBSYSTEM);
        batch.number(NFNL_BATCH_GENID, generation);
        batch.end();
        for edit in edits {
            put_edit(&mut batch, (family, chain), edit, &handles, links);
        }
        batch.end_batch(SUBSYSTEM);

        match socket.exchange(&batch, |_| {}) {
            Err(NetfilterError::Refused(_, Errno::RESTART)) => {}
            result => return result.map(|()| true),
        }
    }
    Err(NetfilterError::Socket(Errno::BUSY))
}

fn put_edit(
    out: &mut Messages,
    (family, chain): (u8, FilterChain),
    edit: FilterEdit,
    handles: &[Vec<u8>],
    links: &str,
) {
    let (kind, flags) = match edit {
        FilterEdit::Delete(_) => (DELETE_RULE, 0),
        FilterEdit::Insert(position, _) if position < handles.len() => (NEW_RULE, F_CREATE),
        FilterEdit::Insert(..) => (NEW_RULE, F_CREATE | F_APPEND),
    };

    out.begin(SUBSYSTEM << 8 | kind, flags, family, 0);
    out.text(NFTA_RULE_TABLE, TABLE);
    out.text(NFTA_RULE_CHAIN, chain.name());
    match edit {
        FilterEdit::Delete(position) => out.put(NFTA_RULE_HANDLE, &handles[position]),
        FilterEdit::Insert(position, accept) => {
            if let Some(before) = handles.get(position) {
                out.put(NFTA_RULE_POSITION, before);
            }
            out.nest(NFTA_RULE_EXPRESSIONS, |out| put_accept(out, accept, links));
        }
    }
    out.end();
}

/// The rules that match an interface, each with its meta key.
const BY_LINK: [(Accept, u32); 2] =
    [(Accept::FromPods, META_IIFNAME), (Accept::ToPods, META_OIFNAME)];

/// The matches of [`Accept::Published`], each with its name, its revision and its padded data.
fn published_matches() -> [(&'static str, u32, Vec<u8>); 2] {
    const XT_CONNTRACK_STATE: u16 = 1;
    const XT_CONNTRACK_STATE_DNAT: u16 = 0x80;

    // `struct xt_conntrack_mtinfo3`, with only `match_flags` and `state_mask`.
    let mut conntrack = vec![0; 168];
    conntrack[146..148].copy_from_slice(&XT_CONNTRACK_STATE.to_ne_bytes());
    conntrack[150..152].copy_from_slice(&XT_CONNTRACK_STATE_DNAT.to_ne_bytes());

    // `struct xt_connmark_mtinfo1`: the mark, the mask, and no inversion.
    let bit = PUBLISHED_CONNECTION.to_ne_bytes();
    let connmark = [bit, bit, [0; 4], [0; 4]].concat();

    [("conntrack", 3, conntrack), ("connmark", 1, connmark)]
}

fn put_published_matches(out: &mut Messages) {
    for (name, revision, info) in published_matches() {
        expression(out, "match", |out| {
            out.text(NFTA_MATCH_NAME, name);
            out.number(NFTA_MATCH_REV, revision);
            out.put(NFTA_MATCH_INFO, &info);
        });
    }
}

fn are_published_matches(matches: [&[u8]; 2]) -> bool {
    matches.into_iter().zip(published_matches()).all(|(found, (name, _, info))| {
        text(found, NFTA_MATCH_NAME) == name && attribute(found, NFTA_MATCH_INFO) == Some(&info)
    })
}

fn put_links(out: &mut Messages, key: u32, links: &str) {
    expression(out, "meta", |out| {
        out.number(NFTA_META_KEY, key);
        out.number(NFTA_META_DREG, REGISTER);
    });
    expression(out, "cmp", |out| {
        out.number(NFTA_CMP_SREG, REGISTER);
        out.number(NFTA_CMP_OP, NFT_CMP_EQ);
        // Without a terminating NUL, the interface name matches as a prefix.
        out.nest(NFTA_CMP_DATA, |out| out.put(NFTA_DATA_VALUE, links.as_bytes()));
    });
}

fn put_accept(out: &mut Messages, accept: Accept, links: &str) {
    match BY_LINK.into_iter().find(|(other, _)| *other == accept) {
        Some((_, key)) => put_links(out, key, links),
        None => put_published_matches(out),
    }

    expression(out, "counter", |_| {});
    expression(out, "immediate", |out| {
        out.number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
        out.nest(NFTA_IMMEDIATE_DATA, |out| {
            out.nest(NFTA_DATA_VERDICT, |out| out.number(NFTA_VERDICT_CODE, ACCEPT))
        });
    });
}

/// The attributes of the verdict in an `immediate` expression.
fn verdict(immediate: &[u8]) -> &[u8] {
    attribute(immediate, NFTA_IMMEDIATE_DATA)
        .and_then(|data| attribute(data, NFTA_DATA_VERDICT))
        .unwrap_or_default()
}

fn classify(expressions: &[u8], links: &str) -> FilterRule {
    let mut significant = Vec::new();
    for (_, expression) in attributes(expressions) {
        let name = text(expression, NFTA_EXPR_NAME);
        let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
        let is_comment = name == "match" && text(data, NFTA_MATCH_NAME) == "comment";
        if name != "counter" && !is_comment {
            significant.push((name, data));
        }
    }

    match significant[..] {
        [("immediate", data)] if number(verdict(data), NFTA_VERDICT_CODE) == Some(DROP) => {
            FilterRule::CatchAll
        }
        [("immediate", data)] => FilterRule::unconditional(text(verdict(data), NFTA_VERDICT_CHAIN)),
        [("target", data)] => FilterRule::unconditional(text(data, NFTA_TARGET_NAME)),
        [("reject", _)] => FilterRule::CatchAll,
        [("meta", meta), ("cmp", compare), ("immediate", data)] => {
            let is_accept = number(verdict(data), NFTA_VERDICT_CODE) == Some(ACCEPT);
            if !is_accept || !is_equality_with(compare, links.as_bytes()) {
                return FilterRule::Other;
            }

            let own =
                BY_LINK.into_iter().find(|(_, key)| number(meta, NFTA_META_KEY) == Some(*key));
            own.map_or(FilterRule::Other, |(accept, _)| FilterRule::Own(accept))
        }
        [("match", first), ("match", second), ("immediate", data)]
            if are_published_matches([first, second])
                && number(verdict(data), NFTA_VERDICT_CODE) == Some(ACCEPT) =>
        {
            FilterRule::Own(Accept::Published)
        }
        _ => FilterRule::Other,
    }
}

/// Whether a `cmp` expression tests for equality with `value`.
fn is_equality_with(compare: &[u8], value: &[u8]) -> bool {
    let operand =
        attribute(compare, NFTA_CMP_DATA).and_then(|data| attribute(data, NFTA_DATA_VALUE));
    number(compare, NFTA_CMP_OP) == Some(NFT_CMP_EQ) && operand == Some(value)
}
