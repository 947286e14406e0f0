//! Adds knarr's interfaces to firewalld's `trusted` zone.
//!
//! This goes through firewalld's API, because recent versions own their nftables table and the
//! kernel refuses other writers. Only the runtime configuration changes: nothing is stored, and no
//! reload is needed, which would drop the administrator's own runtime settings.

use tracing::info;
use zbus::Connection;

pub(crate) const SERVICE: &str = "org.fedoraproject.FirewallD1";
const PATH: &str = "/org/fedoraproject/FirewallD1";
const ZONES: &str = "org.fedoraproject.FirewallD1.zone";
const TRUSTED: &str = "trusted";
/// The firewalld signals after which the zone binding may be gone.
pub(crate) const SIGNALS: [(&str, &str); 2] = [(SERVICE, "Reloaded"), (ZONES, "InterfaceRemoved")];

fn pattern(instance: &str) -> String {
    format!("kn{instance}+")
}

/// The zone that the interfaces are bound to; empty for none.
async fn zone_of(bus: &Connection, owner: &str, links: &str) -> zbus::Result<String> {
    let answer = bus.call_method(Some(owner), PATH, Some(ZONES), "getZoneOfInterface", &links);
    answer.await?.body().deserialize()
}

/// Calls `method` on the `trusted` zone if the links are bound to the zone `from`. Returns whether
/// it did.
async fn rebind(
    (bus, owner): (&Connection, &str),
    links: &str,
    from: &str,
    method: &str,
) -> zbus::Result<bool> {
    if zone_of(bus, owner, links).await? != from {
        return Ok(false);
    }
    bus.call_method(Some(owner), PATH, Some(ZONES), method, &(TRUSTED, links)).await?;
    Ok(true)
}

/// Binds the links, unless an administrator has chosen a zone for them.
pub(crate) async fn trust(bus: &Connection, owner: &str, instance: &str) -> Result<(), String> {
    let links = pattern(instance);
    let added = rebind((bus, owner), &links, "", "addInterface").await.map_err(|error| {
        format!("failed to add Pod interfaces ({links}) to firewalld's zone {TRUSTED}: {error}")
    })?;
    if added {
        info!("added Pod interfaces ({links}) to firewalld's zone {TRUSTED}");
    }
    Ok(())
}

/// Undoes [`trust`].
pub(crate) async fn untrust(bus: &Connection, owner: &str, instance: &str) -> Result<(), String> {
    let links = pattern(instance);
    let removed = rebind((bus, owner), &links, TRUSTED, "removeInterface").await;
    removed.map(drop).map_err(|error| {
        format!("failed to remove {links} from firewalld's zone {TRUSTED}: {error}")
    })
}
