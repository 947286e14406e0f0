//! Keeps a static glibc from loading the host's NSS modules.
//!
//! The modules that `/etc/nsswitch.conf` names are shared libraries linked against the host's libc.
//! Loading a second libc of another version crashes the process. Since glibc 2.34 the `files` and
//! `dns` services are built in.
#![allow(unsafe_code, reason = "glibc has no other interface for this")]

/// Restricts name lookups to `/etc/hosts` and the name servers of `/etc/resolv.conf`, and other
/// databases to their files. Call it before the first lookup.
pub fn use_builtin_nss() {
    #[cfg(target_env = "gnu")]
    for database in [c"hosts", c"passwd", c"group", c"shadow", c"initgroups", c"services"] {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        let services = if database == c"hosts" { c"files dns" } else { c"files" };
        // SAFETY: both strings are NUL-terminated and static.
        let result = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        debug_assert_eq!(result, 0, "{database:?}");
    }
}
