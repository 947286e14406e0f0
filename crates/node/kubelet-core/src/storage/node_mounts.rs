//! `--mount HOST:NODE`: host directories under other paths, for hostPath and local volumes.
//!
//! A node of kind or k3d is a container with bind mounts. This node sees the host itself, so the
//! volumes' paths are translated instead.

use alloc::format;
use alloc::string::String;
use core::fmt;
use core::str::FromStr;

use crate::storage::volumes::Content;

/// A host path, and the path by which volumes refer to it. Neither ends in a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMount {
    host: String,
    node: String,
    is_read_only: bool,
}

impl NodeMount {
    /// The path on the host.
    pub fn host(&self) -> &str {
        if self.host.is_empty() { "/" } else { &self.host }
    }
}

impl FromStr for NodeMount {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (paths, is_read_only) = text.strip_suffix(":ro").map_or((text, false), |it| (it, true));
        let is_valid = |path: &str| path.starts_with('/') && !path.contains(':');
        let paths = paths.split_once(':').filter(|(host, node)| is_valid(host) && is_valid(node));
        let (host, node) = paths.ok_or("expected HOST-PATH:NODE-PATH[:ro], with absolute paths")?;
        Ok(Self { host: normalized(host), node: normalized(node), is_read_only })
    }
}

impl fmt::Display for NodeMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.is_read_only { ":ro" } else { "" };
        write!(f, "{}/:{}/{mode}", self.host, self.node)
    }
}

/// Without empty and `.` components; the root is empty.
fn normalized(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.map(|part| format!("/{part}")).collect()
}

/// Applies the innermost mount to a hostPath or a static local volume. Returns whether the volume
/// must be read-only.
pub fn translate(content: &mut Content, mounts: &[NodeMount]) -> bool {
    let (Content::Host(path, _) | Content::Local { path, limit: None, .. }) = content else {
        return false;
    };

    let full_path = normalized(path);
    let matching = mounts.iter().filter_map(|mount| {
        let rest = full_path.strip_prefix(&mount.node)?;
        (rest.is_empty() || rest.starts_with('/')).then_some((mount, rest))
    });
    let Some((mount, rest)) = matching.max_by_key(|(mount, _)| mount.node.len()) else {
        return false;
    };

    let host_path = format!("{}{rest}", mount.host);
    *path = if host_path.is_empty() { "/".into() } else { host_path };

    // `fsGroup` would change the owner of a local volume's files.
    if let Content::Local { path, .. } = content
        && mount.is_read_only
    {
        *content = Content::Host(core::mem::take(path), "Directory".into());
    }
    mount.is_read_only
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;

    use super::*;

    #[test]
    fn host_paths_are_translated_by_the_innermost_mount() {
        let mounts = ["/home/a/:/src", "/etc:/src/etc:ro", "/:/host:ro"];
        let mounts = mounts.map(|text| text.parse::<NodeMount>().unwrap());
        assert!(mounts.iter().all(|mount| mount.to_string().parse() == Ok(mount.clone())));

        for (path, expected, is_read_only) in [
            ("/src", "/home/a", false),
            ("/src/b/", "/home/a/b", false),
            ("//src/./etc/hosts", "/etc/hosts", true),
            ("/host", "/", true),
            ("/srcs", "/srcs", false),
        ] {
            let mut content = Content::Host(path.into(), String::new());
            assert_eq!(translate(&mut content, &mounts), is_read_only, "{path}");
            assert!(matches!(content, Content::Host(path, _) if path == expected), "{path}");
        }

        for bad in ["", "/a", "a:/b", "/a:b", "/a:/b:rw", "/a:ro"] {
            assert!(bad.parse::<NodeMount>().is_err(), "{bad}");
        }
    }
}
