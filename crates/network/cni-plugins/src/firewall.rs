//! The `firewall` plugin: allows traffic to and from a container on a host that drops forwarded
//! packets.

use knarr_cni_plugins_core::{Call, Failure, Success, firewall};

use crate::iptables::Iptables;
use crate::{PLAIN, Plugin};

pub(crate) const PLUGIN: Plugin = Plugin {
    name: "firewall",
    about: "chained: allows a container's traffic through the host firewall",
    since: "0.4.0",
    add,
    del,
    check,
    ..PLAIN
};

fn add(call: &Call) -> Result<Success, Failure> {
    let previous = call.chained()?;
    let [container, shared] = firewall(call, &previous)?;
    Iptables::open()?.ensure(&[shared, container].concat())?;
    Ok(previous)
}

fn del(call: &Call) -> Result<(), Failure> {
    match firewall(call, &call.previous()?.unwrap_or_default()) {
        Ok([container, _]) => Iptables::open()?.remove(&container),
        // ADD failed with the same error and made no rules. Succeed, so that DEL reaches the
        // earlier plugins.
        Err(_) => Ok(()),
    }
}

fn check(call: &Call) -> Result<(), Failure> {
    let [container, shared] = firewall(call, &call.chained()?)?;
    Iptables::open()?.check(&[shared, container].concat())
}
