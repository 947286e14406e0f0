//! `kubectl version` and `kubectl cluster-info`.

use alloc::format;
use alloc::string::{String, ToString};

use knarr_api_core::json::text;
use knarr_json_core::{Value, json};
use knarr_printers_core::yaml;

/// The release whose output `knarr-kustomize-core` reproduces.
const KUSTOMIZE: &str = "v5.8.1";

/// The major and minor number of a version such as `v1.36.2+knarr0.2.0`.
fn numbers(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.trim_start_matches('v').split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// The output of `version`. `server` is the answer of `/version`.
pub fn versions(format: &str, client: &str, platform: &str, server: Option<&Value>) -> String {
    let (major, minor) = numbers(client).unwrap_or_default();
    let client_version = json!({
        "major": major.to_string(), "minor": minor.to_string(), "gitVersion": client,
        "gitCommit": "", "gitTreeState": "", "buildDate": "", "goVersion": "", "compiler": "rustc",
        "platform": platform,
    });

    let mut versions = json!({"clientVersion": client_version, "kustomizeVersion": KUSTOMIZE});
    let mut lines = format!("Client Version: {client}\nKustomize Version: {KUSTOMIZE}\n");
    if let Some(server) = server {
        versions["serverVersion"] = server.clone();
        lines += &format!("Server Version: {}\n", text(server, "/gitVersion"));
    }

    match format {
        "json" => format!("{versions:#}\n"),
        "yaml" => format!("{}\n", yaml::to_string(&versions)),
        _ => lines,
    }
}

/// The warning for a server that is more than one minor version away.
pub fn skew_warning(client: &str, server: &Value) -> Option<String> {
    let (client_major, client_minor) = numbers(client)?;
    let (server_major, server_minor) = numbers(text(server, "/gitVersion"))?;
    if client_major == server_major && client_minor.abs_diff(server_minor) <= 1 {
        return None;
    }

    Some(format!(
        "Warning: version difference between client ({client_major}.{client_minor}) and server \
             ({server_major}.{server_minor}) exceeds the supported minor version skew of +/-1"
    ))
}

/// A Service's URL: its load balancer, or the API server's proxy.
pub fn service_line(server: &str, service: &Value) -> String {
    let name = text(service, "/metadata/name");
    let namespace = text(service, "/metadata/namespace");
    let ingress = &service["status"]["loadBalancer"]["ingress"][0];
    let ports = &service["spec"]["ports"];

    let link = if let Some(host) = ingress["ip"].as_str().or(ingress["hostname"].as_str()) {
        let ports = knarr_api_core::json::elements(ports);
        ports.map(|port| format!("http://{host}:{} ", port["port"])).collect()
    } else {
        let address = match text(&ports[0], "/name") {
            port if port == "https" || ports[0]["port"] == 443 => format!("https:{name}:{port}"),
            "" => name.to_string(),
            port => format!("{name}:{port}"),
        };
        format!("{server}/api/v1/namespaces/{namespace}/services/{address}/proxy")
    };

    let title = service["metadata"]["labels"]["kubernetes.io/name"].as_str().unwrap_or(name);
    format!("{title} is running at {link}")
}
