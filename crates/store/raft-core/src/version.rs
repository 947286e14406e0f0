//! The cluster version during a rolling upgrade: the newest protocol and record version that all
//! members support. It never decreases, and increases only when all members are present; until then
//! a member can be rolled back.

/// The range of group versions that a member supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest version whose records it can read.
    pub oldest: u32,
    /// The newest version that it supports.
    pub newest: u32,
}

/// Why a member cannot take part in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// The group's version is newer than any that the member supports.
    #[error(
        "the group uses version {group}, and this knarr knows versions up to {newest}: start a \
         newer one"
    )]
    TooOld {
        /// The group's version.
        group: u32,
        /// The member's newest.
        newest: u32,
    },
    /// The member no longer knows the group's version.
    #[error(
        "the group uses version {group}, and this knarr knows versions from {oldest} on: upgrade \
         all members to an older release first"
    )]
    TooNew {
        /// The group's version.
        group: u32,
        /// The member's oldest.
        oldest: u32,
    },
}

impl Versions {
    /// The versions of this build. A new record or message raises `newest`, and must not be used
    /// before the group has reached that version.
    ///
    /// * 1 – all that there was before members agreed on a version;
    /// * 2 – the command that has revisions go on from a newer one;
    /// * 3 – the message that carries a member's state hash;
    /// * 4 – the authors of transactions, in the log and in snapshots; servers follow the
    ///   cluster's Kubernetes version.
    pub const OWN: Self = Self { oldest: 1, newest: 4 };

    /// Checks that the member supports the group's version, if it has agreed on one.
    ///
    /// # Errors
    /// If the group's version is outside the supported range.
    pub fn fit(self, group: Option<u32>) -> Result<(), VersionError> {
        let Self { oldest, newest } = self;
        match group {
            Some(group) if group > newest => Err(VersionError::TooOld { group, newest }),
            Some(group) if group < oldest => Err(VersionError::TooNew { group, oldest }),
            _ => Ok(()),
        }
    }
}

/// The version that the group can advance to: the newest that every member supports. `None` if a
/// member has not reported yet, or if that version is not newer.
pub fn next_version(
    group: Option<u32>,
    members: impl IntoIterator<Item = Option<Versions>>,
) -> Option<u32> {
    let newest = members.into_iter().map(|member| member.map(|versions| versions.newest));
    let common = newest.reduce(|a, b| Some(a?.min(b?)))??;
    group.is_none_or(|group| common > group).then_some(common)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up_to(newest: u32) -> Option<Versions> {
        Some(Versions { oldest: 1, newest })
    }

    #[test]
    fn cluster_version_advances_to_the_highest_common_version() {
        assert_eq!(next_version(None, [up_to(1), up_to(2)]), Some(1));
        assert_eq!(next_version(Some(1), [up_to(3), up_to(2), up_to(3)]), Some(2));
        assert_eq!(next_version(Some(2), [up_to(3), up_to(2), up_to(3)]), None);
        assert_eq!(next_version(Some(1), [up_to(3), None, up_to(3)]), None, "one was not heard");
        assert_eq!(next_version(Some(3), [up_to(2)]), None, "it went back");
        assert_eq!(next_version(None, []), None);
    }

    #[test]
    fn member_without_support_for_the_cluster_version_is_refused() {
        let versions = Versions { oldest: 2, newest: 3 };
        assert_eq!(versions.fit(Some(1)), Err(VersionError::TooNew { group: 1, oldest: 2 }));
        assert_eq!([None, Some(2), Some(3)].map(|group| versions.fit(group)), [Ok(()); 3]);
        assert_eq!(versions.fit(Some(4)), Err(VersionError::TooOld { group: 4, newest: 3 }));
    }
}
