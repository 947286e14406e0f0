//! Rewrites ports with nftables, so that the cluster DNS serves port 53 without binding it.
//!
//! A socket at one address and port 53 conflicts with a resolver of the host at `*:53`, and the one
//! that starts second fails. So the server listens at ports that the kernel picks, and an nftables
//! table rewrites the port: in queries after all filters, in replies before all. Connection
//! tracking, firewalls and network policies see port 53 only, which they would not with NAT.
//!
//! The table is owned by its netlink socket (Linux 5.12): `nft flush ruleset` skips it, no other
//! process can change it, and it disappears when the socket is closed. A successor inherits the
//! socket, and so the table, together with the ports.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use knarr_net::NetfilterError;
use knarr_net::nf_attributes::*;
use knarr_net::nfnetlink::{F_APPEND, F_CREATE, Messages, Socket};

use crate::server::Ports;

// Constants from linux/netfilter/nf_tables.h.
const SUBSYSTEM: u16 = 10;
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const TABLE_OWNER: u32 = 2;
const PREROUTING: u32 = 0;
const INPUT: u32 = 1;
const OUTPUT: u32 = 3;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const META_L4PROTO: u32 = 16;
const UPDATE_L4_CHECKSUM: u32 = 1;
const DNAT: u32 = 1;
const REGISTER: u32 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const NFT_CMP_EQ: u32 = 0;

/// The hook priority after all filters. Only conntrack's confirmation comes later.
const AFTER_FILTERS: i32 = i32::MAX - 1;
/// Before defragmentation (-400), raw tables and connection tracking.
const BEFORE_FILTERS: i32 = -500;
/// Before the usual destination NAT (-100).
const BEFORE_NAT: i32 = -150;

#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

/// The rules for one address, in force until this is dropped.
pub(crate) struct PortRewrite {
    _owner: Arc<OwnedFd>,
}

impl PortRewrite {
    /// Whether the message at this position of [`Self::install`]'s batch is about the table itself.
    pub(crate) fn is_table(position: u32) -> bool {
        position <= 3
    }

    /// Redirects packets for `public` to `ports` of the same address. Fails with EPERM if another
    /// process already does so.
    pub(crate) fn install(public: SocketAddr, ports: Ports) -> Result<Self, NetfilterError> {
        let name = format!("port rewrite {public}");
        Ok(Self { _owner: knarr_handover::open(&name, || Self::create_table(public, ports))? })
    }

    fn create_table(public: SocketAddr, ports: Ports) -> Result<OwnedFd, NetfilterError> {
        let mut table = Table::new(public.ip());
        // A table of this name without an owner was restored from a saved ruleset.
        table.message(NEW_TABLE, F_CREATE, |_| {});
        table.message(DELETE_TABLE, 0, |_| {});
        table.message(NEW_TABLE, F_CREATE, |out| out.number(NFTA_TABLE_FLAGS, TABLE_OWNER));

        table.chain("queries", "filter", INPUT, AFTER_FILTERS);
        table.chain("replies", "filter", OUTPUT, BEFORE_FILTERS);
        table.chain("no-nat-prerouting", "nat", PREROUTING, BEFORE_NAT);
        table.chain("no-nat-output", "nat", OUTPUT, BEFORE_NAT);

        for (protocol, port) in [(UDP, ports.udp), (TCP, ports.tcp)] {
            let query = (protocol, Side::Destination, public.port());
            table.rule("queries", query, |out| set_port(out, Side::Destination, port));
            let reply = (protocol, Side::Source, port);
            table.rule("replies", reply, |out| set_port(out, Side::Source, public.port()));
            // A published port 53, such as Docker's, is DNATed on all local addresses. This no-op
            // NAT rule matches first, which ends NAT rule evaluation.
            for chain in ["no-nat-prerouting", "no-nat-output"] {
                table.rule(chain, query, |out| dnat(out, public.ip()));
            }
        }

        table.out.end_batch(SUBSYSTEM);
        let mut owner = Socket::open()?;
        owner.exchange(&table.out, |_| {})?;
        Ok(owner.into())
    }
}

/// A transaction on the nftables table for one DNS address.
struct Table {
    address: IpAddr,
    out: Messages,
}

impl Table {
    fn new(address: IpAddr) -> Self {
        let mut out = Messages::default();
        out.begin_batch(SUBSYSTEM);
        Self { address, out }
    }

    fn message(&mut self, kind: u16, flags: u16, fill: impl FnOnce(&mut Messages)) {
        self.out.begin(SUBSYSTEM << 8 | kind, flags, family(self.address), 0);
        // Named by address, not by instance: two clusters with the same address must conflict.
        self.out.text(NFTA_TABLE_NAME, format!("knarr-dns-{}", self.address).replace(':', "-"));
        fill(&mut self.out);
        self.out.end();
    }

    fn chain(&mut self, name: &str, kind: &str, hook: u32, priority: i32) {
        self.message(NEW_CHAIN, F_CREATE, |out| {
            out.text(NFTA_CHAIN_NAME, name);
            out.nest(NFTA_CHAIN_HOOK, |out| {
                numbers(
                    out,
                    &[(NFTA_HOOK_HOOKNUM, hook), (NFTA_HOOK_PRIORITY, priority.cast_unsigned())],
                )
            });
            out.text(NFTA_CHAIN_TYPE, kind);
        });
    }

    /// Adds a rule that matches a protocol, and the address and a port as source or destination.
    fn rule(
        &mut self,
        chain: &str,
        (protocol, side, port): (u8, Side, u16),
        action: impl FnOnce(&mut Messages),
    ) {
        // Where the address is in the IP header.
        let (offset, length) = match (self.address, side) {
            (IpAddr::V4(_), Side::Source) => (12, 4),
            (IpAddr::V4(_), Side::Destination) => (16, 4),
            (IpAddr::V6(_), Side::Source) => (8, 16),
            (IpAddr::V6(_), Side::Destination) => (24, 16),
        };
        let address = octets(self.address);

        self.message(NEW_RULE, F_CREATE | F_APPEND, |out| {
            out.text(NFTA_RULE_CHAIN, chain);
            out.nest(NFTA_RULE_EXPRESSIONS, |out| {
                load(out, NETWORK_HEADER, offset, length);
                equals(out, &address);

                expression(out, "meta", |out| {
                    numbers(out, &[(NFTA_META_DREG, REGISTER), (NFTA_META_KEY, META_L4PROTO)])
                });
                equals(out, &[protocol]);

                load(out, TRANSPORT_HEADER, port_offset(side), 2);
                equals(out, &port.to_be_bytes());

                action(out);
            });
        });
    }
}

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { 2 } else { 10 }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

fn port_offset(side: Side) -> u32 {
    match side {
        Side::Source => 0,
        Side::Destination => 2,
    }
}

fn numbers(out: &mut Messages, attributes: &[(u16, u32)]) {
    attributes.iter().for_each(|(kind, number)| out.number(*kind, *number));
}

fn expression(out: &mut Messages, name: &str, fill: impl FnOnce(&mut Messages)) {
    out.nest(NFTA_LIST_ELEM, |out| {
        out.text(NFTA_EXPR_NAME, name);
        out.nest(NFTA_EXPR_DATA, fill);
    });
}

fn load(out: &mut Messages, header: u32, offset: u32, length: u32) {
    let attributes = [
        (NFTA_PAYLOAD_DREG, REGISTER),
        (NFTA_PAYLOAD_BASE, header),
        (NFTA_PAYLOAD_OFFSET, offset),
        (NFTA_PAYLOAD_LEN, length),
    ];
    expression(out, "payload", |out| numbers(out, &attributes));
}

fn equals(out: &mut Messages, value: &[u8]) {
    expression(out, "cmp", |out| {
        numbers(out, &[(NFTA_CMP_SREG, REGISTER), (NFTA_CMP_OP, NFT_CMP_EQ)]);
        out.nest(NFTA_CMP_DATA, |out| out.put(NFTA_DATA_VALUE, value));
    });
}

fn immediate(out: &mut Messages, value: &[u8]) {
    expression(out, "immediate", |out| {
        out.number(NFTA_IMMEDIATE_DREG, REGISTER);
        out.nest(NFTA_IMMEDIATE_DATA, |out| out.put(NFTA_DATA_VALUE, value));
    });
}

fn set_port(out: &mut Messages, side: Side, port: u16) {
    immediate(out, &port.to_be_bytes());
    let place = [
        (NFTA_PAYLOAD_SREG, REGISTER),
        (NFTA_PAYLOAD_BASE, TRANSPORT_HEADER),
        (NFTA_PAYLOAD_OFFSET, port_offset(side)),
        (NFTA_PAYLOAD_LEN, 2),
    ];
    expression(out, "payload", |out| {
        numbers(out, &place);
        out.number(NFTA_PAYLOAD_CSUM_FLAGS, UPDATE_L4_CHECKSUM);
    });
}

fn dnat(out: &mut Messages, address: IpAddr) {
    immediate(out, &octets(address));
    let attributes = [
        (NFTA_NAT_TYPE, DNAT),
        (NFTA_NAT_FAMILY, family(address).into()),
        (NFTA_NAT_REG_ADDR_MIN, REGISTER),
    ];
    expression(out, "nat", |out| numbers(out, &attributes));
}
