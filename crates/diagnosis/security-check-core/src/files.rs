//! The checks of file modes and owners.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::Status::{Fail, NotApplicable, Pass, Unknown};
use crate::facts::Readable;
use crate::{Check, Outcome, Test};

/// The purpose of a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory of state.
    State,
    /// A private key, an encryption key, or a backup, which holds both.
    Key,
    /// A certificate or a public key.
    Certificate,
    /// A kubeconfig.
    Kubeconfig,
    /// A file with a token or a password.
    Token,
    /// The audit log.
    AuditLog,
    /// A file or directory that determines what knarr runs.
    Configuration,
    /// A CNI configuration or its directory.
    Cni,
}

/// A file or directory that exists, or may exist.
pub struct File {
    /// Its purpose.
    pub kind: Kind,
    /// Its absolute path.
    pub path: String,
    /// The user that knarr runs as, who may own the file beside root.
    pub user: u32,
    /// The mode and the owner's user ID.
    pub metadata: Readable<(u32, u32)>,
}

const PRIVATE: &str = "Run `chmod go-rwx` on each, and `chown` it to the user that runs knarr.";
const PROTECTED: &str = "Run `chmod go-w` on each, and `chown` it to the user that runs knarr.";

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "file-state",
        controls: "1.1.11 1.1.12",
        title: "State directories are private",
        remedy: PRIVATE,
        test: Test::Files(Kind::State),
    },
    Check {
        id: "file-keys",
        controls: "1.1.19 1.1.21",
        title: "Keys are private",
        remedy: PRIVATE,
        test: Test::Files(Kind::Key),
    },
    Check {
        id: "file-certificates",
        controls: "1.1.20 4.1.7 4.1.8",
        title: "Only the owner can change certificates",
        remedy: PROTECTED,
        test: Test::Files(Kind::Certificate),
    },
    Check {
        id: "file-kubeconfigs",
        controls: "1.1.13 1.1.14 1.1.15 1.1.16 1.1.17 1.1.18 4.1.3 4.1.4 4.1.5 4.1.6",
        title: "Kubeconfigs are private",
        remedy: PRIVATE,
        test: Test::Files(Kind::Kubeconfig),
    },
    Check {
        id: "file-tokens",
        controls: "",
        title: "Files with join tokens or passwords are private",
        remedy: PRIVATE,
        test: Test::Files(Kind::Token),
    },
    Check {
        id: "file-audit-log",
        controls: "",
        title: "The audit log is private",
        remedy: PRIVATE,
        test: Test::Files(Kind::AuditLog),
    },
    Check {
        id: "file-configuration",
        controls: "1.1.1 1.1.2 1.1.3 1.1.4 1.1.5 1.1.6 1.1.7 1.1.8 4.1.1 4.1.2 4.1.9 4.1.10",
        title: "Only the owner can change the configuration, manifests and systemd units",
        remedy: PROTECTED,
        test: Test::Files(Kind::Configuration),
    },
    Check {
        id: "file-cni",
        controls: "1.1.9 1.1.10",
        title: "Only the owner can change the CNI configuration",
        remedy: PROTECTED,
        test: Test::Files(Kind::Cni),
    },
    Check {
        id: "command-line-secrets",
        controls: "",
        title: "The command line, which all users can read, has no secret",
        remedy: "Use --token-file, or move the setting to a private configuration file.",
        test: Test::Process(|facts| {
            let met = "No flag has a token or password.";
            let unmet = "A flag has a token or password.";
            Fail.unless(!facts.has_secret_argument, met, unmet)
        }),
    },
];

pub(crate) fn evaluate(kind: Kind, files: &[File]) -> Outcome {
    let (forbidden_bits, access) = match kind {
        Kind::Certificate | Kind::Configuration | Kind::Cni => (0o022, "write access"),
        _ => (0o077, "access"),
    };

    let mut count = 0;
    let mut exposed = Vec::new();
    let mut unreadable = Vec::new();
    for File { path, user, metadata, .. } in files.iter().filter(|file| file.kind == kind) {
        match metadata {
            Ok((mode, owner)) if mode & forbidden_bits != 0 || ![0, *user].contains(owner) => {
                exposed.push(format!("{path}: mode {:04o}, owner {owner}", mode & 0o7777));
            }
            Ok(_) => count += 1,
            Err(error) => unreadable.push(format!("{path}: {error}")),
        }
    }

    let problem = Fail
        .for_any(&format!("Other users have {access} to these:"), exposed)
        .or_else(|| Unknown.for_any("These could not be examined:", unreadable));
    problem.unwrap_or_else(|| match count {
        0 => NotApplicable.because("There is no such file."),
        _ => Pass.because(&format!("Other users have no {access} ({count} examined).")),
    })
}
