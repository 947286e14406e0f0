//! The names, URLs and checksums of a release, as in docs/contributing/releasing.md.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::{Error, Version};

/// The list of a release's files and their digests.
pub const CHECKSUMS: &str = "SHA256SUMS";
/// The minisign signature of [`CHECKSUMS`].
pub const SIGNATURE: &str = "SHA256SUMS.minisig";
/// The size limit of [`CHECKSUMS`], in bytes.
pub const MAX_CHECKSUMS: u64 = 1 << 20;
/// The size limit of [`SIGNATURE`], in bytes.
pub const MAX_SIGNATURE: u64 = 16 << 10;
/// The size limit of the compressed tarball, in bytes.
pub const MAX_TARBALL: u64 = 1 << 30;

/// The output of `knarr version -o json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Build {
    /// knarr's own version.
    #[serde(rename = "knarrVersion")]
    pub version: Version,
    /// For example `v1.36.2`.
    pub kubernetes_version: String,
    /// The state format that it writes.
    pub state_format: String,
}

impl Build {
    /// Parses the command's output.
    pub fn parse(json: &str) -> Result<Self, Error> {
        serde_json::from_str(json)
            .map_err(|error| Error(format!("invalid output of `knarr version`: {error}")))
    }

    /// Whether this build writes state that `old` refuses.
    pub fn converts_state_of(&self, old: &Self) -> bool {
        let levels = |build: &Self| {
            let minor = build.kubernetes_version.split('.').nth(1).unwrap_or_default();
            [&*build.state_format, minor].map(|number| number.parse::<u32>().ok())
        };
        levels(self).into_iter().zip(levels(old)).any(|(new, old)| new > old)
    }
}

/// Parses `1.2.3` or `v1.2.3`.
pub fn parse_version(text: &str) -> Result<Version, Error> {
    Version::parse(text.strip_prefix('v').unwrap_or(text))
        .map_err(|_| Error(format!("invalid version {text:?}: expected one such as 1.2.3")))
}

/// Parses a SHA-256 digest, and returns it in lower case.
pub fn parse_digest(text: &str) -> Result<String, Error> {
    match text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(text.to_ascii_lowercase()),
        false => Err(Error("invalid SHA-256 digest: expected 64 hexadecimal digits".to_owned())),
    }
}

/// The only directory in the tarball, whose own name adds `.tar.gz`.
pub fn directory_name(version: &Version, arch: &str) -> String {
    format!("knarr-{version}-linux-{arch}")
}

/// The version in a [`directory_name`]. Fails for another architecture.
pub fn version_of_directory(name: &str, arch: &str) -> Result<Version, Error> {
    let parts = name.strip_prefix("knarr-").and_then(|rest| rest.rsplit_once("-linux-"));
    let parsed = parts.map(|(version, tarball_arch)| (Version::parse(version), tarball_arch));
    let Some((Ok(version), tarball_arch)) = parsed else {
        return Err(Error(format!(
            "the tarball contains {name:?}, so it is not a release of knarr: use \
                 knarr-VERSION-linux-{arch}.tar.gz"
        )));
    };

    if tarball_arch != arch {
        return Err(Error(format!(
            "the tarball is for {}, and this machine is {arch}: use {}.tar.gz",
            tarball_arch.escape_debug(),
            directory_name(&version, arch)
        )));
    }
    Ok(version)
}

/// The digest of a file in [`CHECKSUMS`].
pub fn listed_digest(checksums: &str, name: &str) -> Result<String, Error> {
    let mut lines = checksums.lines().filter_map(|line| line.split_once("  "));
    let line = lines.find(|(_, listed)| *listed == name);
    line.and_then(|(digest, _)| parse_digest(digest).ok()).ok_or_else(|| {
        Error(format!("{CHECKSUMS} does not list {name:?}: use the files of one release"))
    })
}

/// The URL of a release's directory. `is_authenticated` is whether a key or a digest vouches for
/// the tarball, whatever the transport.
pub fn directory_url(
    base: &str,
    version: &Version,
    is_authenticated: bool,
) -> Result<String, Error> {
    let (scheme, rest) = base.split_once("://").unwrap_or_default();
    let host = rest.split('/').next().unwrap_or_default();

    // The messages do not repeat the URL, which may have a password.
    let problem = match scheme {
        "file" if host.is_empty() && !rest.is_empty() => None,
        "http" | "https" if host.contains('@') || rest.contains(['?', '#']) => {
            Some("credentials and queries are not supported; download the files, and use --file")
        }
        "http" if !is_authenticated => Some("plain HTTP needs --release-public-key or --sha256"),
        "http" | "https" if !host.is_empty() => None,
        _ => Some("expected https://HOST/PATH, http://HOST/PATH or file:///PATH"),
    };
    if let Some(problem) = problem {
        return Err(Error(format!("invalid release URL: {problem}")));
    }

    Ok(format!("{}/v{version}", base.strip_suffix('/').unwrap_or(base)))
}

/// The target of a redirect. HTTPS may lead only to HTTPS.
pub fn redirect_target(url: &str, location: &str) -> Result<String, Error> {
    let next = knarr_gostd_core::url::resolve(url, location);
    match next.starts_with("https://") || next.starts_with("http://") && url.starts_with("http:") {
        true => Ok(next),
        false => Err(Error("refusing a redirect to a URL without HTTPS".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: Version = Version::new(1, 2, 3);

    #[test]
    fn version_has_three_numbers_and_is_safe_in_a_path() {
        assert_eq!(parse_version("v1.2.3"), Ok(VERSION));
        assert!(parse_version("1.2.3-rc.1").unwrap() < VERSION);
        assert!(parse_version("1.10.0").unwrap() > VERSION);
        for invalid in ["", "latest", "1.2", "1.2.3/..", "1.2.3-../a", "1.2.3 "] {
            assert!(parse_version(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn directory_name_must_have_this_architecture() {
        let check = |name| version_of_directory(name, "amd64");
        assert_eq!(check("knarr-1.2.3-linux-amd64"), Ok(VERSION));
        assert_eq!(check("knarr-1.2.3-rc.1-linux-amd64"), parse_version("1.2.3-rc.1"));
        let Error(why) = check("knarr-1.2.3-linux-arm64").unwrap_err();
        assert!(why.ends_with("use knarr-1.2.3-linux-amd64.tar.gz"), "{why}");
        assert!(check("knarr-1.2.3").unwrap_err().0.contains("not a release"));
    }

    #[test]
    fn digest_is_found_only_by_the_exact_name() {
        let a = "a".repeat(64);
        let b = "b".repeat(64);
        let list = format!("{a}  k.tar.gz.old\n{b}  k.tar.gz\nabc  short\n");
        assert_eq!(listed_digest(&list, "k.tar.gz"), Ok(b));
        for name in ["k.tar", "tar.gz", "short", ""] {
            assert!(listed_digest(&list, name).is_err(), "{name}");
        }
    }

    #[test]
    fn plain_http_needs_authentication_and_errors_omit_the_url() {
        let url = |base, is_authenticated| directory_url(base, &VERSION, is_authenticated);
        assert_eq!(url("https://host/a/", false).unwrap(), "https://host/a/v1.2.3");
        assert_eq!(url("file:///a", false).unwrap(), "file:///a/v1.2.3");
        assert_eq!(url("http://host", true).unwrap(), "http://host/v1.2.3");
        assert!(url("http://host", false).is_err());
        for base in ["https://u:secret@host", "https://host?secret", "ftp://secret", "file://a"] {
            assert!(!url(base, true).unwrap_err().0.contains("secret"), "{base}");
        }
    }

    #[test]
    fn redirect_never_leaves_https() {
        assert_eq!(redirect_target("https://a/b/c", "/d?e").unwrap(), "https://a/d?e");
        assert!(redirect_target("http://a/b", "https://c/d").is_ok());
        assert!(redirect_target("https://a/b", "http://a/b").is_err());
        assert_eq!(redirect_target("https://a/b", "//c/d").unwrap(), "https://c/d");
    }

    #[test]
    fn newer_state_format_or_kubernetes_minor_version_converts_the_state() {
        let build = |kubernetes: &str, format: &str| Build {
            version: VERSION,
            kubernetes_version: kubernetes.to_owned(),
            state_format: format.to_owned(),
        };
        let old = build("v1.36.2", "9");
        assert!(!build("v1.36.3", "9").converts_state_of(&old));
        assert!(build("v1.36.2", "10").converts_state_of(&old));
        assert!(build("v1.37.0", "9").converts_state_of(&old));
    }
}
