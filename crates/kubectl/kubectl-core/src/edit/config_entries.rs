//! `kubectl config set-cluster`, `set-context` and `set-credentials`. Only the flags that are given
//! change an entry.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_kubeconfig_core::{AuthProvider, Config, Host, User};

use crate::cli::Invocation;
use crate::syntax::Changes;
use crate::{Error, Result};

fn assign(flags: &Invocation<'_>, flag: &str, field: &mut String) {
    if let Some(value) = flags.given(flag) {
        *field = value.to_string();
    }
}

/// Stores the file of a flag as a path, or with `--embed-certs` as data.
fn assign_file(
    flags: &Invocation<'_>,
    host: &dyn Host,
    flag: &str,
    (path, data): (&mut String, &mut Vec<u8>),
) -> Result<()> {
    match flags.given(flag) {
        None => {}
        // An empty value clears the path. Upstream would store the working directory.
        Some("") => path.clear(),
        Some(file) if flags.is_on("embed-certs") => {
            let failed = |error| format!("could not stat {flag} file {file}: stat {file}: {error}");
            *data = host.read(file).map_err(failed)?;
            path.clear();
        }
        Some(file) => {
            *path = host.absolute(file);
            data.clear();
        }
    }
    Ok(())
}

pub(super) fn set_cluster(
    flags: &Invocation<'_>,
    host: &dyn Host,
    config: &mut Config,
    name: &str,
) -> Result<String> {
    let has_ca = flags.has("certificate-authority");
    let is_insecure = flags.is_on("insecure-skip-tls-verify");
    Error::when(name.is_empty(), "you must specify a non-empty cluster name")?;
    let problem = "you cannot specify a certificate authority and insecure mode at the same time";
    Error::when(is_insecure && has_ca, problem)?;
    let problem = "you must specify a --certificate-authority to embed";
    Error::when(flags.is_on("embed-certs") && !has_ca, problem)?;

    let cluster = config.clusters.entry(name.to_string()).or_default();
    if flags.is_set("server") {
        cluster.tls_server_name.clear();
    }
    assign(flags, "server", &mut cluster.server);
    assign(flags, "tls-server-name", &mut cluster.tls_server_name);
    assign(flags, "proxy-url", &mut cluster.proxy_url);

    if has_ca || flags.is_set("insecure-skip-tls-verify") {
        cluster.insecure_skip_tls_verify = is_insecure;
    }
    let path = &mut cluster.certificate_authority;
    let data = &mut cluster.certificate_authority_data;
    if is_insecure {
        path.clear();
        data.clear();
    }
    assign_file(flags, host, "certificate-authority", (path, data))?;

    Ok(format!("Cluster {name:?} set."))
}

pub(super) fn set_context(
    flags: &Invocation<'_>,
    config: &mut Config,
    name: &str,
) -> Result<String> {
    let name = match (name, flags.is_on("current"), config.current_context.as_str()) {
        ("", false, _) => {
            return Err("you must specify a non-empty context name or --current".into());
        }
        ("", true, "") => return Err("no current context is set".into()),
        ("", true, name) | (name, false, _) => name.to_string(),
        (_, true, _) => return Err("you cannot specify both a context name and --current".into()),
    };
    let outcome = if config.contexts.contains_key(&name) { "modified" } else { "created" };

    let context = config.contexts.entry(name.clone()).or_default();
    assign(flags, "cluster", &mut context.cluster);
    assign(flags, "user", &mut context.user);
    assign(flags, "namespace", &mut context.namespace);
    Ok(format!("Context {name:?} {outcome}."))
}

pub(super) fn set_user(
    flags: &Invocation<'_>,
    host: &dyn Host,
    config: &mut Config,
    name: &str,
) -> Result<String> {
    let has_token = flags.has("token");
    let has_basic = flags.has("username") || flags.has("password");
    Error::when(name.is_empty(), "you must specify a non-empty user name")?;
    Error::when(
        has_token && has_basic,
        "you cannot specify more than one authentication method at the same time: --token, \
         --username/--password",
    )?;
    Error::when(
        flags.is_on("embed-certs") && !flags.has("client-certificate") && !flags.has("client-key"),
        "you must specify a --client-certificate or --client-key to embed",
    )?;

    let user = config.users.entry(name.to_string()).or_default();
    let certificate = (&mut user.client_certificate, &mut user.client_certificate_data);
    assign_file(flags, host, "client-certificate", certificate)?;
    assign_file(flags, host, "client-key", (&mut user.client_key, &mut user.client_key_data))?;

    if has_token {
        user.username.clear();
        user.password.clear();
    } else if has_basic {
        user.token.clear();
    }
    assign(flags, "token", &mut user.token);
    assign(flags, "username", &mut user.username);
    assign(flags, "password", &mut user.password);

    set_provider(flags, user)?;
    set_exec(flags, user)?;
    Ok(format!("User {name:?} set."))
}

fn set_provider(flags: &Invocation<'_>, user: &mut User) -> Result<()> {
    let changes = Changes::parse(flags.list("auth-provider-arg"), "auth-provider-arg")?;
    if let Some(name) = flags.given("auth-provider")
        && user.auth_provider.as_ref().is_none_or(|old| old.name != name)
    {
        user.auth_provider = Some(AuthProvider { name: name.to_string(), config: None });
    }

    let Some(provider) = &mut user.auth_provider else {
        return Error::when(
            flags.is_set("auth-provider-arg"),
            "--auth-provider-arg needs --auth-provider",
        );
    };

    let settings = provider.config.get_or_insert_default();
    settings.retain(|key, _| !changes.remove.contains(key));
    settings.extend(changes.set);
    Ok(())
}

fn set_exec(flags: &Invocation<'_>, user: &mut User) -> Result<()> {
    let changes = Changes::parse(flags.list("exec-env"), "exec-env")?;
    let mode = flags.given("exec-interactive-mode");
    let problem = "invalid interactive mode type, can be only IfAvailable, Never, Always";
    Error::when(!matches!(mode, None | Some("IfAvailable" | "Never" | "Always")), problem)?;

    if let Some(command) = flags.given("exec-command") {
        let exec = user.exec.get_or_insert_default();
        exec.command = command.to_string();
        exec.args = None;
    }
    let Some(exec) = &mut user.exec else {
        let mut names = flags.command.flags.iter().map(|flag| flag.name);
        let stray = names.find(|name| name.starts_with("exec-") && flags.is_set(name));
        return match stray {
            Some(name) => Error::any([format!("--{name} needs --exec-command")].into()),
            None => Ok(()),
        };
    };

    assign(flags, "exec-api-version", &mut exec.api_version);
    assign(flags, "exec-interactive-mode", &mut exec.interactive_mode);
    if !flags.list("exec-arg").is_empty() {
        exec.args = Some(flags.list("exec-arg").to_vec());
    }
    if flags.is_set("exec-provide-cluster-info") {
        exec.provide_cluster_info = flags.is_on("exec-provide-cluster-info");
    }

    if flags.is_set("exec-env") {
        let env = exec.env.get_or_insert_default();
        env.retain(|(name, _)| !changes.remove.contains(name));
        for (name, value) in changes.set {
            match env.iter_mut().find(|(old_name, _)| *old_name == name) {
                Some((_, old_value)) => *old_value = value,
                None => env.push((name, value)),
            }
        }
    }
    Ok(())
}
