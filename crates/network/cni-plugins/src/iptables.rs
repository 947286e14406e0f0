//! Edits `iptables` rules without the `iptables` binary: over netlink, in exactly the form that
//! `iptables-nft` reads and writes, so that each understands the other's rules.
//!
//! A change is one transaction, which fails if the ruleset has changed since it was read.
//! Concurrent plugins therefore neither lose nor duplicate a rule.

use std::net::IpAddr;

use knarr_api_core::ip::Family;
use knarr_cni_plugins_core::{Chain, Failure, IpNet, Match, Place, Rule, Sense, Table, Target};
use knarr_net::nf_attributes::*;
use knarr_net::nfnetlink::{
    F_ACK, F_APPEND, F_CREATE, F_DUMP, Messages, NetfilterError, Socket, attributes,
};
use knarr_net::rtnetlink::{octets, read_text};
use rustix::io::Errno;

use crate::netns::during;

pub(crate) const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
pub(crate) const NEW_TABLE: u16 = 0;
pub(crate) const NEW_CHAIN: u16 = 3;
pub(crate) const DELETE_CHAIN: u16 = 5;
pub(crate) const NEW_RULE: u16 = 6;
pub(crate) const GET_RULE: u16 = 7;
pub(crate) const DELETE_RULE: u16 = 8;
const GET_GENERATION: u16 = 16;
/// `ERESTART`: the ruleset changed since the transaction's generation.
const CHANGED: i32 = 85;
/// The retry limit. Each retry means that another program's transaction succeeded.
const ATTEMPTS: u32 = 1000;

/// The nftables registers: the first data register, and the verdict register.
const REGISTER: u32 = 1;
const VERDICT: u32 = 0;

// From the Linux netfilter headers.
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const NF_INET_PRE_ROUTING: u32 = 0;
const NF_INET_LOCAL_IN: u32 = 1;
const NF_INET_FORWARD: u32 = 2;
const NF_INET_LOCAL_OUT: u32 = 3;
const NF_INET_POST_ROUTING: u32 = 4;
const NFT_META_MARK: u32 = 3;
const NFT_META_IIFNAME: u32 = 6;
const NFT_META_OIFNAME: u32 = 7;
const NFT_META_L4PROTO: u32 = 16;
const NF_IP_PRI_NAT_DST: i32 = -100;
const NF_IP_PRI_NAT_SRC: i32 = 100;
const NF_DROP: i32 = 0;
const NF_ACCEPT: i32 = 1;
const NFT_JUMP: i32 = -3;
const NFT_RETURN: i32 = -5;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

/// A base chain: name, hook and priority.
type Base = (&'static str, u32, i32);

fn base(table: Table) -> (&'static str, &'static str, &'static [Base]) {
    match table {
        Table::Nat => (
            "nat",
            "nat",
            &[
                ("PREROUTING", NF_INET_PRE_ROUTING, NF_IP_PRI_NAT_DST),
                ("INPUT", NF_INET_LOCAL_IN, NF_IP_PRI_NAT_SRC),
                ("OUTPUT", NF_INET_LOCAL_OUT, NF_IP_PRI_NAT_DST),
                ("POSTROUTING", NF_INET_POST_ROUTING, NF_IP_PRI_NAT_SRC),
            ],
        ),
        Table::Filter => (
            "filter",
            "filter",
            &[
                ("INPUT", NF_INET_LOCAL_IN, 0),
                ("FORWARD", NF_INET_FORWARD, 0),
                ("OUTPUT", NF_INET_LOCAL_OUT, 0),
            ],
        ),
    }
}

fn number(family: Family) -> u8 {
    if family == Family::V4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 }
}

/// A rule read from the kernel.
struct KernelRule {
    chain: String,
    handle: [u8; 8],
    /// The names and attributes of its expressions, without counters.
    expressions: Vec<(String, Vec<u8>)>,
}

pub(crate) struct Iptables {
    socket: Socket,
}

impl Iptables {
    pub(crate) fn open() -> Result<Self, Failure> {
        Ok(Self { socket: Socket::open().map_err(during("open netfilter"))? })
    }

    /// Creates missing chains and rules.
    pub(crate) fn ensure(&mut self, chains: &[Chain]) -> Result<(), Failure> {
        for (family, table, chains) in groups(chains) {
            self.transact((family, table), |present, batch| {
                batch.create_chains(&chains);
                for chain in &chains {
                    let missing = chain.rules.iter().filter(|rule| !has_rule(present, chain, rule));
                    missing.for_each(|rule| batch.add(chain, rule));
                }
            })?;
        }
        Ok(())
    }

    /// Removes rules, wherever they are in their chains.
    pub(crate) fn remove(&mut self, chains: &[Chain]) -> Result<(), Failure> {
        for (family, table, chains) in groups(chains) {
            self.transact((family, table), |known, batch| {
                for known in known {
                    let of = chains.iter().filter(|chain| chain.name == known.chain);
                    let mut rules = of.flat_map(|chain| &chain.rules);
                    if rules.any(|rule| covers(&known.expressions, &expressions(family, rule))) {
                        batch.delete(&known.chain, Some(known.handle));
                    }
                }
            })?;
        }
        Ok(())
    }

    /// Fails with the first missing rule.
    pub(crate) fn check(&mut self, chains: &[Chain]) -> Result<(), Failure> {
        for (family, table, chains) in groups(chains) {
            let present = self.rules(family, table).map_err(during("list rules"))?;
            for chain in &chains {
                if let Some(rule) = chain.rules.iter().find(|rule| !has_rule(&present, chain, rule))
                {
                    let program = chain.program();
                    let name = &chain.name;
                    return Err(format!("{program}: {name} lacks the rule {rule:?}").into());
                }
            }
        }
        Ok(())
    }

    /// Removes chains of the `nat` table, and the rules that jump to them. Missing chains are
    /// ignored.
    pub(crate) fn remove_chains(&mut self, names: &[String]) -> Result<(), Failure> {
        for family in Family::ALL {
            self.transact((family, Table::Nat), |present, batch| {
                for name in names {
                    delete_chain(batch, present, name);
                }
            })?;
        }
        Ok(())
    }

    /// The IDs of the containers that have a chain: the text between `before` and `behind` in the
    /// comments of jump rules.
    pub(crate) fn commented(&mut self, before: &str, behind: &str) -> Result<Vec<String>, Failure> {
        let mut found = Vec::new();
        for family in Family::ALL {
            let known = self.rules(family, Table::Nat).map_err(during("list rules"))?;
            let comments = known.iter().filter_map(KernelRule::comment);
            let between = comments.filter_map(|comment| {
                Some(comment.strip_prefix(before)?.strip_suffix(behind)?.to_owned())
            });
            found.extend(between);
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Builds and commits a transaction from the current rules, retrying on concurrent changes.
    fn transact(
        &mut self,
        (family, table): (Family, Table),
        fill: impl Fn(&[KernelRule], &mut Batch),
    ) -> Result<(), Failure> {
        for _ in 0..ATTEMPTS {
            let generation = self.generation().map_err(during("read the ruleset generation"))?;
            let present = self.rules(family, table).map_err(during("list rules"))?;

            let mut batch = Batch { family, table, out: Messages::default(), count: 0 };
            batch.out.begin(BATCH_BEGIN, 0, 0, SUBSYSTEM);
            batch.out.put(NFNL_BATCH_GENID, &generation);
            batch.out.end();
            fill(&present, &mut batch);

            if batch.count == 0 {
                // A dump during concurrent changes may miss rules.
                let current = self.generation().map_err(during("read the ruleset generation"))?;
                if current == generation {
                    return Ok(());
                }
                continue;
            }

            batch.out.end_batch(SUBSYSTEM);
            match self.socket.exchange(&batch.out, |_| {}) {
                Err(NetfilterError::Refused(_, errno)) if errno.raw_os_error() == CHANGED => {}
                result => return result.map_err(during("update nftables rules")),
            }
        }
        Err("update nftables rules: too many concurrent changes".into())
    }

    fn generation(&mut self) -> Result<Vec<u8>, NetfilterError> {
        let mut ask = Messages::default();
        let mut found = Vec::new();
        ask.begin(SUBSYSTEM << 8 | GET_GENERATION, F_ACK, 0, 0);
        ask.end();
        self.socket.exchange(&ask, |bytes| {
            let first = attributes(bytes).find(|(kind, _)| *kind == NFTA_GEN_ID);
            found = first.map(|(_, value)| value.to_vec()).unwrap_or_default();
        })?;
        Ok(found)
    }

    fn rules(&mut self, family: Family, table: Table) -> Result<Vec<KernelRule>, NetfilterError> {
        let mut ask = Messages::default();
        let mut found = Vec::new();
        ask.begin(SUBSYSTEM << 8 | GET_RULE, F_DUMP, number(family), 0);
        ask.text(NFTA_RULE_TABLE, base(table).0);
        ask.end();
        match self.socket.exchange(&ask, |bytes| found.extend(read_rule(bytes))) {
            Err(NetfilterError::Refused(_, Errno::NOENT)) => Ok(Vec::new()),
            asked => asked.map(|()| found),
        }
    }
}

/// Deletes a chain and the rules that jump to it, unless none of the `present` rules refers to it.
fn delete_chain(batch: &mut Batch, present: &[KernelRule], name: &str) {
    let jumps_to_chain = |rule: &KernelRule| rule.jump().as_deref() == Some(name);
    if !present.iter().any(|rule| rule.chain == name || jumps_to_chain(rule)) {
        return;
    }

    for rule in present.iter().filter(|rule| jumps_to_chain(rule)) {
        batch.delete(&rule.chain, Some(rule.handle));
    }
    batch.delete(name, None);

    batch.begin(DELETE_CHAIN, 0);
    batch.out.text(NFTA_CHAIN_NAME, name);
    batch.out.end();
}

/// Whether one of the kernel's rules is this rule of a chain.
fn has_rule(present: &[KernelRule], chain: &Chain, rule: &Rule) -> bool {
    let wanted = expressions(chain.family, rule);
    present.iter().any(|it| it.chain == chain.name && covers(&it.expressions, &wanted))
}

/// Chains by family and table, in their order.
fn groups(chains: &[Chain]) -> Vec<(Family, Table, Vec<Chain>)> {
    let mut groups: Vec<(Family, Table, Vec<Chain>)> = Vec::new();
    for chain in chains {
        let same = |group: &&mut (Family, Table, Vec<Chain>)| {
            (group.0, group.1) == (chain.family, chain.table)
        };
        match groups.iter_mut().find(same) {
            Some((_, _, group)) => group.push(chain.clone()),
            None => groups.push((chain.family, chain.table, vec![chain.clone()])),
        }
    }
    groups
}

fn read_rule(bytes: &[u8]) -> Option<KernelRule> {
    let get = |kind| attributes(bytes).find(|(k, _)| *k == kind).map(|(_, value)| value);
    let expressions = attributes(get(NFTA_RULE_EXPRESSIONS)?).filter_map(|(_, one)| {
        let get = |kind| attributes(one).find(|(k, _)| *k == kind).map(|(_, value)| value);
        let name = read_text(get(NFTA_EXPR_NAME)?);
        (name != "counter").then(|| (name, get(NFTA_EXPR_DATA).unwrap_or_default().to_vec()))
    });
    let expressions = expressions.collect();
    Some(KernelRule {
        chain: read_text(get(NFTA_RULE_CHAIN)?),
        handle: get(NFTA_RULE_HANDLE)?.try_into().ok()?,
        expressions,
    })
}

fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(k, _)| *k == kind).map(|(_, value)| value)
}

impl KernelRule {
    /// The rule's jump target.
    fn jump(&self) -> Option<String> {
        let (_, verdict) = self.expressions.iter().find(|(name, _)| name == "immediate")?;
        Some(read_text(attribute(
            attribute(attribute(verdict, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?,
            NFTA_VERDICT_CHAIN,
        )?))
    }

    fn comment(&self) -> Option<String> {
        let is_comment =
            |data: &&Vec<u8>| attribute(data, NFTA_MATCH_NAME).is_some_and(|n| n == b"comment\0");
        let matches = self.expressions.iter().filter(|(name, _)| name == "match");
        let data = matches.map(|(_, data)| data).find(is_comment)?;
        Some(read_text(attribute(data, NFTA_MATCH_INFO)?))
    }
}

/// Whether an attribute of an expression or a verdict is nested.
fn nested(name: &str, kind: u16) -> bool {
    matches!(
        (name, kind),
        ("cmp", NFTA_CMP_DATA)
            | ("bitwise", NFTA_BITWISE_MASK | NFTA_BITWISE_XOR)
            | ("immediate", NFTA_IMMEDIATE_DATA)
            | ("verdict", NFTA_DATA_VERDICT)
    )
}

/// Whether the kernel's rule matches the wanted one. The kernel reports extra attributes for some
/// expressions.
fn covers(known: &[(String, Vec<u8>)], wanted: &[(String, Vec<u8>)]) -> bool {
    let mut pairs = known.iter().zip(wanted);
    known.len() == wanted.len()
        && pairs.all(|((a, known), (b, wanted))| a == b && covers_one(a, known, wanted))
}

fn covers_one(name: &str, known: &[u8], wanted: &[u8]) -> bool {
    attributes(wanted).all(|(kind, wanted)| {
        let Some(known) = attribute(known, kind) else { return false };
        let within = if name == "immediate" { "verdict" } else { "" };
        match nested(name, kind) {
            true => covers_one(within, known, wanted),
            false => known == wanted,
        }
    })
}

struct Batch {
    family: Family,
    table: Table,
    out: Messages,
    count: u32,
}

impl Batch {
    fn begin(&mut self, kind: u16, flags: u16) {
        self.count += 1;
        self.out.begin(SUBSYSTEM << 8 | kind, flags, number(self.family), 0);
        self.out.text(NFTA_TABLE_NAME, base(self.table).0);
    }

    /// Creates the table, its base chains, and our missing chains.
    fn create_chains(&mut self, chains: &[Chain]) {
        let (_, chain_type, hooks) = base(self.table);
        self.begin(NEW_TABLE, F_CREATE);
        self.out.end();

        for (name, hook, priority) in hooks {
            self.begin(NEW_CHAIN, F_CREATE);
            self.out.text(NFTA_CHAIN_NAME, name);
            self.out.nest(NFTA_CHAIN_HOOK, |out| {
                out.number(NFTA_HOOK_HOOKNUM, *hook);
                out.number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            });
            self.out.text(NFTA_CHAIN_TYPE, chain_type);
            self.out.end();
        }

        let custom_chains =
            chains.iter().filter(|chain| hooks.iter().all(|(name, ..)| *name != chain.name));
        for chain in custom_chains {
            self.begin(NEW_CHAIN, F_CREATE);
            self.out.text(NFTA_CHAIN_NAME, &chain.name);
            self.out.end();
        }
    }

    fn add(&mut self, chain: &Chain, rule: &Rule) {
        let place = if chain.place == Place::Last { F_APPEND } else { 0 };
        self.begin(NEW_RULE, F_CREATE | place);
        self.out.text(NFTA_RULE_CHAIN, &chain.name);
        self.out.nest(NFTA_RULE_EXPRESSIONS, |out| {
            let mut list = expressions(self.family, rule);
            // `iptables` expects a counter in every rule.
            let target = list.pop();
            list.push(("counter".into(), Vec::new()));
            Expressions(list.into_iter().chain(target).collect()).write(out);
        });

        let protocol = rule.matches.iter().find_map(|condition| match condition {
            Match::Protocol(number) => Some(*number),
            _ => None,
        });
        if let Some(protocol) = protocol {
            // Some xtables matches need the protocol.
            self.out.nest(NFTA_RULE_COMPAT, |out| {
                out.number(NFTA_RULE_COMPAT_PROTO, protocol.into());
                out.number(NFTA_RULE_COMPAT_FLAGS, 0);
            });
        }
        self.out.end();
    }

    /// Removes one rule of a chain, or all.
    fn delete(&mut self, chain: &str, handle: Option<[u8; 8]>) {
        self.begin(DELETE_RULE, 0);
        self.out.text(NFTA_RULE_CHAIN, chain);
        handle.into_iter().for_each(|handle| self.out.put(NFTA_RULE_HANDLE, &handle));
        self.out.end();
    }
}

#[derive(Default)]
pub(crate) struct Expressions(Vec<(String, Vec<u8>)>);

fn expressions(family: Family, rule: &Rule) -> Vec<(String, Vec<u8>)> {
    let mut list = Expressions(Vec::new());
    rule.matches.iter().for_each(|condition| list.match_(family, condition));
    list.target(family, &rule.target);
    list.0
}

impl Expressions {
    pub(crate) fn write(&self, out: &mut Messages) {
        for (name, data) in &self.0 {
            out.nest(NFTA_LIST_ELEM, |out| {
                out.text(NFTA_EXPR_NAME, name);
                out.nest(NFTA_EXPR_DATA, |out| out.raw(data));
            });
        }
    }

    fn put(&mut self, name: &str, fill: impl FnOnce(&mut Messages)) {
        let mut data = Messages::default();
        fill(&mut data);
        self.0.push((name.into(), data.bytes().to_vec()));
    }

    pub(crate) fn meta(&mut self, key: u32) {
        self.put("meta", |out| {
            out.number(NFTA_META_KEY, key);
            out.number(NFTA_META_DREG, REGISTER);
        });
    }

    /// Loads packet bytes. `base` is 0 for the link header, 1 for the network's and 2 for the
    /// transport's.
    pub(crate) fn payload(&mut self, base: u32, offset: u32, length: usize) {
        self.put("payload", |out| {
            out.number(NFTA_PAYLOAD_DREG, REGISTER);
            out.number(NFTA_PAYLOAD_BASE, base);
            out.number(NFTA_PAYLOAD_OFFSET, offset);
            out.number(NFTA_PAYLOAD_LEN, u32::try_from(length).expect("at most 16"));
        });
    }

    pub(crate) fn compare(&mut self, sense: Sense, with: &[u8]) {
        self.put("cmp", |out| {
            out.number(NFTA_CMP_SREG, REGISTER);
            out.number(NFTA_CMP_OP, u32::from(sense == Sense::IsNot));
            out.nest(NFTA_CMP_DATA, |out| out.put(NFTA_DATA_VALUE, with));
        });
    }

    fn mask(&mut self, mask: &[u8]) {
        self.put("bitwise", |out| {
            out.number(NFTA_BITWISE_SREG, REGISTER);
            out.number(NFTA_BITWISE_DREG, REGISTER);
            out.number(NFTA_BITWISE_LEN, u32::try_from(mask.len()).expect("at most 16"));
            out.nest(NFTA_BITWISE_MASK, |out| out.put(NFTA_DATA_VALUE, mask));
            out.nest(NFTA_BITWISE_XOR, |out| out.put(NFTA_DATA_VALUE, &vec![0; mask.len()]));
        });
    }

    /// Matches a CIDR. A prefix of whole bytes is compared directly, and others through a mask.
    fn address(&mut self, sense: Sense, offset: u32, net: IpNet) {
        if net.prefix == 0 {
            // Every address matches.
            return;
        }

        let network = octets(net.network().network());
        if net.prefix.is_multiple_of(8) {
            let length = usize::from(net.prefix / 8);
            self.payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length);
            self.compare(sense, &network[..length]);
        } else {
            let all_ones = IpNet { prefix: net.prefix, address: ones(net.address) };
            let netmask = octets(all_ones.network().network());
            self.payload(NFT_PAYLOAD_NETWORK_HEADER, offset, network.len());
            self.mask(&netmask);
            self.compare(sense, &network);
        }
    }

    /// An xtables match or target. Its data is padded to a multiple of eight bytes.
    fn extension(&mut self, (kind, name, revision): (&str, &str, u32), mut data: Vec<u8>) {
        data.resize(data.len().next_multiple_of(8), 0);
        self.put(kind, |out| {
            out.text(NFTA_MATCH_NAME, name);
            out.number(NFTA_MATCH_REV, revision);
            out.put(NFTA_MATCH_INFO, &data);
        });
    }

    fn match_(&mut self, family: Family, condition: &Match) {
        // Where the addresses are in the IP header.
        let (source_offset, destination_offset) =
            if family == Family::V4 { (12, 16) } else { (8, 24) };

        match condition {
            Match::In(sense, name) => {
                self.meta(NFT_META_IIFNAME);
                self.compare(*sense, format!("{name}\0").as_bytes());
            }
            Match::Out(sense, name) => {
                self.meta(NFT_META_OIFNAME);
                self.compare(*sense, format!("{name}\0").as_bytes());
            }
            Match::Protocol(number) => {
                self.meta(NFT_META_L4PROTO);
                self.compare(Sense::Is, &[*number]);
            }
            Match::Source(sense, net) => self.address(*sense, source_offset, *net),
            Match::Destination(sense, net) => self.address(*sense, destination_offset, *net),
            Match::Port(port) => {
                // The destination port: two bytes at offset 2.
                self.payload(NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2);
                self.compare(Sense::Is, &port.to_be_bytes());
            }
            Match::Mark(bits) => {
                self.meta(NFT_META_MARK);
                self.mask(&bits.to_ne_bytes());
                self.compare(Sense::Is, &bits.to_ne_bytes());
            }
            Match::Comment(text) => {
                // A NUL-terminated string in a field of 256 bytes.
                let mut data = text.as_bytes().to_vec();
                data.truncate(255);
                data.resize(256, 0);
                self.extension(("match", "comment", 0), data);
            }
            Match::Ports(ports) => self.extension(("match", "multiport", 1), multiport(ports)),
            Match::ToLocal => {
                // Bit masks of source and destination address types; `RTN_LOCAL` is 2.
                let mut data = vec![0; 8];
                data[2..4].copy_from_slice(&(1_u16 << 2).to_ne_bytes());
                self.extension(("match", "addrtype", 1), data);
            }
            Match::Established => self.extension(("match", "conntrack", 3), established()),
        }
    }

    pub(crate) fn verdict(&mut self, code: i32, chain: Option<&str>) {
        self.put("immediate", |out| {
            out.number(NFTA_IMMEDIATE_DREG, VERDICT);
            out.nest(NFTA_IMMEDIATE_DATA, |out| {
                out.nest(NFTA_DATA_VERDICT, |out| {
                    out.number(NFTA_VERDICT_CODE, code.cast_unsigned());
                    chain.into_iter().for_each(|chain| out.text(NFTA_VERDICT_CHAIN, chain));
                });
            });
        });
    }

    fn target(&mut self, family: Family, target: &Target) {
        match target {
            Target::Drop => self.verdict(NF_DROP, None),
            Target::Accept => self.verdict(NF_ACCEPT, None),
            Target::Return => self.verdict(NFT_RETURN, None),
            Target::Jump(chain) => self.verdict(NFT_JUMP, Some(chain)),
            Target::Masquerade => {
                // One empty NAT range. IPv4 has a list of ranges, preceded by their count.
                let data = match family {
                    Family::V4 => [&1_u32.to_ne_bytes()[..], &[0; 16]].concat(),
                    Family::V6 => vec![0; 40],
                };
                self.extension(("target", "MASQUERADE", 0), data);
            }
            Target::Translate(ip, port) => {
                self.extension(("target", "DNAT", 2), translation(*ip, *port));
            }
            Target::Mark(bits) => {
                // The same bits are both the mark and the mask.
                let bits = bits.to_ne_bytes();
                self.extension(("target", "MARK", 2), [bits, bits].concat());
            }
        }
    }
}

/// The address of a family whose bits are all set.
fn ones(like: IpAddr) -> IpAddr {
    knarr_api_core::ip::address(Family::of(like), u128::MAX)
}

/// `struct xt_multiport_v1`: destination ports.
fn multiport(ports: &[u16]) -> Vec<u8> {
    let mut data = vec![1, u8::try_from(ports.len()).expect("at most 15")];
    data.extend(ports.iter().flat_map(|port| port.to_ne_bytes()));
    data.resize(2 + 15 * 2 + 15 + 1, 0);
    data
}

/// `struct xt_conntrack_mtinfo3`, of which only the state counts.
fn established() -> Vec<u8> {
    const STATE: u16 = 1;
    const ESTABLISHED: u16 = 1 << 1;
    const RELATED: u16 = 1 << 2;
    let mut data = vec![0; 164];
    data[146..148].copy_from_slice(&STATE.to_ne_bytes());
    data[150..152].copy_from_slice(&(ESTABLISHED | RELATED).to_ne_bytes());
    data
}

/// `struct nf_nat_range2`: one address and one port.
fn translation(ip: IpAddr, port: u16) -> Vec<u8> {
    const ADDRESS_AND_PORT: u32 = 1 | 2;
    let mut address = octets(ip);
    address.resize(16, 0);
    let port = port.to_be_bytes();
    [&ADDRESS_AND_PORT.to_ne_bytes()[..], &address, &address, &port, &port, &[0; 4]].concat()
}
