//! Converts the `--config` files of upstream's kubelet and kube-proxy to flags, so that one set of
//! rules accepts or refuses both.

use clap::Command;
use knarr_process::fatal::Fatal;
use knarr_process::parse::{read_file, yaml_file};
use knarr_yaml_core::{Document, Node};

use crate::etcd::sources::CommandLine;
use crate::{kube_proxy_config, kubelet_config, upstream_flags};

/// Keeps the agent's configuration file from applying to a component.
const NO_CONFIG: &str = "--config=/dev/null";

/// Without a kubeconfig flag, `kubelet` is another name of `agent`, as in earlier releases.
pub fn resolve_kubelet(root: fn() -> Command, args: &mut [String]) {
    let Some(index) = (1..args.len()).find(|index| args[*index] == "kubelet") else { return };

    let root = root();
    let is_subcommand = |word: &String| word == "help" || root.find_subcommand(word).is_some();
    let follows_subcommand = args[1..index].iter().any(is_subcommand);

    let standalone_flags = ["--kubeconfig", "--bootstrap-kubeconfig", "--help", "-h"];
    let is_standalone = standalone_flags.iter().any(|flag| position(args, flag).is_some());
    if !follows_subcommand && !is_standalone {
        "agent".clone_into(&mut args[index]);
    }
}

/// Replaces `--config` with the flags that its fields stand for.
pub fn expand_config(root: fn() -> Command, line: &mut CommandLine) -> Result<(), Fatal> {
    match line.args.get(1).map(String::as_str) {
        Some("kubelet") => expand_kubelet(line)?,
        Some("kube-proxy") => expand_proxy(line)?,
        _ => return Ok(()),
    }
    upstream_flags::remove(root, line)
}

/// As upstream, flags override the file.
fn expand_kubelet(line: &mut CommandLine) -> Result<(), Fatal> {
    let file = remove_flag(&mut line.args, "--config");
    line.args.push(NO_CONFIG.to_owned());
    let Some(file) = file else { return Ok(()) };

    let Document { root, .. } =
        yaml_file(&file).map_err(|error| Fatal(format!("{file}: {error}")))?;
    if root.get("kind").and_then(Node::text) != Some(kubelet_config::KIND) {
        return Err(Fatal(format!("{file}: expected the kind {}", kubelet_config::KIND)));
    }

    let converted = kubelet_config::convert_for_kubelet(&root);
    refuse(&file, &converted.errors)?;
    if !converted.unused.is_empty() {
        let fields = converted.unused.join(", ");
        line.notes.push(format!("{file}: these fields have no effect in knarr: {fields}"));
    }

    // The file's flags go right after the subcommand, before the typed ones.
    for (flag, _, values) in converted.flags {
        // Feature gates are merged, and a later one wins.
        if flag == "feature-gates" || position(&line.args, &format!("--{flag}")).is_none() {
            line.args.splice(2..2, values.iter().map(|value| format!("--{flag}={value}")));
        }
    }
    Ok(())
}

/// As upstream, the file overrides flags, except for `--hostname-override`.
fn expand_proxy(line: &mut CommandLine) -> Result<(), Fatal> {
    let mut args = line.args.clone();
    let Some(file) = remove_flag(&mut args, "--config") else { return Ok(()) };

    // Other files, and their errors, are those of knarr's own configuration.
    let Ok(bytes) = read_file(&file) else { return Ok(()) };
    let Ok(Document { root, .. }) = Document::strict(&bytes) else { return Ok(()) };
    if root.get("kind").and_then(Node::text) != Some(kube_proxy_config::KIND) {
        return Ok(());
    }

    let (mut flags, errors) = kube_proxy_config::convert(&root);
    refuse(&file, &errors)?;
    flags.entry("proxy-mode").or_insert_with(|| "iptables".to_owned());
    if let Some(name) = remove_flag(&mut args, "--hostname-override") {
        flags.insert("hostname-override", name);
    }

    let is_verbosity = |word: &String| word.starts_with("-v") || word.starts_with("--v");
    for flag in kube_proxy_config::flags() {
        if flag == "v" && args.iter().any(is_verbosity) {
            // A typed verbosity overrides the file too.
            flags.remove(flag);
        } else if remove_flag(&mut args, &format!("--{flag}")).is_some() {
            line.notes.push(format!("--{flag} has no effect: {file} overrides it"));
        }
    }

    args.extend(flags.iter().map(|(flag, value)| format!("--{flag}={value}")));
    args.push(NO_CONFIG.to_owned());
    line.args = args;
    Ok(())
}

fn refuse(file: &str, errors: &[knarr_yaml_core::Error]) -> Result<(), Fatal> {
    let lines: Vec<_> = errors.iter().map(|error| format!("{file}: {error}")).collect();
    if lines.is_empty() { Ok(()) } else { Err(Fatal(lines.join("\n"))) }
}

fn position(args: &[String], flag: &str) -> Option<usize> {
    args.iter().position(|word| word.split('=').next() == Some(flag))
}

/// Removes a flag and returns its value.
fn remove_flag(args: &mut Vec<String>, flag: &str) -> Option<String> {
    let at = position(args, flag)?;
    match args.remove(at).split_once('=') {
        Some((_, value)) => Some(value.to_owned()),
        None => (at < args.len()).then(|| args.remove(at)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments after the subcommand, which parse, or the error.
    fn expand(line: &str, config: &str) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, config).unwrap();
        let path = file.path().to_str().unwrap();
        let args = format!("knarr {line} --config {path}").split(' ').map(Into::into).collect();
        let mut line = CommandLine { args, notes: Vec::new() };
        expand_config(knarr::command, &mut line).map_err(|why| why.0.replace(path, "FILE"))?;
        upstream_flags::remove_switched_off(knarr::command, &mut line.args);
        knarr::check_arguments(&line.args).map_err(|error| error.to_string())?;
        Ok(line.args[2..].join(" "))
    }

    #[test]
    fn kubelet_command_without_a_kubeconfig_runs_the_agent() {
        for (line, expected) in [
            ("knarr kubelet --server=s", "knarr agent --server=s"),
            ("knarr -v 2 kubelet", "knarr -v 2 agent"),
            ("knarr kubelet --kubeconfig k", "knarr kubelet --kubeconfig k"),
            ("knarr up --name kubelet", "knarr up --name kubelet"),
        ] {
            let mut args: Vec<String> = line.split(' ').map(Into::into).collect();
            resolve_kubelet(knarr::command, &mut args);
            assert_eq!(args.join(" "), expected);
        }
    }

    #[test]
    fn flags_override_a_kubelet_configuration() {
        let config = include_str!("kubelet_config/kubeadm.yaml");
        let args = expand("kubelet --kubeconfig=k --rotate-certificates=false", config).unwrap();
        assert!(!args.contains("--rotate-certificates"), "{args}");
        assert!(args.contains("--cgroup-driver=systemd"), "{args}");
        let args = expand("kubelet --kubeconfig=k --healthz-port=1", config).unwrap();
        assert!(args.contains("--client-ca-file=/etc/kubernetes/pki/ca.crt"), "{args}");
        assert!(args.contains("--rotate-certificates") && !args.contains("10248"), "{args}");
        let refused = expand("kubelet --kubeconfig=k --wireguard", config).unwrap_err();
        assert!(refused.contains("wireguard is a setting of `knarr agent`"), "{refused}");
    }

    #[test]
    fn kube_proxy_configuration_overrides_flags() {
        let config = |fields: &str| {
            let head = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration";
            format!("{head}\n{fields}")
        };

        let fields = "hostnameOverride: b\nclusterCIDR: 10.0.0.0/8\nconntrack: {min: null}";
        let args = expand("kube-proxy --hostname-override=a --kubeconfig=k", &config(fields));
        let expected = "--cluster-cidr=10.0.0.0/8 --hostname-override=a --proxy-mode=iptables";
        assert_eq!(args.unwrap(), format!("{expected} {NO_CONFIG}"));

        let args = expand("kube-proxy", &config("conntrack: {maxPerCore: 0}")).unwrap();
        assert!(args.contains("--conntrack-max-per-core=0"), "{args}");

        for (fields, expected) in [
            ("iptables: {masqueradeAll: true}", "--masquerade-all must be false"),
            ("mode: ipvs", "invalid value 'ipvs'"),
            ("mdoe: ''", "FILE: line 3, column 1: unknown field `mdoe`"),
        ] {
            let refused = expand("kube-proxy", &config(fields)).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }
}
