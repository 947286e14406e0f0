//! Accept rules in the table `filter` of `iptables-legacy`.
//!
//! That kernel interface replaces whole tables under a lock file, so the host's own program makes
//! the changes: a host that has such a table has the program. It sends no notifications, so the
//! table is polled, without starting a process.

use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use knarr_host_network_core::host_firewall::{
    Accept, FilterChain, FilterEdit, Presence, parse_iptables_chain,
};
use knarr_kube_proxy_core::Family;
use nix::libc;
use socket2::{Domain, Socket, Type};

use crate::host_programs::{Variant, iptables};

/// The interval at which the tables are polled for changes.
pub(crate) const POLL: Duration = Duration::from_secs(1);

/// `IPT_SO_GET_INFO` and `IPT_SO_GET_ENTRIES`; IPv6 has the same numbers.
const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
/// `struct ipt_getinfo`: the name, then `valid_hooks`, `hook_entry[5]`, `underflow[5]`,
/// `num_entries` and `size`.
const INFO_LENGTH: usize = 84;
const UNDERFLOW_AT: usize = 56;
const SIZE_AT: usize = 80;
/// `struct ipt_get_entries` up to its entries: the name, and their size.
const ENTRIES_AT: usize = 40;
const NAME_LENGTH: usize = 32;
const COUNTERS_LENGTH: usize = 16;

/// Whether the namespace has the legacy `filter` table. Any other query would create it.
pub(crate) fn exists(family: Family) -> bool {
    let file = if family == Family::V4 { "ip_tables_names" } else { "ip6_tables_names" };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}"));
    names.is_ok_and(|names| names.lines().any(|name| name == "filter"))
}

#[allow(unsafe_code)] // no library has these options
fn get(socket: &Socket, family: Family, option: libc::c_int, buffer: &mut [u8]) -> io::Result<()> {
    let level = if family == Family::V4 { libc::IPPROTO_IP } else { libc::IPPROTO_IPV6 };
    buffer[..6].copy_from_slice(b"filter");
    let mut length = libc::socklen_t::try_from(buffer.len()).map_err(io::Error::other)?;
    let fd = socket.as_raw_fd();
    let data = buffer.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes, which is the buffer's size.
    let result = unsafe { libc::getsockopt(fd, level, option, data, &raw mut length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The table's header, the INPUT policy, and the rules without their counters; empty without a
/// table.
fn fingerprint(family: Family) -> io::Result<Vec<u8>> {
    if !exists(family) {
        return Ok(Vec::new());
    }

    // The size of `struct ipt_entry` or `ip6t_entry`, and the place of its `next_offset`.
    let (domain, entry_size, next_at) =
        if family == Family::V4 { (Domain::IPV4, 112, 90) } else { (Domain::IPV6, 168, 142) };
    let socket = Socket::new(domain, Type::from(libc::SOCK_RAW), Some(libc::IPPROTO_RAW.into()))?;
    let mut info = vec![0; INFO_LENGTH];
    get(&socket, family, GET_INFO, &mut info)?;

    let u32_at =
        |offset: usize| u32::from_ne_bytes(std::array::from_fn(|n| info[offset + n])) as usize;
    let mut entries = vec![0; ENTRIES_AT + u32_at(SIZE_AT)];
    // The request must repeat the table's size, after its name.
    entries[NAME_LENGTH..NAME_LENGTH + 4].copy_from_slice(&info[SIZE_AT..]);
    get(&socket, family, GET_ENTRIES, &mut entries)?;

    // An entry ends with its counters.
    let mut at = ENTRIES_AT;
    while let Some(entry) = entries.get_mut(at..at + entry_size) {
        entry[entry_size - COUNTERS_LENGTH..].fill(0);
        at += usize::from(u16::from_ne_bytes([entry[next_at], entry[next_at + 1]])).max(entry_size);
    }

    // The verdict of a policy follows its entry and a target's header.
    let policy =
        ENTRIES_AT + u32_at(UNDERFLOW_AT + 4 * libc::NF_INET_LOCAL_IN as usize) + entry_size + 32;
    info.extend_from_slice(entries.get(policy..policy + 4).unwrap_or_default());
    info.extend(entries);
    Ok(info)
}

/// Whether the policy of `INPUT` is `DROP`.
pub(crate) fn input_drops(family: Family) -> io::Result<bool> {
    // The table stores a verdict as `-verdict - 1`, and `NF_DROP` is 0.
    let fingerprint = fingerprint(family)?;
    Ok(fingerprint.get(INFO_LENGTH..INFO_LENGTH + 4) == Some(&(-1_i32).to_ne_bytes()))
}

/// The fingerprints of both families. One that cannot be read is `None`.
pub(crate) fn fingerprints() -> [Option<Vec<u8>>; 2] {
    Family::ALL.map(|family| fingerprint(family).ok())
}

/// Edits one chain, and returns whether it changed. Blocks.
pub(crate) fn edit(
    (family, chain): (Family, FilterChain),
    links: &str,
    presence: Presence,
) -> io::Result<bool> {
    if !exists(family) {
        return Ok(false);
    }

    let name = chain.name();
    let (drops, rules) =
        parse_iptables_chain(&iptables(family, Variant::Legacy, &["-S", name])?, links);
    let edits = chain.edits(&rules, drops, presence);

    let change = |command: &[&str], accept: Accept| {
        let rule = accept.arguments(links);
        iptables(family, Variant::Legacy, &[command, &Vec::from_iter(rule.split(' '))].concat())
    };

    for edit in &edits {
        match *edit {
            // Delete by text, because another program may have shifted the positions.
            FilterEdit::Delete(position) => match rules[position].managed_accept() {
                Some(accept) => change(&["-D", name], accept)?,
                None => continue,
            },
            FilterEdit::Insert(position, accept) => {
                change(&["-I", name, &(position + 1).to_string()], accept)?
            }
        };
    }
    Ok(!edits.is_empty())
}
