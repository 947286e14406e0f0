//! Accept rules in the table `filter` of `iptables-nft`, written by netlink in the form that
//! `iptables` itself uses, so that it can list, save and restore them.

use knarr_kube_proxy_core::Family;
use knarr_kube_proxy_core::host_firewall::{Accept, FilterChain, FilterEdit, FilterRule, Presence};
use rustix::io::Errno;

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

/// `NFPROTO_IPV4` or `NFPROTO_IPV6`.
pub(crate) fn protocol(family: Family) -> u8 {
    if family == Family::V4 { 2 } else { 10 }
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
            handles.push(attribute(rule, 3).unwrap_or_default().to_vec());
            rules.push(classify(attribute(rule, 4).unwrap_or_default(), links));
        })?;
        let edits = chain.edits(&rules, drops, presence);
        if edits.is_empty() {
            return Ok(false);
        }
        let mut batch = Messages::default();
        batch.begin(BATCH_BEGIN, 0, 0, SUBSYSTEM);
        batch.number(1, generation);
        batch.end();
        for edit in edits {
            put_edit(&mut batch, (family, chain), edit, &handles, links);
        }
        batch.end_batch(SUBSYSTEM);
        match socket.exchange(&batch, |_| {}) {
            Err(NetfilterError::Refused(_, Errno::RESTART)) => {}
            done => return done.map(|()| true),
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
        FilterEdit::Insert(at, _) if at < handles.len() => (NEW_RULE, F_CREATE),
        FilterEdit::Insert(..) => (NEW_RULE, F_CREATE | F_APPEND),
    };
    out.begin(SUBSYSTEM << 8 | kind, flags, family, 0);
    out.text(1, TABLE);
    out.text(2, chain.name());
    match edit {
        FilterEdit::Delete(at) => out.put(3, &handles[at]),
        FilterEdit::Insert(at, accept) => {
            if let Some(before) = handles.get(at) {
                out.put(6, before);
            }
            out.nest(4, |out| put_accept(out, accept, links));
        }
    }
    out.end();
}

fn meta_key(accept: Accept) -> u32 {
    if accept == Accept::FromPods { META_IIFNAME } else { META_OIFNAME }
}

fn put_accept(out: &mut Messages, accept: Accept, links: &str) {
    expression(out, "meta", |out| {
        out.number(2, meta_key(accept));
        out.number(1, REGISTER);
    });
    expression(out, "cmp", |out| {
        out.number(1, REGISTER);
        out.number(2, 0);
        // Without a terminating NUL, the interface name matches as a prefix.
        out.nest(3, |out| out.put(1, links.as_bytes()));
    });
    expression(out, "counter", |_| {});
    expression(out, "immediate", |out| {
        out.number(1, 0);
        out.nest(2, |out| out.nest(2, |out| out.number(1, ACCEPT)));
    });
}

/// The attributes of the verdict in an `immediate` expression.
fn verdict(immediate: &[u8]) -> &[u8] {
    attribute(immediate, 2).and_then(|data| attribute(data, 2)).unwrap_or_default()
}

fn classify(expressions: &[u8], links: &str) -> FilterRule {
    let all = attributes(expressions)
        .map(|(_, one)| (text(one, 1), attribute(one, 2).unwrap_or_default()))
        .filter(|(name, data)| {
            *name != "counter" && (*name, text(data, 1)) != ("match", "comment")
        });
    match all.collect::<Vec<_>>()[..] {
        [("immediate", data)] if number(verdict(data), 1) == Some(DROP) => FilterRule::CatchAll,
        [("immediate", data)] => FilterRule::unconditional(text(verdict(data), 2)),
        [("target", data)] => FilterRule::unconditional(text(data, 1)),
        [("reject", _)] => FilterRule::CatchAll,
        [("meta", meta), ("cmp", compare), ("immediate", data)]
            if number(compare, 2) == Some(0)
                && attribute(compare, 3).and_then(|v| attribute(v, 1))
                    == Some(links.as_bytes())
                && number(verdict(data), 1) == Some(ACCEPT) =>
        {
            let mut both = [Accept::FromPods, Accept::ToPods].into_iter();
            let own = both.find(|accept| number(meta, 2) == Some(meta_key(*accept)));
            own.map_or(FilterRule::Other, FilterRule::Own)
        }
        _ => FilterRule::Other,
    }
}
