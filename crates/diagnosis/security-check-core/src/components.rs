//! The checks of the datastore, the controller manager and the node.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::Status::{Fail, Manual, NotApplicable, Pass};
use crate::facts::{Facts, Store};
use crate::{Check, Outcome, Test};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "store-clients",
        controls: "2.1 2.2 2.3 2.7",
        title: "The etcd API admits only clients with a certificate of its own CA",
        remedy: "Use https:// or unix:// in `etcd-listen-client-urls`, and remove \
                 --unsafe-registry-writes. Check an external etcd on its own machines.",
        test: Test::Store(store_clients),
    },
    Check {
        id: "store-peers",
        controls: "2.4 2.5 2.6",
        title: "Raft peers authenticate each other with TLS",
        remedy: "Use https:// in the peer URLs, or leave them unset. Check an external etcd on its \
                 own machines.",
        test: Test::Store(store_peers),
    },
    Check {
        id: "store-external",
        controls: "1.2.23 1.2.26",
        title: "The connection to an external etcd has mutual TLS",
        remedy: "Use https:// in `etcd-servers`, and set `etcd-cafile`, `etcd-certfile` and \
                 `etcd-keyfile`.",
        test: Test::Store(store_external),
    },
    Check {
        id: "component-ports",
        controls: "1.3.7 1.4.2 4.3.1",
        title: "The controller manager, scheduler and kube-proxy listen on loopback",
        remedy: "Remove `component-bind-address`, or close its ports with a firewall.",
        test: Test::Process(component_ports),
    },
    Check {
        id: "controller-pod-gc",
        controls: "1.3.1",
        title: "The number of terminated Pods is limited",
        remedy: "Set `terminated-pod-gc-threshold` to a positive number.",
        test: Test::Server(|server| {
            let met = "A threshold is set.";
            let unmet = "All of them are kept.";
            Ok(Fail.unless(server.collects_terminated_pods, met, unmet))
        }),
    },
    Check {
        id: "controller-identities",
        controls: "1.3.3",
        title: "Each controller has its own identity",
        remedy: "",
        test: Test::Fixed("No setting makes them share one."),
    },
    Check {
        id: "node-seccomp",
        controls: "4.2.14",
        title: "Containers have a seccomp profile by default",
        remedy: "Set `seccomp-default: true`.",
        test: Test::Node(|node| {
            let met = "The default is RuntimeDefault.";
            let unmet = "The default is Unconfined.";
            Fail.unless(node.has_seccomp_default, met, unmet)
        }),
    },
    Check {
        id: "node-pid-limit",
        controls: "4.2.13",
        title: "A Pod cannot use up the node's process IDs",
        remedy: "Set `pod-max-pids`.",
        test: Test::Node(|node| match node.pod_pids_limit {
            _ if node.lacks_pids_controller => {
                Fail.because("No limit is enforced: the node has no pids cgroup controller.")
            }
            Some(limit) => Pass.because(&format!("The limit is {limit} per Pod.")),
            None => Fail.because("Pods have no limit."),
        }),
    },
    Check {
        id: "node-api",
        controls: "4.2.1 4.2.2 4.2.3 4.2.4",
        title: "The kubelet authenticates and authorizes requests, and has no read-only port",
        remedy: "",
        test: Test::Fixed("No setting changes this."),
    },
    Check {
        id: "node-certificates",
        controls: "1.3.6 4.2.9 4.2.10 4.2.11 4.2.12",
        title: "The kubelet has rotating certificates and strong ciphers",
        remedy: "",
        test: Test::Fixed("Rotation cannot be turned off, and the TLS cipher suites are fixed."),
    },
    Check {
        id: "node-options",
        controls: "4.2.5 4.2.6 4.2.7 4.2.8",
        title: "The kubelet's stream timeout, iptables chains, host name and Event rate are safe",
        remedy: "",
        test: Test::Fixed("Only the node's name has a setting, and a key binds it to the machine."),
    },
];

const EXTERNAL: &str = "The settings of an external etcd cannot be read from here.";

fn has_plain_http(urls: &[String]) -> bool {
    urls.iter().any(|url| !url.starts_with("https://") && !url.starts_with("unix://"))
}

fn store_clients(store: &Store) -> Outcome {
    match store {
        Store::External { .. } => Manual.because(EXTERNAL),
        Store::Embedded { client_urls, .. } if client_urls.is_empty() => {
            NotApplicable.because("The etcd API is off.")
        }
        Store::Embedded { allows_registry_writes: true, .. } => {
            Fail.because("Its clients can write objects past admission.")
        }
        Store::Embedded { client_urls, .. } => {
            let pass_reason = "It listens only with TLS or on a private socket.";
            Fail.unless(!has_plain_http(client_urls), pass_reason, "A client URL has no TLS.")
        }
    }
}

fn store_peers(store: &Store) -> Outcome {
    let Store::Embedded { peer_urls, .. } = store else { return Manual.because(EXTERNAL) };
    let met = "The peer URLs use https://, which requires a client certificate.";
    Fail.unless(!has_plain_http(peer_urls), met, "A peer URL has no TLS.")
}

fn store_external(store: &Store) -> Outcome {
    match store {
        Store::Embedded { .. } => NotApplicable.because("The datastore is embedded."),
        Store::External { urls, .. } if has_plain_http(urls) => Fail.because("A URL has no TLS."),
        Store::External { has_certificates, .. } => {
            let met = "It uses a CA and a client certificate.";
            Fail.unless(*has_certificates, met, "The CA or the client certificate is missing.")
        }
    }
}

fn component_ports(facts: &Facts) -> Outcome {
    if facts.component_addresses.is_empty() {
        return NotApplicable.because("None of them runs here.");
    }
    let open = facts.component_addresses.iter().filter(|address| !address.is_loopback());
    let open: Vec<_> = open.map(ToString::to_string).collect();
    Fail.for_any("Their health and metrics ports are open on:", open)
        .unwrap_or_else(|| Pass.because("Their health and metrics ports are on loopback."))
}
