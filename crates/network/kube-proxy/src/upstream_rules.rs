//! Removes the Service rules that upstream's kube-proxy left. They would keep sending connections
//! to endpoints that are gone, and rejecting those to Services that had none.
//!
//! The kubelet's chains, and those that only accept or masquerade, stay.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use tracing::{info, warn};

/// The entry chains. Built-in chains jump to them, so they are flushed instead of deleted.
const ENTRY_CHAINS: [&str; 4] =
    ["KUBE-SERVICES", "KUBE-NODEPORTS", "KUBE-EXTERNAL-SERVICES", "KUBE-PROXY-FIREWALL"];
/// The prefixes of the chains of one Service or endpoint.
const SERVICE_CHAINS: [&str; 5] = ["KUBE-SVC-", "KUBE-SVL-", "KUBE-EXT-", "KUBE-FW-", "KUBE-SEP-"];

/// Removes the rules; this blocks. A failure is only logged, because the proxy still works until an
/// endpoint changes.
pub(crate) fn remove() {
    let results = [
        ("iptables", remove_chains("iptables")),
        ("ip6tables", remove_chains("ip6tables")),
        ("nft", remove_tables()),
    ];

    for (program, result) in results {
        match result {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                info!(program, "not installed; not looking for rules of upstream's kube-proxy");
            }
            Err(error) => warn!(
                program,
                %error,
                "failed to remove the rules of upstream's kube-proxy; run its --cleanup"
            ),
        }
    }
}

fn remove_chains(program: &str) -> io::Result<()> {
    let saved = output(&format!("{program}-save"), &[], "")?;
    let script = restore_script(&saved);
    output(&format!("{program}-restore"), &["--wait", "--noflush"], &script).map(drop)
}

fn remove_tables() -> io::Result<()> {
    let tables = output("nft", &["list", "tables"], "")?;
    let proxy_tables = tables.lines().filter(|line| line.ends_with(" kube-proxy"));
    let script: String = proxy_tables.map(|table| format!("delete {table}\n")).collect();
    output("nft", &["-f", "-"], &script).map(drop)
}

fn output(program: &str, args: &[&str], input: &str) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().expect("it is piped").write_all(input.as_bytes())?;
    let done = child.wait_with_output()?;
    match done.status.success() {
        true => Ok(String::from_utf8_lossy(&done.stdout).into_owned()),
        false => Err(io::Error::other(String::from_utf8_lossy(&done.stderr).into_owned())),
    }
}

/// The input of `iptables-restore --noflush`, for which declaring a chain empties it.
fn restore_script(saved: &str) -> String {
    let is_of_service = |chain: &&str| SERVICE_CHAINS.iter().any(|it| chain.starts_with(it));
    let mut script = String::new();
    for table in saved.split("\nCOMMIT") {
        let Some(header) = table.lines().find(|line| line.starts_with('*')) else { continue };
        let chains = table.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next());
        let proxy_chains =
            chains.filter(|chain| ENTRY_CHAINS.contains(chain) || is_of_service(chain));

        let emptied: String =
            proxy_chains.clone().map(|chain| format!(":{chain} - [0:0]\n")).collect();
        let deleted: String =
            proxy_chains.filter(is_of_service).map(|it| format!("-X {it}\n")).collect();
        if !emptied.is_empty() {
            script += &format!("{header}\n{emptied}{deleted}COMMIT\n");
        }
    }
    script
}
