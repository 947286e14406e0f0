//! Kubeconfig files: a cluster's address and CA, and the client's credentials.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::authority::{PkiError, Signed};

/// The part of a kubeconfig that we write and read: one cluster, one user, one context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kubeconfig {
    /// `https://host:port`; knarr's components accept a comma-separated list.
    pub server: String,
    /// The cluster's CA, PEM.
    pub ca: String,
    /// The user's certificate and key; a bearer token is used where this is `None`.
    pub client: Option<Signed>,
    /// A bearer token.
    pub token: Option<String>,
    /// The context's namespace; empty when it names none.
    pub namespace: String,
}

impl Kubeconfig {
    /// Renders it as JSON, which every client reads as YAML. Cluster, user and context are all
    /// called `name`, so that it can be merged with other kubeconfigs.
    pub fn render(&self, name: &str) -> String {
        let encoded = |text: &str| Value::String(STANDARD.encode(text));
        let mut credentials = json!({});
        if let Some(client) = &self.client {
            credentials["client-certificate-data"] = encoded(&client.certificate);
            credentials["client-key-data"] = encoded(&client.key);
        }
        if let Some(token) = &self.token {
            credentials["token"] = token.as_str().into();
        }
        let tree = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{"name": name, "cluster": {
                "server": self.server, "certificate-authority-data": encoded(&self.ca)}}],
            "users": [{"name": name, "user": credentials}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        });
        let mut text = serde_json::to_string_pretty(&tree).expect("a tree has a JSON form");
        text.push('\n');
        text
    }

    /// Reads what the current context of a kubeconfig names.
    ///
    /// # Errors
    /// When a file cannot be read or lacks a part.
    pub fn read(path: &Path) -> Result<Self, PkiError> {
        let text = read(path)?;
        let bad = |why: &str| PkiError::Material(format!("{}: {why}", path.display()));
        let tree: Value = crate::yaml(&text).map_err(|why| bad(&why))?;
        let context = entry(&tree, "context", &tree["current-context"]);
        let cluster = entry(&tree, "cluster", &context["cluster"]);
        let user = entry(&tree, "user", &context["user"]);
        let material = |section: &Value, name: &str| material(path, section, name);
        let certificate = material(user, "client-certificate")?;
        let key = material(user, "client-key")?;
        let server = cluster["server"].as_str().ok_or_else(|| bad("no server"))?;
        let ca = material(cluster, "certificate-authority")?;
        Ok(Self {
            server: server.to_owned(),
            ca: ca.ok_or_else(|| bad("no certificate authority"))?,
            client: certificate.zip(key).map(|(certificate, key)| Signed { certificate, key }),
            token: user["token"].as_str().map(str::to_owned),
            namespace: context["namespace"].as_str().unwrap_or_default().to_owned(),
        })
    }
}

fn read(path: &Path) -> Result<String, PkiError> {
    std::fs::read_to_string(path).map_err(|error| PkiError::Io(path.to_owned(), error))
}

/// The context, cluster or user of a name.
fn entry<'a>(tree: &'a Value, what: &str, name: &Value) -> &'a Value {
    let mut entries = tree[format!("{what}s")].as_array().into_iter().flatten();
    entries.find(|entry| entry["name"] == *name).map_or(&Value::Null, |entry| &entry[what])
}

/// A certificate or key: in the kubeconfig itself, or in a file that it names.
fn material(config: &Path, section: &Value, name: &str) -> Result<Option<String>, PkiError> {
    if let Some(data) = section[format!("{name}-data")].as_str() {
        let text = STANDARD.decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let bad = || PkiError::Material(format!("{}: {name}-data", config.display()));
        return text.map(Some).ok_or_else(bad);
    }
    let file = section[name].as_str().map(|file| config.parent().unwrap_or(config).join(file));
    file.map(|file| read(&file)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_context_counts_and_files_are_found_beside_it() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(dir.path().join("ca.crt"), "CA").expect("written");
        let text = "current-context: b\ncontexts:\n- {name: a, context: {cluster: a, user: a}}\n\
            - {name: b, context: {cluster: c, user: u, namespace: ns}}\nclusters:\n\
            - {name: a, cluster: {server: https://a}}\n\
            - {name: c, cluster: {server: https://c, certificate-authority: ca.crt}}\n\
            users:\n- {name: u, user: {token: t}}\n";
        let file = dir.path().join("config");
        std::fs::write(&file, text).expect("written");
        let read = Kubeconfig::read(&file).expect("read");
        assert_eq!(
            (&*read.server, &*read.ca, read.token.as_deref(), &*read.namespace),
            ("https://c", "CA", Some("t"), "ns")
        );
        assert!(read.client.is_none());
    }
}
