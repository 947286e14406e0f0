//! etcd's authentication and RBAC: users, roles and permissions, with etcd's rules and errors.
//!
//! They are stored in the keyspace's settings under etcd's bucket names (`auth/authEnabled`,
//! `authUsers/NAME`, `authRoles/NAME`) and in etcd's encoding, so backups are interchangeable. Each
//! change is validated against the current settings and carries their version; it applies to
//! exactly that version or not at all.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_mvcc_core::{Change, KeyRange, RangeEnd, Settings};
use prost::Message;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";

const ENABLED: &str = "auth/authEnabled";
const REVISION: &str = "auth/authRevision";
const USERS: &str = "authUsers/";
const ROLES: &str = "authRoles/";

/// A user, as etcd encodes it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct User {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bcrypt hash of its password; empty when it has none.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    /// The roles it has, sorted.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// The user's login options.
    #[prost(message, optional, tag = "4")]
    pub options: Option<UserOptions>,
}

/// How a user may log in.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct UserOptions {
    /// By certificate only.
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

/// A role, as etcd encodes it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Role {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The role's permissions, sorted by key.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// A permission for a range of keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Permission {
    /// The permission type.
    #[prost(enumeration = "PermissionType", tag = "1")]
    pub grade: i32,
    /// First key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The range end, as in etcd: empty for a single key, a zero byte for unbounded.
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

/// The permission type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PermissionType {
    /// Reading.
    Read = 0,
    /// Writing.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

/// The kind of access to a key range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Read access.
    Read,
    /// Write access.
    Write,
}

/// A permission that a request requires: a right on a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Need {
    /// The kind of access to a key range.
    pub right: Right,
    /// On which keys.
    pub range: KeyRange,
}

/// A change of users or roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Enables authentication.
    Enable,
    /// Disables authentication: all requests are allowed.
    Disable,
    /// A new user.
    UserAdd(User),
    /// Deletes a user.
    UserDelete(String),
    /// A user's new password, hashed.
    UserPassword(String, Bytes),
    /// A user gets a role.
    UserGrant(String, String),
    /// A user loses a role.
    UserRevoke(String, String),
    /// A new role.
    RoleAdd(String),
    /// Deletes a role and revokes it from all users.
    RoleDelete(String),
    /// Grants a permission to a role.
    RoleGrant(String, Option<Permission>),
    /// Revokes a role's permission, by the key and range end that were granted.
    RoleRevoke(String, Bytes, Bytes),
}

/// The current users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    settings: u64,
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// Why something is refused; etcd's text is its `Display`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The root user does not exist.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// The root user cannot administrate.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// There is such a user already.
    #[error("user name already exists")]
    UserAlreadyExist,
    /// A user needs a name.
    #[error("user name is empty")]
    UserEmpty,
    /// The user does not exist.
    #[error("user name not found")]
    UserNotFound,
    /// There is such a role already.
    #[error("role name already exists")]
    RoleAlreadyExist,
    /// The role does not exist.
    #[error("role name not found")]
    RoleNotFound,
    /// A role needs a name.
    #[error("role name is empty")]
    RoleEmpty,
    /// Name or password is wrong.
    #[error("authentication failed, invalid user ID or password")]
    AuthFailed,
    /// No permission was named.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The user may not do this.
    #[error("permission denied")]
    PermissionDenied,
    /// The user does not have the role.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// Authentication is not enabled.
    #[error("authentication is not enabled")]
    AuthNotEnabled,
    /// The token is unknown or too old.
    #[error("invalid auth token")]
    InvalidAuthToken,
    /// The change is invalid or would lock out all users.
    #[error("invalid auth management")]
    InvalidAuthMgmt,
}

impl Auth {
    /// Reads users and roles from the settings. Undecodable entries are skipped and grant nothing.
    pub fn read(settings: &Settings) -> Self {
        let users = decoded::<User>(settings, USERS).map(|user| (user.name.clone(), user));
        let roles = decoded::<Role>(settings, ROLES).map(|role| (role.name.clone(), role));
        let revision = settings.get(REVISION.as_bytes()).and_then(|b| b[..].try_into().ok());
        Self {
            settings: settings.version(),
            enabled: settings.get(ENABLED.as_bytes()).is_some_and(|flag| flag[..] == [1]),
            revision: revision.map_or(1, u64::from_be_bytes),
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    /// The version of the settings it was read from.
    pub fn settings(&self) -> u64 {
        self.settings
    }

    /// Whether authentication is enabled.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision: the number of changes plus one.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// All users by name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    /// All roles by name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values()
    }

    /// A user.
    ///
    /// # Errors
    /// [`AuthError::UserNotFound`].
    pub fn user(&self, name: &str) -> Result<&User, AuthError> {
        self.users.get(name).ok_or(AuthError::UserNotFound)
    }

    /// A role.
    ///
    /// # Errors
    /// [`AuthError::RoleNotFound`].
    pub fn role(&self, name: &str) -> Result<&Role, AuthError> {
        self.roles.get(name).ok_or(AuthError::RoleNotFound)
    }

    /// Whether a user has a role.
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|name| name == role))
    }

    /// Checks that a user has administrator rights. `None` is unauthenticated.
    ///
    /// # Errors
    /// [`AuthError::UserEmpty`], [`AuthError::PermissionDenied`].
    pub fn administrates(&self, user: Option<&str>) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        let user = user.ok_or(AuthError::UserEmpty)?;
        self.has_role(user, ROOT).then_some(()).ok_or(AuthError::PermissionDenied)
    }

    /// Checks that a user has all these permissions. `None` is unauthenticated.
    ///
    /// # Errors
    /// [`AuthError::UserEmpty`], [`AuthError::PermissionDenied`].
    pub fn permits<'a>(
        &self,
        user: Option<&str>,
        needs: impl IntoIterator<Item = &'a Need>,
    ) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }

        let name = user.ok_or(AuthError::UserEmpty)?;
        let user = self.users.get(name).ok_or(AuthError::PermissionDenied)?;

        let is_root = self.has_role(name, ROOT);
        let granted = needs.into_iter().all(|need| is_root || self.covers(user, need));
        granted.then_some(()).ok_or(AuthError::PermissionDenied)
    }

    /// Whether the permissions of all roles of a user together cover a range.
    fn covers(&self, user: &User, need: &Need) -> bool {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let mut ranges: Vec<KeyRange> = roles
            .flat_map(|role| &role.permissions)
            .filter(|permission| permission.grants(need.right))
            .map(|permission| range(permission.key.clone(), permission.range_end.clone()))
            .collect();
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        covers_range(&ranges, &need.range)
    }

    /// The settings change for an edit; `None` if it changes nothing.
    ///
    /// # Errors
    /// [`AuthError`], as etcd would answer.
    pub fn edit(&self, edit: Edit) -> Result<Option<Change>, AuthError> {
        let entries = match edit {
            Edit::Enable if !self.enabled => self.enable()?,
            Edit::Disable if self.enabled => [(ENABLED.into(), Some(flag(false)))].into(),
            Edit::Enable | Edit::Disable => return Ok(None),
            Edit::UserAdd(user) => self.user_add(user)?,
            Edit::UserDelete(name) => self.user_delete(&name)?,
            Edit::UserPassword(name, password) => {
                [stored(&User { password, ..self.user(&name)?.clone() })].into()
            }
            Edit::UserGrant(user, role) => match self.user_grant(&user, role)? {
                Some(user) => [stored(&user)].into(),
                None => return Ok(None),
            },
            Edit::UserRevoke(user, role) => [stored(&self.user_revoke(&user, &role)?)].into(),
            Edit::RoleAdd(name) => self.role_add(name)?,
            Edit::RoleDelete(name) => self.role_delete(&name)?,
            Edit::RoleGrant(name, permission) => {
                [stored(&self.role_grant(&name, permission)?)].into()
            }
            Edit::RoleRevoke(name, key, end) => {
                [stored(&self.role_revoke(&name, &key, &end)?)].into()
            }
        };
        Ok(Some(self.change(entries)))
    }

    fn change(&self, mut entries: Entries) -> Change {
        let revision = Bytes::copy_from_slice(&(self.revision + 1).to_be_bytes());
        entries.push((REVISION.into(), Some(revision)));
        Change { expect: self.settings, entries }
    }

    fn enable(&self) -> Result<Entries, AuthError> {
        self.user(ROOT).map_err(|_| AuthError::RootUserNotExist)?;
        if !self.has_role(ROOT, ROOT) {
            return Err(AuthError::RootRoleNotExist);
        }
        Ok([(ENABLED.into(), Some(flag(true)))].into())
    }

    fn user_add(&self, user: User) -> Result<Entries, AuthError> {
        if user.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(&user.name) {
            return Err(AuthError::UserAlreadyExist);
        }
        Ok([stored(&user)].into())
    }

    fn user_delete(&self, name: &str) -> Result<Entries, AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        let user = self.user(name)?;
        Ok([(user.key(), None)].into())
    }

    fn user_grant(&self, user: &str, role: String) -> Result<Option<User>, AuthError> {
        let mut user = self.user(user)?.clone();
        if role != ROOT {
            self.role(&role)?;
        }
        let Err(at) = user.roles.binary_search(&role) else { return Ok(None) };
        user.roles.insert(at, role);
        Ok(Some(user))
    }

    fn user_revoke(&self, user: &str, role: &str) -> Result<User, AuthError> {
        if self.enabled && user == ROOT && role == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        let user = self.user(user)?;
        user.without(role).ok_or(AuthError::RoleNotGranted)
    }

    fn role_add(&self, name: String) -> Result<Entries, AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(&name) {
            return Err(AuthError::RoleAlreadyExist);
        }
        Ok([stored(&Role { name, permissions: Vec::new() })].into())
    }

    fn role_delete(&self, name: &str) -> Result<Entries, AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidAuthMgmt);
        }
        let role = self.role(name)?;
        let users = self.users.values().filter_map(|user| user.without(name));
        let mut entries: Entries = users.map(|user| stored(&user)).collect();
        entries.push((role.key(), None));
        Ok(entries)
    }

    fn role_grant(&self, name: &str, permission: Option<Permission>) -> Result<Role, AuthError> {
        let permission = permission.ok_or(AuthError::PermissionNotGiven)?;
        if !permission.is_valid() {
            return Err(AuthError::InvalidAuthMgmt);
        }
        let mut role = self.role(name)?.clone();
        match role.permissions.iter_mut().find(|held| held.same_range(&permission)) {
            Some(held) => held.grade = permission.grade,
            None => role.permissions.push(permission),
        }
        role.permissions.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(role)
    }

    fn role_revoke(&self, name: &str, key: &Bytes, end: &Bytes) -> Result<Role, AuthError> {
        let mut role = self.role(name)?.clone();
        let held = role.permissions.len();
        role.permissions.retain(|held| held.key != key || held.range_end != end);
        if role.permissions.len() == held {
            return Err(AuthError::PermissionNotGranted);
        }
        Ok(role)
    }
}

type Entries = Vec<(Bytes, Option<Bytes>)>;

fn flag(on: bool) -> Bytes {
    Bytes::from_static(if on { &[1] } else { &[0] })
}

/// An object that is stored under its own settings key.
trait Keyed: Message {
    fn key(&self) -> Bytes;
}

impl Keyed for User {
    fn key(&self) -> Bytes {
        [USERS, &self.name].concat().into()
    }
}

impl Keyed for Role {
    fn key(&self) -> Bytes {
        [ROLES, &self.name].concat().into()
    }
}

fn stored(value: &impl Keyed) -> (Bytes, Option<Bytes>) {
    (value.key(), Some(value.encode_to_vec().into()))
}

fn decoded<T: Message + Default>(
    settings: &Settings,
    prefix: &'static str,
) -> impl Iterator<Item = T> {
    settings.iter(prefix.as_bytes()).filter_map(|(_, value)| T::decode(value.clone()).ok())
}

impl User {
    /// The user without a role, if it has that role.
    fn without(&self, role: &str) -> Option<Self> {
        let mut user = self.clone();
        user.roles.retain(|name| name != role);
        (user.roles.len() < self.roles.len()).then_some(user)
    }
}

impl Permission {
    fn grants(&self, right: Right) -> bool {
        match self.grade() {
            PermissionType::ReadWrite => true,
            PermissionType::Read => right == Right::Read,
            PermissionType::Write => right == Right::Write,
        }
    }

    fn same_range(&self, other: &Self) -> bool {
        self.key == other.key && self.range_end == other.range_end
    }

    fn is_valid(&self) -> bool {
        let end = &self.range_end[..];
        PermissionType::try_from(self.grade).is_ok()
            && !self.key.is_empty()
            && (end.is_empty() || end == [0] || end > &self.key[..])
    }
}

/// A range as in etcd: an empty end is a single key, a zero byte is unbounded.
pub fn range(start: Bytes, end: Bytes) -> KeyRange {
    let end = match &end[..] {
        [] => RangeEnd::Single,
        [0] => RangeEnd::Unbounded,
        _ => RangeEnd::Before(end),
    };
    KeyRange { start, end }
}

/// Whether ranges, sorted by their starts, cover a range without a gap.
fn covers_range(ranges: &[KeyRange], wanted: &KeyRange) -> bool {
    let mut covered_to = wanted.start.to_vec();
    let wanted_end = end_of(wanted);

    for range in ranges {
        if range.start[..] > covered_to[..] {
            return false;
        }
        // An end of `None` is unbounded.
        match (end_of(range), &wanted_end) {
            (None, _) => return true,
            (Some(reached), Some(wanted_end)) if reached >= *wanted_end => return true,
            (Some(reached), _) => covered_to = covered_to.max(reached),
        }
    }
    false
}

/// The first key after a range; `None` if the range is unbounded.
fn end_of(range: &KeyRange) -> Option<Vec<u8>> {
    match &range.end {
        RangeEnd::Single => Some([&range.start[..], &[0]].concat()),
        RangeEnd::Before(end) => Some(end.to_vec()),
        RangeEnd::Unbounded => None,
    }
}
