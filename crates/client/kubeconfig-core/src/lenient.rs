//! Loading for knarr's own commands and components.
//!
//! Their releases have accepted kubeconfigs that upstream refuses, and an upgrade must not stop a
//! server over one. Each such defect is repaired here and reported as a warning. kubectl does not
//! use this module.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use crate::client_config::{ClientConfig, has_static_credentials};
use crate::error::Error;
use crate::host::Host;
use crate::loader::Sources;
use crate::model::{Cluster, Config, User};
use crate::selection::{Overrides, Selection};

const SECTIONS: [&str; 3] = ["clusters", "users", "contexts"];

/// The connection of a context; of the current one if `context` is empty. It does not fall back to
/// the Pod's ServiceAccount, so a file that is being rewritten cannot change a component's
/// identity.
pub fn load_leniently(
    host: &dyn Host,
    sources: &Sources,
    context: &str,
) -> Result<ClientConfig, Error> {
    let mut unreadable = Vec::new();
    let mut config =
        sources.load_with(host, &mut |tree| decode(tree, &mut unreadable), join_path)?;
    if !context.is_empty() {
        config.current_context = context.into();
    }

    let mut selection = Selection::new(&config, &Overrides::default())?;

    // An unreadable entry is an error only if it is in use. The order is that of `SECTIONS`.
    let in_use = [&selection.context.cluster, &selection.context.user, &config.current_context];
    for entry in unreadable {
        let mut used_entries = SECTIONS.into_iter().zip(in_use);
        if used_entries.any(|used| used == (entry.section, &entry.name)) {
            return Err(entry.error.into());
        }
    }

    let mut warnings = repair_cluster(&mut selection.cluster);
    warnings.extend(repair_user(&mut selection.user));
    let mut resolved = ClientConfig::new(host, &selection, "")?;
    resolved.warnings.extend(warnings);
    Ok(resolved)
}

/// An entry that was skipped. That is an error only if the current context uses it.
struct Unreadable {
    section: &'static str,
    name: String,
    error: String,
}

/// Reads each entry by itself. Of entries with the same name, the first counts.
fn decode(tree: &Value, unreadable: &mut Vec<Unreadable>) -> Result<Config, String> {
    if !tree.is_object() {
        return Config::from_tree(tree);
    }

    let mut readable = json!({"current-context": as_name(&tree["current-context"])});
    for section in SECTIONS {
        let mut names = Vec::new();
        let mut entries = Vec::new();
        for entry in tree[section].as_array().into_iter().flatten().filter(|it| it.is_object()) {
            let name = as_name(&entry["name"]);
            let entry = with_string_names(entry.clone());
            if names.contains(&name) {
                continue;
            }
            names.push(name.clone());

            match require_ca(&entry).and_then(|()| Config::from_tree(&json!({section: [entry]}))) {
                Ok(_) => entries.push(entry),
                Err(error) => unreadable.push(Unreadable { section, name, error }),
            }
        }
        readable[section] = entries.into();
    }

    Config::from_tree(&readable)
}

/// An empty CA is more likely a failed template than a wish to trust the system's CAs.
fn require_ca(entry: &Value) -> Result<(), String> {
    let cluster = &entry["cluster"];
    let has_other = cluster["certificate-authority"].as_str().is_some_and(|file| !file.is_empty())
        || cluster["insecure-skip-tls-verify"] == true;
    if cluster["certificate-authority-data"] == "" && !has_other {
        return Err(
            "certificate-authority-data is empty; remove it to trust the system's CAs".into()
        );
    }
    Ok(())
}

/// Joins paths without cleaning `..`, which the kernel resolves through symlinks.
fn join_path(dir: &str, file: &str) -> String {
    if file.is_empty() || file.starts_with('/') {
        file.to_string()
    } else {
        format!("{dir}/{file}")
    }
}

/// Reads a name as text. YAML parses an unquoted name such as `1` or `no` as another type.
fn as_name(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(name) => name.to_string(),
        other => other.to_string(),
    }
}

fn with_string_names(mut entry: Value) -> Value {
    for pointer in ["/name", "/context/cluster", "/context/user", "/context/namespace"] {
        if let Some(name) = entry.pointer_mut(pointer) {
            *name = as_name(name).into();
        }
    }
    entry
}

/// Drops a path that embedded data overrides.
fn prefer_data(field: &str, file: &mut String, data: &[u8]) -> Option<String> {
    (!file.is_empty() && !data.is_empty()).then(|| {
        file.clear();
        format!("{field} is ignored because {field}-data is set")
    })
}

fn repair_cluster(cluster: &mut Cluster) -> Vec<String> {
    let file = &mut cluster.certificate_authority;
    let data = &cluster.certificate_authority_data;
    let mut warnings = Vec::from_iter(prefer_data("certificate-authority", file, data));

    if (!file.is_empty() || !data.is_empty()) && cluster.insecure_skip_tls_verify {
        cluster.insecure_skip_tls_verify = false;
        warnings.push("insecure-skip-tls-verify is ignored because a CA is set".into());
    }

    // With `socks5`, the proxy resolves names too.
    if let Some(rest) = cluster.proxy_url.strip_prefix("socks5h:") {
        cluster.proxy_url = format!("socks5:{rest}");
    }
    if cluster.unsupported_proxy_scheme().is_some() {
        cluster.proxy_url.clear();
        warnings.push("proxy-url is ignored because it is not http, https or socks5".into());
    }
    warnings
}

fn repair_user(user: &mut User) -> Vec<String> {
    let mut warnings = Vec::from_iter(prefer_data(
        "client-certificate",
        &mut user.client_certificate,
        &user.client_certificate_data,
    ));
    warnings.extend(prefer_data("client-key", &mut user.client_key, &user.client_key_data));

    if user.has_certificate() && !user.has_key() {
        user.client_certificate.clear();
        user.client_certificate_data.clear();
        warnings.push("client-certificate is ignored because client-key is missing".into());
    }

    if user.has_basic_auth() && !user.token.is_empty() {
        user.username.clear();
        user.password.clear();
        warnings.push("username and password are ignored because token is set".into());
    }

    if has_static_credentials(user) && (user.exec.is_some() || user.auth_provider.is_some()) {
        (user.exec, user.auth_provider) = (None, None);
        warnings.push("exec and auth-provider are ignored because credentials are set".into());
    }

    if user.impersonates_nobody() {
        user.impersonate_uid.clear();
        user.impersonate_groups.clear();
        user.impersonate_extra.clear();
        warnings.push("as-uid, as-groups and as-user-extra are ignored without as".into());
    }
    warnings
}
