//! Completes the command line with which controller-runtime's envtest starts kube-apiserver.
//!
//! Such a server is temporary and runs beside others. It shares no path with them, and takes no
//! settings from the machine's configuration.

use std::path::Path;

/// The variable of `--envtest-controllers`, the only one that applies.
const CONTROLLERS_VARIABLE: &str = "KNARR_ENVTEST_CONTROLLERS";
/// The client CA that envtest writes into `--cert-dir`. It identifies the caller.
const CLIENT_CA: &str = "client-cert-auth-ca.crt";

/// Replaces envtest's `--cert-dir` with the flags that it implies; `None` for other command lines.
///
/// `run_id` must differ between starts: a suite may reuse its directory with an empty etcd, which
/// a server refuses on its former data directory.
pub fn complete(
    args: &[String],
    mut env: impl Iterator<Item = (String, String)>,
    run_id: i128,
) -> Option<Vec<String>> {
    let [program, command, flags @ ..] = args else { return None };
    let value = |prefix: &str| flags.iter().find_map(|flag| flag.strip_prefix(prefix));
    let dir = value("--cert-dir=")?;
    let client_ca = Path::new(value("--client-ca-file=")?);
    if command != "kube-apiserver" || client_ca != Path::new(dir).join(CLIENT_CA) {
        return None;
    }

    let mut completed = vec![
        program.clone(),
        command.clone(),
        format!("--tls-cert-file={dir}/apiserver.crt"),
        format!("--tls-private-key-file={dir}/apiserver.key"),
        format!("--data-dir={dir}/knarr-{run_id}"),
    ];
    let controllers = env.find(|(name, value)| name == CONTROLLERS_VARIABLE && !value.is_empty());
    completed.extend(controllers.map(|(_, value)| format!("--envtest-controllers={value}")));

    // The suite's own flags come last, and so override these.
    completed.extend(flags.iter().filter(|flag| !flag.starts_with("--cert-dir=")).cloned());
    Some(completed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completed(flags: &str) -> Option<String> {
        let line = format!("knarr kube-apiserver {flags}");
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let env = [(CONTROLLERS_VARIABLE.to_owned(), "1".to_owned())];
        complete(&args, env.into_iter(), 7).map(|args| args[2..].join(" "))
    }

    #[test]
    fn certificates_and_data_are_in_the_cert_dir() {
        let expected = "--tls-cert-file=/t/apiserver.crt --tls-private-key-file=/t/apiserver.key \
                        --data-dir=/t/knarr-7 --envtest-controllers=1 \
                        --client-ca-file=/t/client-cert-auth-ca.crt";
        let found = completed("--cert-dir=/t --client-ca-file=/t/client-cert-auth-ca.crt");
        assert_eq!(found.as_deref(), Some(expected));
    }

    #[test]
    fn other_servers_keep_their_command_line() {
        assert_eq!(completed("--cert-dir=/t --client-ca-file=/t/ca.crt"), None);
        assert_eq!(completed("--cert-dir=/t"), None);
    }
}
