//! What a node in a user namespace cannot do, in the words of `knarr check host` and of Events.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// The reason of Events about missing cgroup controllers.
pub const LIMITS_NOT_ENFORCED: &str = "LimitsNotEnforced";
/// The reason of Events about missing subordinate IDs.
pub const SINGLE_USER_ID: &str = "SingleUserID";

/// What a node lacks. The default is a node that lacks nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limitations {
    /// The cgroup controllers that were not delegated to it.
    pub missing_controllers: Vec<&'static str>,
    /// Whether it has no subordinate IDs.
    pub has_one_user: bool,
}

impl Limitations {
    /// The cause and remedy if limits of the controllers that are `wanted` are not enforced.
    pub fn limits(&self, wanted: impl Fn(&str) -> bool) -> Option<String> {
        let missing = self.missing_controllers.iter().copied().filter(|name| wanted(name));
        let missing = missing.collect::<Vec<_>>().join(", ");
        (!missing.is_empty()).then(|| {
            format!(
                "limits are not enforced for {missing}: these cgroup controllers are not delegated \
                 to the node's user; start knarr in a login session of systemd with cgroup v2"
            )
        })
    }

    /// The cause and remedy if containers cannot switch users.
    pub fn users(&self) -> Option<String> {
        self.has_one_user.then(|| {
            "the node has no subordinate IDs, so a container fails if it changes its user or a \
             file's owner; set runAsUser, or install newuidmap, add ranges to /etc/subuid and \
             /etc/subgid, and create the cluster again"
                .into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wanted_controllers_are_reported() {
        let node = Limitations { missing_controllers: ["cpu", "pids"].into(), has_one_user: false };
        assert!(node.limits(|_| true).unwrap().contains("for cpu, pids:"));
        assert_eq!((node.limits(|name| name == "memory"), node.users()), (None, None));
    }
}
