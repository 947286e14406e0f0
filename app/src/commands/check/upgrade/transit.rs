//! Finds a node that can route between its links only because forwarding is on for each of them.

use std::path::Path;
use std::{fs, io};

use knarr_api_core::ip::Family;
use knarr_config::instance::InstanceFlags;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_optional;
use knarr_process::selection::is_rootless;
use knarr_upgrade_core::defaults::transit;

/// Each family's directory of links, and a link's setting in it.
const SYSCTLS: [(Family, &str, &str); 2] = [
    (Family::V4, "/proc/sys/net/ipv4/conf", "forwarding"),
    (Family::V6, "/proc/sys/net/ipv6/conf", "force_forwarding"),
];

pub(super) fn warnings(place: &InstanceFlags) -> Result<Vec<String>, Fatal> {
    let mut warnings = Vec::new();
    if is_rootless() || !knarr_check::host::has_run(&NodePaths::new(&place.root_dir)) {
        return Ok(warnings);
    }

    for (family, dir, setting) in SYSCTLS {
        // A router stays one. The directory is missing if the family is disabled.
        let dir = Path::new(dir);
        if !dir.exists() || is_on(&dir.join("all/forwarding"))? {
            continue;
        }

        let mut links = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if is_on(&entry.path().join(setting))? {
                links.push(entry.file_name().display().to_string());
            }
        }
        links.sort();
        warnings.extend(transit(family, &links));
    }
    Ok(warnings)
}

/// An older kernel lacks `force_forwarding`.
fn is_on(sysctl: &Path) -> io::Result<bool> {
    Ok(read_optional(sysctl)?.is_some_and(|value| value.trim() != "0"))
}
