//! Decides which of a backup's remembered flags a restored server gets.
//!
//! It gets all but those that would tie it to the original: to its machine, its files or its Raft
//! group. Addresses to listen on stay, even those of another machine. They limit who can connect,
//! and a start that cannot bind one fails.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

/// Values by flag name. A flag without a value has none.
pub type Flags = BTreeMap<String, Vec<String>>;

/// A restored store is the first member of a new group.
const OF_THE_GROUP: [&str; 8] = [
    "follower",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "join",
    "listen-peer-urls",
    "token-file",
    "witness",
];
/// The original's machine at its cloud provider, and files that the original may still write.
const OF_THE_MACHINE: [&str; 3] = ["kubeconfig", "log-file", "provider-id"];
/// With another machine's address, they would send the copy's clients and nodes to the original.
const ADVERTISED: [&str; 3] = ["advertise-address", "node-external-ip", "node-ip"];

/// The machine that a backup is restored on.
pub struct Machine<'a> {
    /// Whether it has an address.
    pub has_address: fn(IpAddr) -> bool,
    /// Its node, if that is known to be one of the backup's.
    pub node: Option<&'a str>,
}

/// A backup's flags, divided.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Those that the restored server remembers.
    pub kept: Flags,
    /// Those that belong to the original.
    pub left_out: Flags,
}

/// Divides the `saved` flags for a restore on `machine`.
pub fn restore(saved: &Flags, machine: &Machine<'_>) -> Restored {
    let is_own_address = |value: &String| value.parse::<IpAddr>().is_ok_and(machine.has_address);
    let is_kept = |(name, values): &(String, Vec<String>)| match name.as_str() {
        "node-name" => machine.node.is_none_or(|node| values.iter().all(|it| it == node)),
        name if ADVERTISED.contains(&name) => values.iter().all(is_own_address),
        name => !OF_THE_GROUP.contains(&name) && !OF_THE_MACHINE.contains(&name),
    };

    let (kept, left_out) = saved.clone().into_iter().partition(is_kept);
    Restored { kept, left_out }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// The flags that are left out on the machine with the address 192.0.2.1.
    fn left_out(line: &str, node: Option<&str>) -> String {
        let flags = line.split(' ').filter_map(|flag| flag.split_once('='));
        let saved = Flags::from_iter(flags.map(|(name, value)| (name.into(), vec![value.into()])));

        let machine = Machine { has_address: |ip| ip == IpAddr::from([192, 0, 2, 1]), node };
        Vec::from_iter(restore(&saved, &machine).left_out.into_keys()).join(" ")
    }

    #[test]
    fn protections_stay_and_the_original_group_is_not_joined() {
        let line = "anonymous-auth=false bind-address=192.0.2.9 join=https://a kubeconfig=/k";
        assert_eq!(left_out(line, None), "join kubeconfig");
    }

    #[test]
    fn only_addresses_of_this_machine_are_advertised() {
        let line = "advertise-address=192.0.2.9 node-ip=192.0.2.1 virtual-ip=192.0.2.100";
        assert_eq!(left_out(line, None), "advertise-address");
    }

    #[test]
    fn node_name_stays_unless_the_machine_is_another_node() {
        let on = |node| left_out("node-name=a", node);
        assert_eq!([on(None), on(Some("a")), on(Some("b"))], ["", "", "node-name"]);
    }
}
