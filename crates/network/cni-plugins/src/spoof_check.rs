//! The `bridge` plugin's `macspoofchk`: drops frames whose source is not the container's MAC
//! address. Uses netlink, with the tables and names of the reference plugin (which runs `nft`), so
//! that each finds the other's rules.

use knarr_cni_plugins_core::{Call, Failure, Sense};
use knarr_net::nf_attributes::*;
use knarr_net::nfnetlink::{
    F_APPEND, F_CREATE, F_DUMP, Messages, NetfilterError, Socket, attributes,
};
use rustix::io::Errno;

use crate::iptables::{
    DELETE_CHAIN, DELETE_RULE, Expressions, GET_RULE, NEW_CHAIN, NEW_RULE, NEW_TABLE, SUBSYSTEM,
};
use crate::netns::during;
use crate::route::read_mac;

/// `NFPROTO_BRIDGE`
const BRIDGE: u8 = 7;
const TABLE: &str = "nat";
const ENTRY: &str = "PREROUTING";
const PRIORITY: i32 = -300;
/// `IFNAMSIZ`.
const NAME: usize = 16;

// From the Linux netfilter headers.
const NFT_META_IIFNAME: u32 = 6;
const NFT_PAYLOAD_LL_HEADER: u32 = 0;
const NF_BR_PRE_ROUTING: u32 = 0;

/// A container's chains, and the comment of its rules.
struct Names {
    chain: String,
    mac_chain: String,
    comment: Vec<u8>,
}

impl Names {
    fn of(call: &Call) -> Self {
        let id = format!("{}-{}", call.container, call.interface);
        let chain = format!("cni-br-iface-{id}");
        // `nft`'s comment format: type (0), length and text.
        let text = format!("macspoofchk-{id}\0");
        let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
        let comment = [&[0, length], &text.as_bytes()[..length.into()]].concat();
        Self { mac_chain: format!("{chain}-mac"), chain, comment }
    }
}

struct Batch(Messages);

impl Batch {
    fn new() -> Self {
        let mut out = Messages::default();
        out.begin_batch(SUBSYSTEM);
        Self(out)
    }

    fn put(&mut self, kind: u16, flags: u16, fill: impl FnOnce(&mut Messages)) {
        self.0.begin(SUBSYSTEM << 8 | kind, flags, BRIDGE, 0);
        self.0.text(NFTA_TABLE_NAME, TABLE);
        fill(&mut self.0);
        self.0.end();
    }

    fn rule(&mut self, chain: &str, names: &Names, fill: impl FnOnce(&mut Expressions)) {
        let mut expressions = Expressions::default();
        fill(&mut expressions);
        self.put(NEW_RULE, F_CREATE | F_APPEND, |out| {
            out.text(NFTA_RULE_CHAIN, chain);
            out.nest(NFTA_RULE_EXPRESSIONS, |out| expressions.write(out));
            out.put(NFTA_RULE_USERDATA, &names.comment);
        });
    }

    fn flush(&mut self, names: &Names) {
        for chain in [&names.chain, &names.mac_chain] {
            self.put(DELETE_RULE, 0, |out| out.text(NFTA_RULE_CHAIN, chain));
        }
    }

    fn commit(mut self) -> Result<(), Failure> {
        self.0.end_batch(SUBSYSTEM);
        let mut socket = Socket::open().map_err(during("open netfilter"))?;
        socket.exchange(&self.0, |_| {}).map_err(during("failed to change the spoof-check"))
    }
}

const JUMP: i32 = -3;
const RETURN: i32 = -5;
const DROP: i32 = 0;

/// Drops frames from a port whose source is not the container's MAC.
pub(crate) fn set_up(call: &Call, port: &str, mac: &str) -> Result<(), Failure> {
    let names = Names::of(call);
    let mac = read_mac(mac)?;

    let mut batch = Batch::new();
    batch.put(NEW_TABLE, F_CREATE, |_| {});
    batch.put(NEW_CHAIN, F_CREATE, |out| {
        out.text(NFTA_CHAIN_NAME, ENTRY);
        out.nest(NFTA_CHAIN_HOOK, |out| {
            out.number(NFTA_HOOK_HOOKNUM, NF_BR_PRE_ROUTING);
            out.number(NFTA_HOOK_PRIORITY, PRIORITY.cast_unsigned());
        });
        out.text(NFTA_CHAIN_TYPE, "filter");
    });
    for chain in [&names.chain, &names.mac_chain] {
        batch.put(NEW_CHAIN, F_CREATE, |out| out.text(NFTA_CHAIN_NAME, chain));
    }
    batch.flush(&names);

    let mut name = port.as_bytes().to_vec();
    name.resize(NAME, 0);
    batch.rule(ENTRY, &names, |rule| {
        rule.meta(NFT_META_IIFNAME);
        rule.compare(Sense::Is, &name);
        rule.verdict(JUMP, Some(&names.chain));
    });
    batch.rule(&names.chain, &names, |rule| rule.verdict(JUMP, Some(&names.mac_chain)));

    batch.rule(&names.mac_chain, &names, |rule| {
        // The source MAC follows the six bytes of the destination MAC.
        rule.payload(NFT_PAYLOAD_LL_HEADER, 6, mac.len());
        rule.compare(Sense::Is, &mac);
        rule.verdict(RETURN, None);
    });
    batch.rule(&names.mac_chain, &names, |rule| rule.verdict(DROP, None));
    batch.commit()
}

/// Removes a container's rules. Missing ones are ignored.
pub(crate) fn remove(call: &Call) -> Result<(), Failure> {
    let names = Names::of(call);
    let mut batch = Batch::new();
    let mut has_chain = false;
    for (chain, handle) in rules(&names).map_err(during("list the spoof-check's rules"))? {
        has_chain |= chain == names.chain;
        if chain == ENTRY {
            batch.put(DELETE_RULE, 0, |out| {
                out.text(NFTA_RULE_CHAIN, ENTRY);
                out.put(NFTA_RULE_HANDLE, &handle);
            });
        }
    }
    if !has_chain {
        return Ok(());
    }

    batch.flush(&names);
    for chain in [&names.chain, &names.mac_chain] {
        batch.put(DELETE_CHAIN, 0, |out| out.text(NFTA_CHAIN_NAME, chain));
    }
    batch.commit()
}

/// The chains and handles of a container's rules.
fn rules(names: &Names) -> Result<Vec<(String, Vec<u8>)>, NetfilterError> {
    let mut request = Messages::default();
    let mut rules = Vec::new();
    request.begin(SUBSYSTEM << 8 | GET_RULE, F_DUMP, BRIDGE, 0);
    request.text(NFTA_RULE_TABLE, TABLE);
    request.end();

    let each = |bytes: &[u8]| {
        let get = |kind| attributes(bytes).find(|(k, _)| *k == kind).map(|(_, value)| value);
        if get(NFTA_RULE_USERDATA) == Some(&names.comment)
            && let Some((chain, handle)) = get(NFTA_RULE_CHAIN).zip(get(NFTA_RULE_HANDLE))
        {
            let chain = String::from_utf8_lossy(chain).trim_end_matches('\0').to_owned();
            rules.push((chain, handle.to_vec()));
        }
    };

    match Socket::open()?.exchange(&request, each) {
        Err(NetfilterError::Refused(_, Errno::NOENT)) => Ok(Vec::new()),
        result => result.map(|()| rules),
    }
}
