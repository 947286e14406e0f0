//! Applies the manifests directory by server-side apply: at start, after an in-place restore, and
//! when a file changes. `knarr_manifests_core` decides what is pruned.

mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use knarr_api_core::json::items;
use knarr_api_core::{Method, ObjectKey, Reason, Resource, encoded};
use knarr_client::discovery::{self, Served};
use knarr_client::{Client, ClientError};
use knarr_json_core::{Value, json};
use knarr_manifests_core::{
    FIELD_MANAGER, LABEL, NAMESPACE, Reference, State, Status, annotated, is_prunable, parse,
};
use knarr_os::paths::read_file;
use tokio::sync::watch;
use tracing::{info, warn};

use self::files::{Listing, Stamp};

/// The user in audit logs.
pub const USER: &str = "system:knarr-manifests";
const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
const APPLY: &str = "application/apply-patch+yaml";
/// A change is applied once two listings agree, so that a file is not read while it is written.
const POLL: Duration = Duration::from_secs(1);
/// Pruning waits until the directory has been unchanged this long: a writer may stall between two
/// documents, and an object may be on its way to another file.
const SETTLE: Duration = Duration::from_secs(10);
const MAX_RETRY: Duration = Duration::from_secs(60);
/// The most errors in a file's status.
const MAX_ERRORS: usize = 10;
/// The most characters of one error, since a ConfigMap has a size limit.
const MAX_ERROR: usize = 1000;

/// Follows a directory. `host_name` identifies this server in the status of its files, and
/// `restored` signals an in-place restore. Never returns.
pub async fn run(
    dir: PathBuf,
    client: Client,
    host_name: fn() -> String,
    mut restored: watch::Receiver<()>,
) {
    let mut previous = files::list(&dir);
    let mut reconciled = None;
    let mut applier = Applier::new(dir, client, host_name);
    let mut retry_at = None::<Instant>;
    let mut backoff = POLL;
    let mut changed_at = Instant::now();

    loop {
        if restored.has_changed().unwrap_or(false) {
            restored.mark_unchanged();
            applier.applied.clear();
            reconciled = None;
        }

        let listing = files::list(&applier.dir);
        let is_new = reconciled.as_ref() != Some(&listing);
        // A listing is applied only once two polls in a row have seen it.
        if listing != previous {
            changed_at = Instant::now();
        } else if is_new || retry_at.is_some_and(|due| due <= Instant::now()) {
            let is_settled = changed_at.elapsed() >= SETTLE;
            let is_done = applier.reconcile(&listing, is_settled).await.unwrap_or_else(|error| {
                warn!(%error, "failed to record the status of manifests; will retry");
                false
            });
            backoff = if is_new { POLL } else { MAX_RETRY.min(backoff * 2) };
            retry_at = (!is_done).then(|| Instant::now() + backoff);
            reconciled = Some(listing.clone());
        }

        previous = listing;
        tokio::time::sleep(POLL).await;
    }
}

/// Applies a directory without following it, and returns the status of each file. A file may need
/// the namespace or the CRD of a later one, so there are two passes. Objects of the `dry_run` kinds
/// are only validated.
///
/// # Errors
/// The status cannot be read or stored.
pub async fn apply_once(
    dir: PathBuf,
    client: Client,
    dry_run: &'static [&str],
) -> Result<Vec<Status>, ClientError> {
    let listing = files::list(&dir);
    let mut applier = Applier::new(dir, client, String::new);
    applier.dry_run = dry_run;
    if !applier.reconcile(&listing, true).await? {
        applier.reconcile(&listing, true).await?;
    }

    let selector = format!("labelSelector={}", encoded(LABEL));
    let maps = applier.client.list(CONFIG_MAPS, NAMESPACE, &selector).await?;
    Ok(items(&maps, "/items").filter_map(Status::read).collect())
}

struct Applier {
    dir: PathBuf,
    client: Client,
    host_name: fn() -> String,
    dry_run: &'static [&'static str],
    /// The files that need no more work.
    applied: BTreeMap<String, Stamp>,
    /// Discovery by API version, for one pass.
    served: BTreeMap<String, Vec<Served>>,
}

/// The content of the whole directory.
struct Manifests {
    files: BTreeMap<String, Result<Vec<Value>, String>>,
    /// Every object that a file names, in the order of the files.
    named: Vec<(String, Reference)>,
    /// The objects of files that only other servers have.
    elsewhere: Vec<Reference>,
    /// Whether the directory has been unchanged for [`SETTLE`].
    is_settled: bool,
}

impl Manifests {
    fn references(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Reference> {
        self.named.iter().filter(|(file, _)| is_wanted(file)).map(|it| it.1.clone()).collect()
    }
}

impl Applier {
    fn new(dir: PathBuf, client: Client, host_name: fn() -> String) -> Self {
        Self {
            dir,
            client,
            host_name,
            dry_run: &[],
            applied: BTreeMap::new(),
            served: BTreeMap::new(),
        }
    }

    fn read(
        &self,
        listing: &Listing,
        statuses: &BTreeMap<String, Status>,
        server: &str,
    ) -> Manifests {
        let mut files = BTreeMap::new();
        for (file, stamp) in listing {
            let content = match stamp {
                Ok(_) => read_file(self.dir.join(file)).map_err(|error| error.to_string()),
                Err(error) => Err(error.clone()),
            };
            let objects = content.and_then(|bytes| parse(&bytes));
            files.insert(file.clone(), objects);
        }

        let mut named = Vec::new();
        for (file, parsed) in &files {
            let Ok(objects) = parsed else { continue };
            named.extend(objects.iter().map(|object| (file.clone(), Reference::of(object))));
        }

        let on_other_servers = statuses.values().filter(|status| {
            status.server != server
                && status.state != State::Missing
                && !listing.contains_key(&status.file)
        });
        let elsewhere = on_other_servers.flat_map(|status| status.objects.clone()).collect();

        Manifests { named, files, elsewhere, is_settled: false }
    }

    /// Returns whether nothing is left to retry.
    async fn reconcile(
        &mut self,
        listing: &Listing,
        is_settled: bool,
    ) -> Result<bool, ClientError> {
        self.served.clear();
        self.applied.retain(|file, stamp| listing.get(file) == Some(&Ok(*stamp)));

        let selector = format!("labelSelector={}", encoded(LABEL));
        let maps = self.client.list(CONFIG_MAPS, NAMESPACE, &selector).await?;
        let statuses = items(&maps, "/items").filter_map(Status::read);
        let statuses: BTreeMap<_, _> =
            statuses.map(|status| (status.file.clone(), status)).collect();

        let server = (self.host_name)();
        let manifests = Manifests { is_settled, ..self.read(listing, &statuses, &server) };
        // A file changed while it was read.
        if files::list(&self.dir) != *listing {
            return Ok(false);
        }

        let mut store_result: Result<(), ClientError> = Ok(());
        // Another server's file need not be on this one.
        let recorded_files =
            statuses.values().filter(|status| status.server == server).map(|it| &it.file);
        for file in listing.keys().chain(recorded_files).collect::<BTreeSet<_>>() {
            if self.applied.contains_key(file) {
                continue;
            }

            let mut status = Status {
                file: file.clone(),
                server: server.clone(),
                state: State::Applied,
                message: String::new(),
                objects: statuses.get(file).map(|it| it.objects.clone()).unwrap_or_default(),
            };
            self.reconcile_file(&manifests, &mut status).await;

            // A later file may hold the backend of a webhook that refuses the status.
            if statuses.get(file) != Some(&status)
                && let Err(error) = self.store(&status).await
            {
                store_result = Err(error);
                continue;
            }
            if let (State::Applied, Some(Ok(stamp))) = (status.state, listing.get(file)) {
                self.applied.insert(file.clone(), *stamp);
            }
        }

        store_result.map(|()| self.applied.len() == listing.len())
    }

    async fn reconcile_file(&mut self, manifests: &Manifests, status: &mut Status) {
        let mut errors = match manifests.files.get(&status.file) {
            Some(Ok(objects)) => self.apply_all(manifests, objects, status).await,
            Some(Err(error)) => vec![error.clone()],
            None => {
                status.objects = status.removed(&manifests.references(|_| true));
                status.state = State::Missing;
                return status.message.push_str("the file is gone or skipped; its objects stay");
            }
        };

        if errors.is_empty() {
            errors = self.prune_all(manifests, status).await;
        }

        if !errors.is_empty() {
            errors.truncate(MAX_ERRORS);
            for error in &mut errors {
                *error = error.chars().take(MAX_ERROR).collect();
            }
            status.state = State::Failed;
            status.message = errors.join("; ");
        }
    }

    async fn apply_all(
        &mut self,
        manifests: &Manifests,
        objects: &[Value],
        status: &mut Status,
    ) -> Vec<String> {
        let mut errors = Vec::new();
        for object in objects {
            let reference = Reference::of(object);
            let applied = match manifests.named.iter().find(|(_, other)| other.is_same(&reference))
            {
                Some((file, _)) if *file != status.file => Err(format!("{file} has it too")),
                _ => self.apply(&reference, &annotated(object, &status.file)).await,
            };
            match applied {
                Ok(live) => status.record(&live),
                Err(error) => errors.push(format!("{reference}: {error}")),
            }
        }
        errors
    }

    async fn apply(&mut self, reference: &Reference, object: &Value) -> Result<Value, String> {
        let path = self.path(reference).await.map_err(|error| error.to_string())?;
        let path = path.ok_or_else(|| format!("{} has no such kind", reference.api_version))?;
        let mut target =
            format!("{path}?fieldManager={FIELD_MANAGER}&force=true&fieldValidation=Strict");
        if self.dry_run.contains(&&*reference.kind) {
            target += "&dryRun=All";
        }

        let applied = discovery::send(&self.client, Method::Patch, &target, APPLY, object).await;
        applied.map_err(|error| match error {
            // The message may quote a value.
            ClientError::Refused(status) if reference.kind == "Secret" && status.code != 404 => {
                format!("refused with status {}; `kubectl apply` shows why", status.code)
            }
            error => error.to_string(),
        })
    }

    /// `None` if the kind is not served.
    async fn path(&mut self, object: &Reference) -> Result<Option<String>, ClientError> {
        let version = &object.api_version;
        if !self.served.contains_key(version) {
            self.served.insert(version.clone(), discovery::resources(&self.client, version).await?);
        }
        let resource = self.served[version].iter().find(|it| it.kind == object.kind);
        Ok(resource.map(|it| it.object(object.namespace_or_default(), &object.name)))
    }

    async fn prune_all(&mut self, manifests: &Manifests, status: &mut Status) -> Vec<String> {
        let removed_from_file = status.removed(&manifests.references(|file| file == status.file));
        let wanted_anywhere =
            [manifests.references(|_| true), manifests.elsewhere.clone()].concat();
        let (to_prune, foreign) = status.removed_by_server(&wanted_anywhere);

        let broken = manifests.files.iter().find(|(_, objects)| objects.is_err());
        if !to_prune.is_empty()
            && let Some((file, _)) = broken
        {
            return vec![format!("applied, but not pruned: objects may have moved to {file}")];
        }
        if !to_prune.is_empty() && !manifests.is_settled {
            status.state = State::Pruning;
            status.message = "waiting for the directory to stop changing".to_owned();
            return Vec::new();
        }

        if let Some(object) = foreign.first() {
            status.message = format!("{object} is left to {}, which applied it", object.server);
        }

        let mut errors = Vec::new();
        for object in removed_from_file {
            if foreign.contains(&object) {
                continue;
            }
            if to_prune.contains(&object)
                && let Err(error) = self.prune(&object).await
                && !error.is(Reason::NotFound)
            {
                errors.push(format!("failed to prune {object}: {error}"));
                continue;
            }
            status.objects.retain(|other| *other != object);
        }
        errors
    }

    async fn prune(&mut self, object: &Reference) -> Result<(), ClientError> {
        let Some(path) = self.path(object).await? else { return Ok(()) };
        if !is_prunable(object, &discovery::get(&self.client, &path).await?) {
            warn!(%object, "an object was removed from its manifest, and is not pruned");
            return Ok(());
        }
        let options =
            json!({"preconditions": {"uid": object.uid}, "propagationPolicy": "Background"});
        discovery::send(&self.client, Method::Delete, &path, "application/json", &options).await?;
        info!(%object, "pruned an object that was removed from its manifest");
        Ok(())
    }

    async fn store(&self, status: &Status) -> Result<(), ClientError> {
        let file = &status.file;
        let key = ObjectKey::new(NAMESPACE, Status::name(&status.file));
        match status.state {
            State::Missing if status.objects.is_empty() => {
                return self.client.delete(CONFIG_MAPS, &key, &json!({})).await.map(drop);
            }
            State::Applied => info!(file, objects = status.objects.len(), "applied a manifest"),
            State::Pruning => info!(file, "objects were removed from a manifest; pruning soon"),
            _ => warn!(file, why = status.message, "failed to apply a manifest"),
        }

        let target = format!("{}?fieldManager=knarr&force=true", CONFIG_MAPS.object_path(&key, ""));
        let map = status.to_config_map();
        discovery::send(&self.client, Method::Patch, &target, APPLY, &map).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use knarr_client::{EventSource, InProcess, RawRequest};

    use super::*;

    /// An API server with Secrets and ConfigMaps, by path.
    #[derive(Default)]
    struct Server(Mutex<BTreeMap<String, Value>>);

    #[async_trait::async_trait]
    impl InProcess for Server {
        async fn send(&self, request: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
            let mut objects = self.0.lock().unwrap();
            let path = request.target.split('?').next().unwrap();

            let response = match request.method {
                Method::Patch => {
                    let mut object: Value = serde_json::from_slice(&request.body).unwrap();
                    object["metadata"]["uid"] = "1".into();
                    object["metadata"]["managedFields"] =
                        json!([{"manager": FIELD_MANAGER, "operation": "Apply"}]);
                    object["metadata"]["namespace"] = path.split('/').nth(4).into();
                    objects.insert(path.to_owned(), object.clone());
                    object
                }
                Method::Delete => objects.remove(path).unwrap(),
                _ if path == "/api/v1" => {
                    let secrets = json!({"kind": "Secret", "name": "secrets", "namespaced": true});
                    json!({"resources": [secrets]})
                }
                _ if path.ends_with("/configmaps") => {
                    let maps = objects.values().filter(|it| it["kind"] == "ConfigMap");
                    json!({"items": Vec::from_iter(maps)})
                }
                _ => objects[path].clone(),
            };
            Ok((200, response.to_string().into()))
        }

        async fn watch(&self, _: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
            unreachable!("nothing is watched")
        }
    }

    #[tokio::test]
    async fn removed_object_is_pruned_once_the_directory_is_settled_and_readable() {
        let dir = tempfile::tempdir().unwrap();
        let server = Arc::new(Server::default());
        let dir = dir.path();
        let client = Client::in_process(server.clone());
        let mut applier = Applier::new(dir.to_owned(), client, || "server".to_owned());

        let mut secrets_after = async |file: &str, text: &str, is_settled| {
            fs::write(dir.join(file), text).unwrap();
            applier.reconcile(&files::list(dir), is_settled).await.unwrap();
            server.0.lock().unwrap().values().filter(|it| it["kind"] == "Secret").count()
        };
        let secret = |name| format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}}}\n");

        assert_eq!(
            secrets_after("a.yaml", &[secret("a"), secret("b")].join("---\n"), true).await,
            2
        );
        assert_eq!(secrets_after("a.yaml", &secret("a"), false).await, 2);
        assert_eq!(secrets_after("b.yaml", "[", true).await, 2);
        assert_eq!(secrets_after("b.yaml.skip", "", true).await, 1);
    }
}
