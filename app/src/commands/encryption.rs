//! `knarr encryption`: rotates the keys of encryption at rest.
//!
//! A key encrypts only after every running server has loaded it, and is removed only after every
//! object has been rewritten without it. No command starts with a file that cannot decrypt every
//! object: it would ask to copy that file over the servers' newer keys.

mod undecryptable;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use knarr_api_core::json::{items, text};
use knarr_api_core::{Method, Reason, encoded};
use knarr_apiserver::config_hash;
use knarr_client::discovery::{self, Served};
use knarr_client::{Client, PatchType};
use knarr_components::storage::random_bytes;
use knarr_config::storage::own_encryption_file;
use knarr_diagnosis_core::server_status::{MISSING_KEY, NAME, NAMESPACE};
use knarr_encryption_core::{Configuration, rotation};
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_network_api_core::traffic;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::interrupt::AtomicStep;
use knarr_process::parse::read_file;
use knarr_yaml_core::Document;

use crate::commands::token::{Cluster, ClusterFlags};

/// A server reloads its file every five seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(250);
const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// Flags of `knarr encryption`.
#[derive(Clone, Debug, Args)]
pub(crate) struct EncryptionFlags {
    #[command(subcommand)]
    command: EncryptionCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum EncryptionCommand {
    /// Show the names of the keys, and whether the servers have loaded them.
    Status(KeyFlags),
    /// Add a key, encrypt with it, and rewrite all encrypted objects.
    ///
    /// The old keys stay, to read history and backups.
    Rotate(KeyFlags),
    /// Rewrite all objects that are not encrypted with the current key.
    Rewrite(KeyFlags),
    /// Rewrite all objects, and delete the old keys.
    Prune {
        #[command(flatten)]
        keys: KeyFlags,
        #[command(flatten)]
        confirm: ConfirmFlags,
    },
}

#[derive(Clone, Debug, Args)]
struct KeyFlags {
    /// The server's `EncryptionConfiguration` [default: DATA_DIR/pki/encryption.json].
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// A server's `EncryptionConfiguration`.
struct Keys {
    cluster: Cluster,
    file: PathBuf,
    text: Vec<u8>,
    tree: Value,
}

pub(crate) async fn run(flags: EncryptionFlags) -> Result<(), Fatal> {
    match flags.command {
        EncryptionCommand::Status(keys) => {
            let keys = keys.open()?;
            for names in rotation::names(&keys.tree) {
                println!(
                    "Keys in {} (the first encrypts): {}",
                    keys.file.display(),
                    names.join(", ")
                );
            }
            keys.refuse_undecryptable("status").await?;
            keys.wait_for_servers(Duration::ZERO, "status").await?;
            println!("All ready servers have loaded this configuration.");
            keys.warn_of_absent().await
        }
        EncryptionCommand::Rotate(keys) => keys.open_to_change("rotate").await?.rotate().await,
        EncryptionCommand::Rewrite(keys) => {
            keys.open_to_change("rewrite").await?.rewrite("rewrite").await
        }
        EncryptionCommand::Prune { keys, confirm } => {
            keys.open_to_change("prune").await?.prune(confirm).await
        }
    }
}

impl KeyFlags {
    async fn open_to_change(self, command: &str) -> Result<Keys, Fatal> {
        let keys = self.open()?;
        let checked = keys.refuse_undecryptable(command).await;
        checked.map_err(|why| Fatal(format!("nothing was changed: {why}")))?;
        Ok(keys)
    }

    fn open(self) -> Result<Keys, Fatal> {
        let cluster = self.cluster.connect()?;
        let file = self.encryption_provider_config.unwrap_or(own_encryption_file(&cluster.data));
        let text = read_file(&file).map_err(|error| {
            Fatal(format!(
                "failed to read {}: {error}; start the server with --secrets-encryption, or set \
                 --encryption-provider-config",
                file.display()
            ))
        })?;

        let parse = || -> Result<Value, String> {
            let document = Document::strict(&text)?;
            document.decode_with(|tree| Configuration::read(tree))?;
            Ok(document.root.to_json()?)
        };
        let tree = parse().map_err(|error| Fatal(format!("{}: {error}", file.display())))?;
        Ok(Keys { cluster, file, text, tree })
    }
}

impl Keys {
    async fn rotate(mut self) -> Result<(), Fatal> {
        if rotation::names(&self.tree).is_empty() {
            return Err(Fatal(
                "no rule begins with a provider that has keys; with KMS, rotate the key there and \
                 run `knarr encryption rewrite`"
                    .to_owned(),
            ));
        }

        // Proves that this is the servers' file.
        self.wait_for_servers(RELOAD_TIMEOUT, "rotate").await?;
        let now = knarr_os::clock::now().as_second();
        let secret = random_bytes()?;
        self.edit(|tree| rotation::add(tree, now, &secret))?;

        // Every server must be able to read with the new key before any writes with it.
        self.wait_for_servers(RELOAD_TIMEOUT, "rotate").await?;
        self.edit_with_tokens(rotation::promote).await?;
        self.rewrite("rewrite").await?;

        println!(
            "The old keys still read history and backups; `knarr encryption prune` deletes them."
        );
        self.warn_of_absent().await
    }

    async fn warn_of_absent(&self) -> Result<(), Fatal> {
        for member in self.cluster.absent_members().await? {
            let file = self.file.display();
            println!("warning: member {member} is down or behind: make sure that it has {file}");
        }
        for (server, _) in self.servers_without_key().await? {
            println!(
                "warning: server {server} lacks a key and is not ready: make sure that it has the \
                 keys of {}, and restart it unless it reloads them",
                self.file.display()
            );
        }
        Ok(())
    }

    /// The servers that [`Self::wait_for_servers`] misses, because they have left the Service.
    /// Each comes with the storage key of an object that it cannot decrypt.
    async fn servers_without_key(&self) -> Result<Vec<(String, String)>, Fatal> {
        let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps/{NAME}");
        let status = match discovery::get(&self.cluster.client, &path).await {
            Err(error) if error.is(Reason::NotFound) => return Ok(Vec::new()),
            status => status?,
        };

        let entries = status["data"].as_object().into_iter().flatten();
        let servers = entries.filter_map(|(key, object)| {
            Some((key.strip_prefix(MISSING_KEY)?.to_owned(), object.as_str()?.to_owned()))
        });
        Ok(servers.collect())
    }

    /// Refuses to proceed while a member is down, as it may still encrypt with an old key.
    async fn refuse_absent(&self) -> Result<(), Fatal> {
        match self.cluster.absent_members().await?.join(", ") {
            none if none.is_empty() => Ok(()),
            absent => Err(Fatal(format!(
                "no key was deleted, because these members are down or behind: {absent}; copy {} \
                 to them and start them, or run `knarr sites remove`",
                self.file.display()
            ))),
        }
    }

    async fn prune(mut self, confirm: ConfirmFlags) -> Result<(), Fatal> {
        // The first key of each rule is the current one.
        let old_keys: Vec<_> =
            rotation::names(&self.tree).into_iter().flat_map(|it| it.into_iter().skip(1)).collect();
        if old_keys.is_empty() {
            println!("There are no old keys.");
            return Ok(());
        }

        let effect = format!(
            "This deletes the keys {} from {}.\nObjects that they encrypted in history and in \
             earlier backups can then be read only with a backup's copy of the keys.",
            old_keys.join(", "),
            self.file.display()
        );
        self.refuse_absent().await?;

        if confirm.confirm(&effect, Unattended::Refuse)? {
            self.rewrite("prune").await?;
            self.refuse_absent().await?;
            self.edit_with_tokens(rotation::prune).await?;
            self.wait_for_servers(RELOAD_TIMEOUT, "status").await?;
            println!("Deleted the keys {}.", old_keys.join(", "));
        }
        Ok(())
    }

    /// As [`Self::edit`], and replaces the server tokens, which hand the keys to new servers.
    async fn edit_with_tokens(&mut self, change: impl FnOnce(&mut Value)) -> Result<(), Fatal> {
        let _step = AtomicStep::begin()?;
        self.edit(change)?;
        self.cluster.replace_server_tokens().await
    }

    /// Changes the file, and its copies in the child servers of `up --servers`.
    fn edit(&mut self, change: impl FnOnce(&mut Value)) -> Result<(), Fatal> {
        let before = self.tree.clone();
        change(&mut self.tree);
        if self.tree == before {
            return Ok(());
        }
        if read_file(&self.file)? != self.text {
            let file = self.file.display();
            return Err(Fatal(format!("{file} was changed meanwhile: run the command again")));
        }

        self.text = match self.file.extension().is_some_and(|ending| ending == "json") {
            true => format!("{:#}\n", self.tree).into(),
            false => knarr_yaml_core::to_string(&self.tree).into(),
        };

        let mut files = Vec::new();
        let is_managed = self.file == own_encryption_file(&self.cluster.data);
        if is_managed {
            let children = knarr_os::paths::servers(&self.cluster.data);
            files.extend(children.iter().map(|data| own_encryption_file(data)));
        }
        files.push(self.file.clone());

        let _step = AtomicStep::begin()?;
        for file in files {
            let file = std::fs::canonicalize(file)?;
            let owner = rustix::fs::stat(&file)?;
            knarr_pki::write_private(&file, &self.text)?;
            // The server need not run as root.
            std::os::unix::fs::chown(&file, Some(owner.st_uid), Some(owner.st_gid))?;
        }
        Ok(())
    }

    /// Waits until each running server reports the file's hash. `command` resumes after a failure.
    async fn wait_for_servers(&self, timeout: Duration, command: &str) -> Result<(), Fatal> {
        let Cluster { client, config, .. } = &self.cluster;
        let deadline = Instant::now() + timeout;

        for server in discovery::servers(client, &config.server).await? {
            let client = self.connect(&server)?;
            while !self.is_loaded_by(&server, &client).await? {
                if Instant::now() >= deadline {
                    let file = self.file.display();
                    return Err(Fatal(format!(
                        "{server} has not loaded {file}: {}, restart the servers without automatic \
                         reload, and run `knarr encryption {command}`",
                        self.how_to_share().await?
                    )));
                }
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(())
    }

    /// Without a local store, and behind a virtual IP, nothing shows whether a server that lacks a
    /// key is this one.
    async fn how_to_share(&self) -> Result<String, Fatal> {
        let has_store = knarr_os::paths::store(&self.cluster.data).try_exists()?;
        Ok(match self.servers_without_key().await?.first().filter(|_| !has_store) {
            Some((server, _)) => format!(
                "server {server} lacks a key, so first replace its outdated file with that of a \
                 ready server"
            ),
            None => "copy the file to any other servers".to_owned(),
        })
    }

    fn connect(&self, server: &str) -> Result<Client, Fatal> {
        let config = Kubeconfig { server: server.to_owned(), ..self.cluster.config.clone() };
        Ok(Client::connect(&config)?)
    }

    async fn is_loaded_by(&self, server: &str, client: &Client) -> Result<bool, Fatal> {
        let metrics = client.send(Method::Get, "/metrics", "text/plain", Default::default()).await;
        let failed = |error| Fatal(format!("failed to ask {server} for its keys: {error}"));
        Ok(String::from_utf8_lossy(&metrics.map_err(failed)?).contains(&config_hash(&self.text)))
    }

    async fn rewrite(&self, command: &str) -> Result<(), Fatal> {
        self.wait_for_servers(RELOAD_TIMEOUT, command).await?;
        let config = Configuration::read(&self.tree).map_err(Fatal)?;

        // Any failure ends the command: `prune` would delete the key of a skipped object.
        for resource in self.stored_resources(command).await? {
            if is_encrypted(&config, &resource) {
                let count = rewrite(&self.cluster.client, &resource).await.map_err(|error| {
                    Fatal(format!("{error}; fix that, and run `knarr encryption {command}`"))
                })?;
                println!("{}: {count} objects use the current key", resource.plural);
            }
        }
        Ok(())
    }

    /// One version of each resource whose objects are in this cluster's store.
    async fn stored_resources(&self, command: &str) -> Result<Vec<Served>, Fatal> {
        let client = &self.cluster.client;
        let groups = discovery::get(client, "/apis").await?;
        let versions = items(&groups, "/groups").flat_map(|group| items(group, "/versions"));
        let versions = ["v1"].into_iter().chain(versions.map(|it| text(it, "/groupVersion")));
        let services = discovery::get(client, API_SERVICES).await?;

        let mut stored: Vec<Served> = Vec::new();
        for version in versions.filter(|version| is_stored_here(&services, version)) {
            let resources = discovery::resources(client, version).await?;
            if resources.is_empty() {
                return Err(Fatal(format!(
                    "the server lists {version}, but no resource of it; run \
                     `knarr encryption {command}` again"
                )));
            }

            for resource in resources {
                let has = |verb: &str| resource.verbs.iter().any(|it| it == verb);
                let is_same =
                    |it: &Served| it.group == resource.group && it.plural == resource.plural;
                if has("list") && has("patch") && !stored.iter().any(is_same) {
                    stored.push(resource);
                }
            }
        }
        Ok(stored)
    }
}

fn is_encrypted(config: &Configuration, resource: &Served) -> bool {
    !config.providers(&resource.group, &resource.plural).is_empty()
}

/// Whether this cluster's store has the objects of an API version. An aggregated API keeps its own,
/// and the custom metrics API has none.
fn is_stored_here(services: &Value, version: &str) -> bool {
    let Some((group, name)) = version.split_once('/') else { return true };
    let is_aggregated = items(services, "/items").any(|it| {
        it["spec"]["service"].is_object()
            && (text(it, "/spec/group"), text(it, "/spec/version")) == (group, name)
    });
    !is_aggregated && group != traffic::GROUP
}

/// Rewrites a resource's objects unchanged. The API server re-encrypts those that are not under the
/// current key.
async fn rewrite(client: &Client, resource: &Served) -> Result<usize, Fatal> {
    let mut count = 0;
    let mut token = String::new();
    let empty = json!({});

    loop {
        let target = format!("{}?limit=200&continue={}", resource.collection(), encoded(&token));
        let page = discovery::get(client, &target).await?;
        for object in items(&page, "/items") {
            let path = resource
                .object(text(object, "/metadata/namespace"), text(object, "/metadata/name"));
            let merge = PatchType::Merge.media_type();
            match discovery::send(client, Method::Patch, &path, merge, &empty).await {
                Err(error) if error.is(Reason::NotFound) => {}
                Err(error) => return Err(Fatal(format!("failed to rewrite {path}: {error}"))),
                Ok(_) => count += 1,
            }
        }

        text(&page, "/metadata/continue").clone_into(&mut token);
        if token.is_empty() {
            return Ok(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aggregated_and_custom_metrics_apis_are_not_stored_here() {
        let services = json!({"items": [{"spec": {"group": "apps", "version": "v1"}},
            {"spec": {"group": "a.example", "version": "v1", "service": {"name": "a"}}}]});
        for version in ["v1", "apps/v1", "a.example/v2"] {
            assert!(is_stored_here(&services, version), "{version}");
        }
        for version in ["a.example/v1", "custom.metrics.k8s.io/v1beta2"] {
            assert!(!is_stored_here(&services, version), "{version}");
        }
    }
}
