//! Loads an nftables table of `kube-proxy-core` into the kernel: one netlink transaction per
//! change, without running `nft`.

mod mss;
mod parts;

use std::net::SocketAddrV4;
use std::time::Duration;

use knarr_kube_proxy_core::nft::{
    Chain, Element, Field, Hook, Load, Purpose, Rate, Rule, Sense, Side, Statement, Value, Verdict,
};
use knarr_kube_proxy_core::sets::{Role, Set, Shape, TableKind};
use knarr_kube_proxy_core::{Cidr, Delta, Family};
use rustix::io::Errno;

use self::parts::Replacement;
use crate::nf_attributes::*;
use crate::nfnetlink::{F_APPEND, F_CREATE, Messages, NetfilterError, Socket};
use crate::table_watch::{TableWatch, Transaction};

pub(crate) const SUBSYSTEM: u16 = 10;
/// `NFPROTO_INET`: both families in one table.
pub(crate) const INET: u8 = 1;
/// The maximum size of a message's element list, which must fit an attribute's 16-bit length.
const MAX_LIST: usize = 60 << 10;
/// The maximum number of session affinity entries per family.
const MAX_CLIENTS: u32 = 1 << 18;
/// The maximum size of each set about dropped connections, which untrusted packets fill.
const MAX_DROPS: u32 = 1 << 16;

const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const NEW_SET: u16 = 9;
const NEW_ELEMENTS: u16 = 12;
const DELETE_ELEMENTS: u16 = 14;

/// `NFT_TABLE_F_OWNER | NFT_TABLE_F_PERSIST`
pub(crate) const TABLE_OWNED: u32 = 2 | 4;

const SET_INTERVAL: u32 = 4;
const SET_MAP: u32 = 8;
const SET_TIMEOUT: u32 = 0x10;
const SET_EVAL: u32 = 0x20;
const SET_CONCAT: u32 = 0x80;
/// The set's user data for `nft`: type 1 (data byte order), length 4, value 1 (host order).
const DATA_IN_HOST_ORDER: [u8; 6] = {
    let host = 1_u32.to_ne_bytes();
    [1, 4, host[0], host[1], host[2], host[3]]
};
const VERDICT_TYPE: u32 = 0xffff_ff00;

/// `NFT_REG32_00`.
const R0: u32 = 8;
const VERDICT_REGISTER: u32 = 0;

// From the Linux netfilter headers.
const NFT_LOOKUP_F_INV: u32 = 1;
const NFT_NAT_DNAT: u32 = 1;
const NFPROTO_IPV4: u32 = 2;
const NFPROTO_IPV6: u32 = 10;
const CT_STATE_NEW: u32 = 8;
const CT_STATE_RELATED: u32 = 4;
const IPPROTO_TCP: u8 = 6;
const IPS_DST_NAT: u32 = 32;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const IP_CT_DIR_REPLY: u8 = 1;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFTA_FIB_F_IIF: u32 = 8;
const NFTA_FIB_F_SADDR: u32 = 1;
const NFT_CT_DIRECTION: u32 = 1;
const NFT_CT_DST_IP: u32 = 20;
const NFT_CT_DST_IP6: u32 = 22;
const NFT_CT_MARK: u32 = 3;
const NFT_CT_PROTO_DST: u32 = 12;
const NFT_CT_STATE: u32 = 0;
const NFT_CT_STATUS: u32 = 2;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFT_GOTO: i32 = -4;
const NFT_JUMP: i32 = -3;
const NFT_NG_RANDOM: u32 = 1;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const NFT_REJECT_ICMPX_PORT_UNREACH: u8 = 1;
const NFT_REJECT_ICMPX_UNREACH: u8 = 2;
const NFT_REJECT_TCP_RST: u8 = 1;
const NFT_RETURN: i32 = -5;
const NF_CT_STATE_UNTRACKED_BIT: u32 = 64;
const NF_DROP: i32 = 0;
const NF_IP_PRI_NAT_DST: i32 = -100;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 16;

/// A table of one instance.
#[derive(Debug)]
pub struct Table {
    name: String,
    kind: TableKind,
    /// The `NFTA_TABLE_FLAGS` of its next replacement.
    flags: u32,
    socket: Socket,
    watch: Option<TableWatch>,
}

impl Table {
    /// The table `knarr-INSTANCE`, or `knarr-INSTANCE-host-ports`, of the calling thread's network
    /// namespace; nothing is changed yet.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`] where there is no netfilter, or no right to it.
    pub fn open(instance: &str, kind: TableKind) -> Result<Self, NetfilterError> {
        let rest = match kind {
            TableKind::Services => "",
            TableKind::HostPorts => "-host-ports",
            TableKind::Tunnels => "-tunnels",
            TableKind::Policies => "-policies",
            TableKind::Sources => "-sources",
            TableKind::Transit => "-transit",
            TableKind::Exposure => "-exposure",
        };
        let name = format!("knarr-{instance}{rest}");
        Ok(Self { name, kind, flags: 0, socket: Socket::open()?, watch: None })
    }

    /// From its next replacement on, no other program can change the table while this value lives,
    /// and `nft flush ruleset` skips it. The table still outlives the process. A kernel before
    /// Linux 6.9 cannot do both, and gets an ordinary table.
    #[must_use]
    pub fn owned(self) -> Self {
        Self { flags: TABLE_OWNED, ..self }
    }

    /// Its name in the kernel.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether the kernel has it, with a chain.
    ///
    /// # Errors
    /// [`NetfilterError`].
    pub fn exists(&mut self) -> Result<bool, NetfilterError> {
        let chains = crate::ruleset::chains(&mut self.socket, INET)?;
        Ok(chains.iter().any(|chain| chain.table == self.name))
    }

    /// Watches for changes by other programs, from the next replacement or removal on. Call it
    /// within a Tokio runtime, in the table's namespace.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`].
    pub fn watch(&mut self) -> Result<TableWatch, NetfilterError> {
        let watch = TableWatch::open(&self.name, self.kind, self.socket.port()?)?;
        Ok(self.watch.insert(watch).clone())
    }

    /// Atomically replaces the whole table: packets see either the old or the new one.
    ///
    /// A user namespace limits the size of a transaction, so a large table is loaded in parts
    /// there. Meanwhile a complete copy enforces network policies.
    ///
    /// # Errors
    /// [`NetfilterError`]; the old table stays, unless the reply was lost or a part was loaded.
    pub fn replace(&mut self, everything: &Delta) -> Result<(), NetfilterError> {
        let name = self.name.clone();
        let copies = self.copies();
        let replacement = Replacement {
            kind: self.kind,
            flags: self.flags,
            name: &name,
            copies: &copies,
            everything,
        };

        self.record(Transaction::Replace(everything), |socket| match replacement.load(socket) {
            Err(NetfilterError::Refused(_, Errno::OPNOTSUPP | Errno::INVAL))
                if replacement.flags != 0 =>
            {
                Replacement { flags: 0, ..replacement }.load(socket)
            }
            result => result,
        })
    }

    /// The names of the copies that enforce policies while the table is loaded in parts. Only
    /// release 0.3 and earlier create the second.
    fn copies(&self) -> Vec<String> {
        let numbers = [1, 2].into_iter().filter(|_| self.kind.enforces_policies());
        numbers.map(|number| format!("{}-copy{number}", self.name)).collect()
    }

    /// Changes the table.
    ///
    /// # Errors
    /// [`NetfilterError`]; nothing was changed, unless the answer got lost.
    pub fn change(&mut self, delta: &Delta) -> Result<(), NetfilterError> {
        if delta.is_empty() {
            return Ok(());
        }
        self.transact(Transaction::Change(delta), |batch| batch.delta(delta))
    }

    /// Removes the table, if it is there.
    ///
    /// # Errors
    /// [`NetfilterError`].
    pub fn remove(&mut self) -> Result<(), NetfilterError> {
        let names = [vec![self.name.clone()], self.copies()].concat();
        self.transact(Transaction::Remove, |batch| {
            names.iter().for_each(|it| batch.remove_table(it))
        })
    }

    /// The keys of a dynamic set, each with the time until it expires; none without the table.
    ///
    /// # Errors
    /// [`NetfilterError`].
    pub fn expiring_keys(&mut self, set: Set) -> Result<Vec<(Vec<u8>, Duration)>, NetfilterError> {
        crate::ruleset::expiring_keys(&mut self.socket, &self.name, set)
    }

    fn transact(
        &mut self,
        write: Transaction<'_>,
        fill: impl FnOnce(&mut Batch<'_>),
    ) -> Result<(), NetfilterError> {
        let out = Batch::of(&self.name, fill);
        self.record(write, |socket| socket.exchange(&out, |_| {}))
    }

    fn record(
        &mut self,
        write: Transaction<'_>,
        commit: impl FnOnce(&mut Socket) -> Result<(), NetfilterError>,
    ) -> Result<(), NetfilterError> {
        match &self.watch {
            Some(watch) => watch.record(write, || commit(&mut self.socket)),
            None => commit(&mut self.socket),
        }
    }
}

/// One nftables transaction.
struct Batch<'a> {
    table: &'a str,
    out: Messages,
    sets: u32,
}

/// Encodes a key type with `nft`'s own type numbers, so that `nft` can list the table.
fn type_number(fields: &[Field]) -> u32 {
    fields.iter().fold(0, |number, field| {
        number << 6
            | match field {
                Field::Address(Family::V4) => 7,
                Field::Address(Family::V6) => 8,
                Field::Protocol => 12,
                Field::Port => 13,
                Field::Index => 19,
            }
    })
}

fn size(fields: &[Field]) -> u32 {
    fields.iter().map(|field| u32::try_from(field.size()).expect("4 or 16")).sum()
}

impl<'a> Batch<'a> {
    fn of(table: &'a str, fill: impl FnOnce(&mut Self)) -> Messages {
        let mut batch = Batch { table, out: Messages::default(), sets: 0 };
        batch.out.begin_batch(SUBSYSTEM);
        fill(&mut batch);
        batch.out.end_batch(SUBSYSTEM);
        batch.out
    }

    /// Deleting a missing table would fail the transaction.
    fn remove_table(&mut self, name: &str) {
        for (kind, flags) in [(NEW_TABLE, F_CREATE), (DELETE_TABLE, 0)] {
            self.begin(kind, flags);
            self.out.text(NFTA_TABLE_NAME, name);
            self.out.end();
        }
    }

    fn begin(&mut self, kind: u16, flags: u16) {
        self.out.begin(SUBSYSTEM << 8 | kind, flags, INET, 0);
    }

    fn create_table(&mut self, flags: u32) {
        self.begin(NEW_TABLE, F_CREATE);
        self.out.text(NFTA_TABLE_NAME, self.table);
        self.out.number(NFTA_TABLE_FLAGS, flags);
        self.out.end();
    }

    fn set(&mut self, set: Set) {
        let schema = set.schema();
        let flags = match schema.shape {
            Shape::Set => 0,
            Shape::Ranges => SET_INTERVAL | SET_CONCAT,
            Shape::RangeMap | Shape::RangeVerdicts => SET_INTERVAL | SET_CONCAT | SET_MAP,
            Shape::Map | Shape::Verdicts => SET_MAP,
            Shape::Dynamic if schema.data.is_empty() => SET_TIMEOUT | SET_EVAL,
            Shape::Dynamic => SET_MAP | SET_TIMEOUT | SET_EVAL,
        };

        self.sets += 1;
        self.begin(NEW_SET, F_CREATE);
        let out = &mut self.out;
        out.text(NFTA_SET_TABLE, self.table);
        out.text(NFTA_SET_NAME, set);
        out.number(NFTA_SET_FLAGS, flags);

        out.number(NFTA_SET_KEY_TYPE, type_number(&schema.key));
        out.number(NFTA_SET_KEY_LEN, size(&schema.key));
        if matches!(schema.shape, Shape::Verdicts | Shape::RangeVerdicts) {
            out.number(NFTA_SET_DATA_TYPE, VERDICT_TYPE);
            out.number(NFTA_SET_DATA_LEN, 0);
        } else if !schema.data.is_empty() {
            out.number(NFTA_SET_DATA_TYPE, type_number(&schema.data));
            out.number(NFTA_SET_DATA_LEN, size(&schema.data));
        }

        out.nest(NFTA_SET_DESC, |desc| {
            if schema.shape == Shape::Dynamic {
                desc.number(
                    NFTA_SET_DESC_SIZE,
                    if set.role == Role::Clients { MAX_CLIENTS } else { MAX_DROPS },
                );
            }
            if flags & SET_CONCAT != 0 {
                desc.nest(NFTA_SET_DESC_CONCAT, |fields| {
                    for field in &schema.key {
                        fields.nest(NFTA_LIST_ELEM, |element| {
                            element.number(NFTA_SET_FIELD_LEN, length(*field))
                        });
                    }
                });
            }
        });

        out.number(NFTA_SET_ID, self.sets);
        if schema.data == [Field::Index] {
            out.put(NFTA_SET_USERDATA, &DATA_IN_HOST_ORDER);
        }
        out.end();
    }

    fn delta(&mut self, delta: &Delta) {
        self.elements(DELETE_ELEMENTS, 0, &delta.remove);
        delta.chains.iter().for_each(|chain| self.chain(chain));
        self.elements(NEW_ELEMENTS, F_CREATE, &delta.add);
    }

    /// Encodes elements, packing those of one set into as few messages as possible.
    fn elements(&mut self, kind: u16, flags: u16, elements: &[Element]) {
        let mut rest = elements.iter().peekable();
        while let Some((first, _)) = rest.peek() {
            let set = first.set;
            self.begin(kind, flags);
            self.out.text(NFTA_SET_ELEM_LIST_TABLE, self.table);
            self.out.text(NFTA_SET_ELEM_LIST_SET, set);

            let list = self.out.open_nest(NFTA_SET_ELEM_LIST_ELEMENTS);
            while let Some(element) = rest.next_if(|(key, _)| key.set == set) {
                self.out.nest(NFTA_LIST_ELEM, |out| put_element(out, element));
                if self.out.length() > MAX_LIST {
                    break;
                }
            }
            self.out.close_nest(list);
            self.out.end();
        }
    }

    fn chain(&mut self, chain: &Chain) {
        self.begin(NEW_CHAIN, F_CREATE);
        let out = &mut self.out;
        out.text(NFTA_CHAIN_TABLE, self.table);
        out.text(NFTA_CHAIN_NAME, &chain.name);
        if let Some((purpose, hook, priority)) = chain.base {
            out.nest(NFTA_CHAIN_HOOK, |inner| {
                inner.number(NFTA_HOOK_HOOKNUM, hook.row().0);
                inner.number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            });
            out.text(NFTA_CHAIN_TYPE, purpose.name());
        }
        out.end();

        chain.rules.iter().for_each(|rule| self.rule(&chain.name, rule));
    }

    fn rule(&mut self, chain: &str, rule: &Rule) {
        self.begin(NEW_RULE, F_CREATE | F_APPEND);
        let out = &mut self.out;
        out.text(NFTA_RULE_TABLE, self.table);
        out.text(NFTA_RULE_CHAIN, chain);
        out.nest(NFTA_RULE_EXPRESSIONS, |list| {
            rule.iter().for_each(|statement| put_statement(list, statement))
        });
        out.end();
    }
}

fn length(field: Field) -> u32 {
    u32::try_from(field.length()).expect("at most 16")
}

fn put_element(out: &mut Messages, (key, value): &Element) {
    let put_data = |out: &mut Messages, kind, bytes: &[u8]| {
        out.nest(kind, |out| out.put(NFTA_DATA_VALUE, bytes))
    };

    put_data(out, NFTA_SET_ELEM_KEY, &key.key);
    match value {
        Value::Member => {}
        Value::Data(bytes) => put_data(out, NFTA_SET_ELEM_DATA, bytes),
        Value::Verdict(verdict) => out.nest(NFTA_SET_ELEM_DATA, |out| put_verdict(out, verdict)),
        Value::Until(last) => put_data(out, NFTA_SET_ELEM_KEY_END, last),
        Value::UntilIndex(last, index) => {
            put_data(out, NFTA_SET_ELEM_DATA, &index.to_ne_bytes());
            put_data(out, NFTA_SET_ELEM_KEY_END, last);
        }
        Value::UntilVerdict(last, verdict) => {
            out.nest(NFTA_SET_ELEM_DATA, |out| put_verdict(out, verdict));
            put_data(out, NFTA_SET_ELEM_KEY_END, last);
        }
    }
}

fn put_verdict(out: &mut Messages, verdict: &Verdict) {
    let (code, chain) = match verdict {
        Verdict::Drop => (NF_DROP, None),
        Verdict::Return => (NFT_RETURN, None),
        Verdict::Jump(chain) => (NFT_JUMP, Some(chain)),
        Verdict::Goto(chain) => (NFT_GOTO, Some(chain)),
    };
    out.nest(NFTA_DATA_VERDICT, |out| {
        out.number(NFTA_VERDICT_CODE, code.cast_unsigned());
        chain.into_iter().for_each(|chain| out.text(NFTA_VERDICT_CHAIN, chain));
    });
}

/// One expression of a rule.
pub(crate) fn expression(out: &mut Messages, name: &str, attributes: impl FnOnce(&mut Messages)) {
    out.nest(NFTA_LIST_ELEM, |out| {
        out.text(NFTA_EXPR_NAME, name);
        out.nest(NFTA_EXPR_DATA, attributes);
    });
}

fn meta(out: &mut Messages, key: u32, to: u32) {
    expression(out, "meta", |out| {
        out.number(NFTA_META_KEY, key);
        out.number(NFTA_META_DREG, to);
    });
}

/// Sets a packet's meta key from the first register.
fn set_meta(out: &mut Messages, key: u32) {
    expression(out, "meta", |out| {
        out.number(NFTA_META_KEY, key);
        out.number(NFTA_META_SREG, R0);
    });
}

const META_PRIORITY: u32 = 2;
const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;

fn payload(out: &mut Messages, (base, offset, length): (u32, u32, u32), to: u32) {
    expression(out, "payload", |out| {
        out.number(NFTA_PAYLOAD_DREG, to);
        out.number(NFTA_PAYLOAD_BASE, base);
        out.number(NFTA_PAYLOAD_OFFSET, offset);
        out.number(NFTA_PAYLOAD_LEN, length);
    });
}

fn address(family: Family, side: Side) -> (u32, u32, u32) {
    match (family, side) {
        (Family::V4, Side::Source) => (NFT_PAYLOAD_NETWORK_HEADER, 12, 4),
        (Family::V4, Side::Destination) => (NFT_PAYLOAD_NETWORK_HEADER, 16, 4),
        (Family::V6, Side::Source) => (NFT_PAYLOAD_NETWORK_HEADER, 8, 16),
        (Family::V6, Side::Destination) => (NFT_PAYLOAD_NETWORK_HEADER, 24, 16),
    }
}

#[derive(Clone, Copy)]
enum Compare {
    Equal = 0,
    Different = 1,
    AtLeast = 5,
}

fn compare(out: &mut Messages, operator: Compare, with: &[u8]) {
    expression(out, "cmp", |out| {
        out.number(NFTA_CMP_SREG, R0);
        out.number(NFTA_CMP_OP, operator as u32);
        out.nest(NFTA_CMP_DATA, |out| out.put(NFTA_DATA_VALUE, with));
    });
}

/// `register = register & mask ^ xor`.
fn bitwise(out: &mut Messages, at: u32, mask: &[u8], xor: &[u8]) {
    expression(out, "bitwise", |out| {
        out.number(NFTA_BITWISE_SREG, at);
        out.number(NFTA_BITWISE_DREG, at);
        out.number(NFTA_BITWISE_LEN, u32::try_from(mask.len()).expect("at most 16"));
        out.nest(NFTA_BITWISE_MASK, |out| out.put(NFTA_DATA_VALUE, mask));
        out.nest(NFTA_BITWISE_XOR, |out| out.put(NFTA_DATA_VALUE, xor));
    });
}

/// Loads a key into the registers from `at` on, and returns the next free register.
fn load(out: &mut Messages, key: &[Load], mut at: u32) -> u32 {
    for part in key {
        match part {
            Load::Address(family, side) => payload(out, address(*family, *side), at),
            // A constant would do, but `nft` cannot infer a type for one.
            Load::AnyAddress(family) => {
                let zeros = vec![0; part.field().size()];
                payload(out, address(*family, Side::Destination), at);
                bitwise(out, at, &zeros, &zeros);
            }
            Load::OriginalDestination(Family::V4) => original(out, NFT_CT_DST_IP, at),
            Load::OriginalDestination(Family::V6) => original(out, NFT_CT_DST_IP6, at),
            Load::OriginalPort => original(out, NFT_CT_PROTO_DST, at),
            Load::Protocol => meta(out, META_L4PROTO, at),
            Load::Port => payload(out, (NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2), at),
            Load::Random { count, base } => expression(out, "numgen", |out| {
                out.number(NFTA_NG_DREG, at);
                out.number(NFTA_NG_MODULUS, *count);
                out.number(NFTA_NG_TYPE, NFT_NG_RANDOM);
                out.number(NFTA_NG_OFFSET, *base);
            }),
            Load::Noted => meta(out, META_PRIORITY, at),
        }

        // A register holds four bytes.
        at += size(&[part.field()]) / 4;
    }
    at
}

/// Looks up the key in register `from`, and stores the result in `to`, if given.
fn lookup(out: &mut Messages, set: Set, from: u32, to: Option<u32>, sense: Sense) {
    expression(out, "lookup", |out| {
        out.text(NFTA_LOOKUP_SET, set);
        out.number(NFTA_LOOKUP_SREG, from);
        to.into_iter().for_each(|to| out.number(NFTA_LOOKUP_DREG, to));
        if sense == Sense::IsNot {
            out.number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
        }
    });
}

/// DNAT to the address and port in register `at`.
fn translate(out: &mut Messages, family: Family, at: u32) {
    let address = Field::Address(family);
    expression(out, "nat", |out| {
        out.number(NFTA_NAT_TYPE, NFT_NAT_DNAT);
        out.number(NFTA_NAT_FAMILY, if family == Family::V4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 });
        out.number(NFTA_NAT_REG_ADDR_MIN, at);
        out.number(NFTA_NAT_REG_PROTO_MIN, at + size(&[address]) / 4);
    });
}

#[derive(Clone, Copy)]
enum Write {
    Update = 1,
    Delete = 2,
}

/// Emits a `dynset` expression, which updates or deletes the element of the map `set` at `key` for
/// each packet. The kernel requires a data register even for a deletion.
fn write(out: &mut Messages, operation: Write, key: &[Load], set: Set, seconds: Option<u32>) {
    let data_register = load(out, key, R0);
    load(out, &[Load::Noted], data_register);
    expression(out, "dynset", |out| {
        out.text(NFTA_DYNSET_SET_NAME, set);
        out.number(NFTA_DYNSET_OP, operation as u32);
        out.number(NFTA_DYNSET_SREG_KEY, R0);
        out.number(NFTA_DYNSET_SREG_DATA, data_register);
        if let Some(seconds) = seconds {
            out.put(NFTA_DYNSET_TIMEOUT, &(u64::from(seconds) * 1000).to_be_bytes());
        }
    });
}

/// Emits a `dynset` expression that updates a set, with a `limit` expression in each element.
fn track(out: &mut Messages, key: &[Load], set: Set, seconds: u32, rate: Option<Rate>) {
    load(out, key, R0);
    expression(out, "dynset", |out| {
        out.text(NFTA_DYNSET_SET_NAME, set);
        out.number(NFTA_DYNSET_OP, Write::Update as u32);
        out.number(NFTA_DYNSET_SREG_KEY, R0);
        out.put(NFTA_DYNSET_TIMEOUT, &(u64::from(seconds) * 1000).to_be_bytes());

        let Some(Rate { per_minute, burst }) = rate else { return };
        out.nest(NFTA_DYNSET_EXPR, |out| {
            out.text(NFTA_EXPR_NAME, "limit");
            out.nest(NFTA_EXPR_DATA, |out| {
                out.put(NFTA_LIMIT_RATE, &u64::from(per_minute).to_be_bytes());
                out.put(NFTA_LIMIT_UNIT, &60_u64.to_be_bytes());
                out.number(NFTA_LIMIT_BURST, burst);
            });
        });
    });
}

fn match_links(out: &mut Messages, key: u32, prefix: &str) {
    meta(out, key, R0);
    compare(out, Compare::Equal, prefix.as_bytes());
}

fn not_protocol(out: &mut Messages, number: u8) {
    meta(out, META_L4PROTO, R0);
    compare(out, Compare::Different, &[number]);
}

fn put_statement(out: &mut Messages, statement: &Statement) {
    match statement {
        Statement::Family(family) => match_family(out, *family),
        Statement::NewConnection => connection(out, NFT_CT_STATE, CT_STATE_NEW),
        Statement::Reply => {
            connection_key(out, NFT_CT_DIRECTION);
            compare(out, Compare::Equal, &[IP_CT_DIR_REPLY]);
        }
        Statement::RelatedOrUntracked => {
            connection(out, NFT_CT_STATE, CT_STATE_RELATED | NF_CT_STATE_UNTRACKED_BIT)
        }
        Statement::Translated => connection(out, NFT_CT_STATUS, IPS_DST_NAT),
        Statement::FromLinks(prefix) => match_links(out, META_IIFNAME, prefix),
        Statement::ToLinks(prefix) => match_links(out, META_OIFNAME, prefix),
        Statement::FromLink(name) => match_links(out, META_IIFNAME, &format!("{name}\0")),
        Statement::ToLink(name) => match_links(out, META_OIFNAME, &format!("{name}\0")),
        Statement::ClampMss => mss::clamp(out),
        Statement::FromOutside => {
            meta(out, META_IIFNAME, R0);
            compare(out, Compare::Different, b"lo\0");
        }
        Statement::HasPort => has_port(out),
        Statement::LocalAddress(_, side) => local(out, *side),
        Statement::NoWayBack => no_way_back(out),
        Statement::Range(side, sense, cidr) => range(out, *side, *sense, cidr),
        Statement::Member(key, sense, set) => {
            load(out, key, R0);
            lookup(out, *set, R0, None, *sense);
        }
        Statement::Dispatch(key, set) => {
            load(out, key, R0);
            lookup(out, *set, R0, Some(VERDICT_REGISTER), Sense::Is);
        }
        Statement::Marked(bits) => match_mark(out, *bits),
        Statement::Mark(bits) => mark(out, !bits, *bits),
        Statement::Unmark(bits) => mark(out, u32::MAX, *bits),
        Statement::ConnectionMarked(bits) => connection(out, NFT_CT_MARK, *bits),
        Statement::MarkConnection(bits) => mark_connection(out, *bits),
        Statement::Translate(family, key, set) => {
            load(out, key, R0);
            lookup(out, *set, R0, Some(R0), Sense::Is);
            translate(out, *family, R0);
        }
        Statement::Note(key, set) => {
            load(out, key, R0);
            lookup(out, *set, R0, Some(R0), Sense::Is);
            set_meta(out, META_PRIORITY);
        }
        Statement::Unnote => unnote(out),
        Statement::Remember(key, set, seconds) => {
            write(out, Write::Update, key, *set, Some(*seconds));
        }
        Statement::Forget(key, set) => write(out, Write::Delete, key, *set, None),
        Statement::Track(key, set, seconds, rate) => track(out, key, *set, *seconds, *rate),
        Statement::NotProtocol(protocol) => not_protocol(out, protocol.number()),
        Statement::Masquerade => expression(out, "masq", |out| {
            out.number(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY)
        }),
        Statement::Reset => reset(out),
        Statement::Reject => reject(out, [NFT_REJECT_ICMPX_UNREACH, NFT_REJECT_ICMPX_PORT_UNREACH]),
        Statement::Go(verdict) => expression(out, "immediate", |out| {
            out.number(NFTA_IMMEDIATE_DREG, VERDICT_REGISTER);
            out.nest(NFTA_IMMEDIATE_DATA, |out| put_verdict(out, verdict));
        }),
    }
}

fn match_family(out: &mut Messages, family: Family) {
    meta(out, META_NFPROTO, R0);
    compare(out, Compare::Equal, &[crate::filter_nft::protocol(family)]);
}

/// Matches if any of these bits is set in the packet's mark.
fn match_mark(out: &mut Messages, bits: u32) {
    meta(out, META_MARK, R0);
    bitwise(out, R0, &bits.to_ne_bytes(), &[0; 4]);
    compare(out, Compare::Different, &[0; 4]);
}

/// Matches packets that have a port: the payload load fails otherwise, and the comparison is always
/// true.
fn has_port(out: &mut Messages) {
    load(out, &[Load::Port], R0);
    compare(out, Compare::AtLeast, &[0; 2]);
}

fn reset(out: &mut Messages) {
    meta(out, META_L4PROTO, R0);
    compare(out, Compare::Equal, &[IPPROTO_TCP]);
    reject(out, [NFT_REJECT_TCP_RST, 0]);
}

fn reject(out: &mut Messages, [kind, code]: [u8; 2]) {
    expression(out, "reject", |out| {
        out.number(NFTA_REJECT_TYPE, kind.into());
        out.put(NFTA_REJECT_ICMP_CODE, &[code]);
    });
}

fn immediate(out: &mut Messages, value: &[u8]) {
    expression(out, "immediate", |out| {
        out.number(NFTA_IMMEDIATE_DREG, R0);
        out.nest(NFTA_IMMEDIATE_DATA, |out| out.put(NFTA_DATA_VALUE, value));
    });
}

fn unnote(out: &mut Messages) {
    immediate(out, &[0; 4]);
    set_meta(out, META_PRIORITY);
}

fn connection_key(out: &mut Messages, key: u32) {
    expression(out, "ct", |out| {
        out.number(NFTA_CT_KEY, key);
        out.number(NFTA_CT_DREG, R0);
    });
}

/// Loads a field of the connection's original tuple.
fn original(out: &mut Messages, key: u32, to: u32) {
    expression(out, "ct", |out| {
        out.number(NFTA_CT_KEY, key);
        out.number(NFTA_CT_DREG, to);
        out.put(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
    });
}

fn mark_connection(out: &mut Messages, bits: u32) {
    connection_key(out, NFT_CT_MARK);
    bitwise(out, R0, &(!bits).to_ne_bytes(), &bits.to_ne_bytes());
    expression(out, "ct", |out| {
        out.number(NFTA_CT_KEY, NFT_CT_MARK);
        out.number(NFTA_CT_SREG, R0);
    });
}

/// Matches if any of these bits is set in the conntrack state, status or mark.
fn connection(out: &mut Messages, key: u32, bits: u32) {
    connection_key(out, key);
    bitwise(out, R0, &bits.to_ne_bytes(), &[0; 4]);
    compare(out, Compare::Different, &[0; 4]);
}

fn local(out: &mut Messages, side: Side) {
    route(
        out,
        NFT_FIB_RESULT_ADDRTYPE,
        if side == Side::Source { NFTA_FIB_F_SADDR } else { NFTA_FIB_F_DADDR },
    );
    // RTN_LOCAL
    compare(out, Compare::Equal, &2_u32.to_ne_bytes());
}

/// Matches if the source is not routed through the input link (`fib saddr . iif oif 0`).
fn no_way_back(out: &mut Messages) {
    route(out, NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF);
    compare(out, Compare::Equal, &[0; 4]);
}

/// A `fib` lookup with these flags. `result` is the `NFTA_FIB_RESULT`.
fn route(out: &mut Messages, result: u32, flags: u32) {
    expression(out, "fib", |out| {
        out.number(NFTA_FIB_DREG, R0);
        out.number(NFTA_FIB_RESULT, result);
        out.number(NFTA_FIB_FLAGS, flags);
    });
}

fn range(out: &mut Messages, side: Side, sense: Sense, cidr: &Cidr) {
    let octets = |address| match address {
        std::net::IpAddr::V4(v4) => v4.octets().to_vec(),
        std::net::IpAddr::V6(v6) => v6.octets().to_vec(),
    };
    let base = octets(cidr.network());
    let last = octets(cidr.last());
    let mask: Vec<u8> = base.iter().zip(&last).map(|(first, last)| !(first ^ last)).collect();

    payload(out, address(cidr.family(), side), R0);
    bitwise(out, R0, &mask, &vec![0; mask.len()]);
    let operator = if sense == Sense::Is { Compare::Equal } else { Compare::Different };
    compare(out, operator, &base);
}

/// `mark = mark & mask ^ xor`.
fn mark(out: &mut Messages, mask: u32, xor: u32) {
    meta(out, META_MARK, R0);
    bitwise(out, R0, &mask.to_ne_bytes(), &xor.to_ne_bytes());
    set_meta(out, META_MARK);
}

/// Loads the table of an uplink's namespace. It translates the destination of UDP packets to
/// `udp`, and that of packets with one of the marks in `marked` to the address beside it.
pub(crate) fn load_uplink_table(
    udp: SocketAddrV4,
    marked: &[(u32, SocketAddrV4)],
) -> Result<(), NetfilterError> {
    let udp_rule = (META_L4PROTO, vec![nix::libc::IPPROTO_UDP as u8], udp);
    let mark_rules = marked.iter().map(|(mark, to)| (META_MARK, mark.to_ne_bytes().into(), *to));

    let out = Batch::of("knarr-uplink", |batch| {
        batch.create_table(0);
        let base = Some((Purpose::Nat, Hook::Prerouting, NF_IP_PRI_NAT_DST));
        batch.chain(&Chain { name: "relay".into(), base, rules: Vec::new() });

        for (key, value, to) in mark_rules.chain([udp_rule]) {
            batch.begin(NEW_RULE, F_CREATE | F_APPEND);
            batch.out.text(NFTA_RULE_TABLE, batch.table);
            batch.out.text(NFTA_RULE_CHAIN, "relay");
            batch.out.nest(NFTA_RULE_EXPRESSIONS, |out| {
                put_statement(out, &Statement::Family(Family::V4));
                meta(out, key, R0);
                compare(out, Compare::Equal, &value);
                // The address and the port, padded to whole registers.
                let target = [&to.ip().octets()[..], &to.port().to_be_bytes(), &[0; 2]].concat();
                immediate(out, &target);
                translate(out, Family::V4, R0);
            });
            batch.out.end();
        }
    });

    Socket::open()?.exchange(&out, |_| {})
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::process::Command;

    use knarr_kube_proxy_core::nft::{Bytes, ElementKey};
    use rustix::net::{netlink, sockopt};

    use super::*;

    const DEFAULT_WMEM_MAX: usize = 212_992;

    fn nft(args: &str) -> String {
        String::from_utf8(Command::new("nft").arg(args).output().unwrap().stdout).unwrap()
    }

    #[test]
    fn table_that_exceeds_the_socket_buffer_is_loaded_in_parts() {
        let in_own_namespace = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this needs root");
            let socket = crate::nfnetlink::plain_socket(Some(netlink::NETFILTER)).unwrap();
            sockopt::set_socket_send_buffer_size(&socket, DEFAULT_WMEM_MAX).unwrap();
            let kind = TableKind::Policies;
            let mut table = Table { socket: Socket::of(socket), ..Table::open("a", kind).unwrap() };

            let set =
                kind.sets().find(|set| set.schema().key == [Field::Address(Family::V4)]).unwrap();
            let key = |number: u32| ElementKey {
                set,
                key: Bytes::default().address(&Ipv4Addr::from(10 << 24 | number).into()),
            };
            let add = (0..40_000).map(|number| (key(number), Value::Member)).collect();
            let everything = Delta { add, ..Delta::default() };

            assert!(matches!(
                table.change(&everything),
                Err(NetfilterError::Socket(Errno::MSGSIZE))
            ));

            table.replace(&everything).unwrap();
            assert_eq!(nft("list tables"), "table inet knarr-a-policies\n");
            assert_eq!(
                nft("list ruleset").split_whitespace().filter(|it| it.starts_with("10.")).count(),
                40_000
            );
        };
        std::thread::scope(|scope| scope.spawn(in_own_namespace).join().unwrap());
    }
}
