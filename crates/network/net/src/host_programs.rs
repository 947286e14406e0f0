//! Runs the programs of the host's firewall. A host that has their rules usually has them too.

use std::io;
use std::process::{Command, Stdio};

use knarr_kube_proxy_core::Family;

/// The kernel interface of an `iptables` program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Variant {
    Nft,
    Legacy,
}

impl Variant {
    pub(crate) fn name(self) -> &'static str {
        if self == Self::Nft { "nft" } else { "legacy" }
    }
}

/// Runs a program, and returns its output if it succeeds. The error names the program.
pub(crate) fn run(program: &str, args: &[&str]) -> io::Result<String> {
    let search = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let output = Command::new(program).env("PATH", search).args(args).stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;

    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program}: {}", message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The name of a family's program.
pub(crate) fn iptables_name(family: Family) -> &'static str {
    if family == Family::V4 { "iptables" } else { "ip6tables" }
}

/// Runs a variant of `iptables`, which has the plain name where it is the only one.
pub(crate) fn iptables(family: Family, variant: Variant, args: &[&str]) -> io::Result<String> {
    let plain = iptables_name(family);
    let args = [&["-w", "5"], args].concat();
    let is_plain = || {
        run(plain, &["-V"]).is_ok_and(|it| it.contains("nf_tables") == (variant == Variant::Nft))
    };

    match run(&format!("{plain}-{}", variant.name()), &args) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_plain() => run(plain, &args),
        result => result,
    }
}
