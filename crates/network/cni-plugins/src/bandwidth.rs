//! The `bandwidth` plugin: a token bucket filter on the host end of the container's veth for
//! ingress, and one on an `ifb` device for egress.

use knarr_cni_plugins_core::{Call, Failure, Limit, Limits, Success, ifb_name};
use knarr_net::nfnetlink::{F_CREATE, F_EXCL, Messages, attribute};

use crate::container::result_interface;
use crate::netns::{Netns, during};
use crate::route::{Link, link};
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "bandwidth",
    about: "chained: limits a container's ingress and egress bandwidth",
    add,
    del,
    check,
    ..PLAIN
};

const NEW_QDISC: u16 = 36;
const GET_QDISC: u16 = 38;
const NEW_FILTER: u16 = 44;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_U32_CLASSID: u16 = 1;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
const FIRST_ACTION: u16 = 1;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;
const ROOT: u32 = 0xffff_ffff;
const INGRESS: u32 = 0xffff_fff1;
/// The handle of the ingress qdisc, `ffff:`.
const INGRESS_HANDLE: u32 = 0xffff_0000;
/// Priority 1, and `ETH_P_ALL` in network order.
const ALL_PACKETS: u32 = 1 << 16 | (3_u16.to_be() as u32);

/// Encodes a `struct tcmsg`.
fn header(dev: &Link, handle: u32, parent: u32, info: u32) -> [u8; 20] {
    let mut header = [0; 20];
    for (at, word) in [dev.index, handle, parent, info].into_iter().enumerate() {
        header[4 + at * 4..8 + at * 4].copy_from_slice(&word.to_ne_bytes());
    }
    header
}

/// Encodes a `struct tc_tbf_qopt`.
fn bucket(limit: &Limit) -> [u8; 36] {
    let mut bytes = [0; 36];
    let rate = u32::try_from(limit.rate).unwrap_or(u32::MAX);
    for (offset, word) in [(8, rate), (24, limit.limit), (28, limit.buffer)] {
        bytes[offset..offset + 4].copy_from_slice(&word.to_ne_bytes());
    }
    bytes
}

fn put_limit(host: &mut Netns, dev: &Link, limit: &Limit) -> Result<(), Failure> {
    let fill = |out: &mut Messages| {
        out.text(TCA_KIND, "tbf");
        out.nest(TCA_OPTIONS, |out| {
            out.put(TCA_TBF_PARMS, &bucket(limit));
            if limit.rate > u32::MAX.into() {
                out.put(TCA_TBF_RATE64, &limit.rate.to_ne_bytes());
            }
        });
    };

    let handle = 1 << 16; // `1:` in tc's notation.
    let root_qdisc = header(dev, handle, ROOT, 0);
    let created = host.netlink.exchange((NEW_QDISC, F_CREATE | F_EXCL), &root_qdisc, fill, |_| {});
    created.map_err(during("create qdisc"))
}

/// Redirects a link's ingress traffic to another link.
fn redirect(host: &mut Netns, from: &Link, to: &Link) -> Result<(), Failure> {
    let kind = |out: &mut Messages| out.text(TCA_KIND, "ingress");
    let ingress = header(from, INGRESS_HANDLE, INGRESS, 0);
    let created = host.netlink.exchange((NEW_QDISC, F_CREATE | F_EXCL), &ingress, kind, |_| {});
    created.map_err(during("create ingress qdisc"))?;

    // `struct tc_mirred`: steal the packet and redirect it to the other link's egress.
    let mirred = [0, 0, 4, 0, 0, 1, to.index].map(u32::to_ne_bytes).concat();
    // `struct tc_u32_sel`: terminal, with one key that matches everything.
    let mut selector = vec![0; 32];
    (selector[0], selector[2]) = (1, 1);

    let fill = |out: &mut Messages| {
        out.text(TCA_KIND, "u32");
        out.nest(TCA_OPTIONS, |out| {
            out.put(TCA_U32_CLASSID, &(1_u32 << 16 | 1).to_ne_bytes());
            out.put(TCA_U32_SEL, &selector);
            out.nest(TCA_U32_ACT, |out| {
                out.nest(FIRST_ACTION, |out| {
                    out.text(TCA_ACT_KIND, "mirred");
                    out.nest(TCA_ACT_OPTIONS, |out| out.put(TCA_MIRRED_PARMS, &mirred));
                });
            });
        });
    };

    let filter_header = header(from, 0, INGRESS_HANDLE, ALL_PACKETS);
    let created =
        host.netlink.exchange((NEW_FILTER, F_CREATE | F_EXCL), &filter_header, fill, |_| {});
    created.map_err(during("add filter"))
}

/// The host end of a container's veth pair.
fn outer(host: &mut Netns, call: &Call, result: &Success) -> Result<Link, Failure> {
    let inner = Netns::open(&call.netns)?.link(&call.interface)?;
    let outer = if inner.kind == "veth" { host.link_at(inner.peer)? } else { None };
    let known = outer.filter(|outer| result.interface(&outer.name, "").is_some());
    known.ok_or_else(|| "no veth peer of container interface found in host ns".into())
}

fn add(call: &Call) -> Result<Success, Failure> {
    let limits = Limits::read(call)?;
    let mut result = call.chained()?;
    if limits == Limits::default() {
        return Ok(result);
    }

    let mut host = Netns::host()?;
    let host_end = outer(&mut host, call, &result)?;
    if let Some(limit) = &limits.ingress {
        put_limit(&mut host, &host_end, limit)?;
    }

    if let Some(limit) = &limits.egress {
        let name = ifb_name(&call.network, &call.container);
        let mac = crate::container::new_mac()?;
        let fill = |out: &mut Messages| {
            out.put(link::MAC, &mac);
            out.put(link::MTU, &host_end.mtu.to_ne_bytes());
            // No transmit queue, so that packets wait only in the token bucket.
            out.put(link::QUEUE, &[0; 4]);
        };
        let created = host.netlink.create_link((&name, "ifb"), link::UP, fill, |_| {});
        created.map_err(during("adding link"))?;

        let ifb = host.link(&name)?;
        redirect(&mut host, &host_end, &ifb)?;
        put_limit(&mut host, &ifb, limit)?;
        result.interfaces.push(result_interface(&ifb, ""));
    }
    Ok(result)
}

fn del(call: &Call) -> Result<(), Failure> {
    Netns::host()?.delete(&ifb_name(&call.network, &call.container))
}

fn check(call: &Call) -> Result<(), Failure> {
    let limits = Limits::read(call)?;
    let result = call.chained()?;
    let mut host = Netns::host()?;
    if let Some(limit) = &limits.ingress {
        let outer = outer(&mut host, call, &result)?;
        check_limit(&mut host, &outer, limit)?;
    }
    if let Some(limit) = &limits.egress {
        let ifb = host.link(&ifb_name(&call.network, &call.container))?;
        check_limit(&mut host, &ifb, limit)?;
    }
    Ok(())
}

fn check_limit(host: &mut Netns, dev: &Link, limit: &Limit) -> Result<(), Failure> {
    let wanted = bucket(limit);
    let mut is_configured = false;
    let each = |message: &[u8]| is_configured |= qdisc_has_bucket(message, dev, &wanted);

    let dump = knarr_net::nfnetlink::F_DUMP;
    let listed = host.netlink.exchange((GET_QDISC, dump), &header(dev, 0, 0, 0), |_| {}, each);
    listed.map_err(during("list qdiscs"))?;
    if !is_configured {
        return Err(format!("the qdisc of {} is not as configured", dev.name).into());
    }
    Ok(())
}

/// Whether a dumped qdisc belongs to `dev` and has the `wanted` token bucket.
fn qdisc_has_bucket(message: &[u8], dev: &Link, wanted: &[u8]) -> bool {
    // The header is a `struct tcmsg`.
    let Some((header, rest)) = message.split_first_chunk::<20>() else { return false };
    if header[4..8] != dev.index.to_ne_bytes() {
        return false;
    }

    let bucket = attribute(rest, TCA_OPTIONS)
        .and_then(|options| attribute(options, TCA_TBF_PARMS))
        .unwrap_or_default();
    // The rate, then the limit and the buffer.
    bucket.len() == 36 && bucket[8..12] == wanted[8..12] && bucket[24..32] == wanted[24..32]
}
