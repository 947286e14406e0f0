//! Runs the migrations of the shared store, through the API.
//!
//! An annotation of the Namespace `kube-system` lists the completed ones. It is restored and
//! imported with the objects that it describes, so older objects are migrated again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_apiserver::Server;
use knarr_apiserver_core::Config;
use knarr_apiserver_core::bootstrap::Scope;
use knarr_apiserver_core::namespace_restriction::MIGRATIONS_ANNOTATION as ANNOTATION;
use knarr_client::discovery::is_unserved;
use knarr_client::{Client, PatchType};
use knarr_diagnosis_core::server_status::{MIGRATION, UNMIGRATED};
use knarr_json_core::{Value, json};
use knarr_process::fatal::Fatal;
use knarr_store::Store;
use knarr_store::mvcc::Revision;
use tracing::{info, warn};

use super::{MIGRATIONS, Migration, Step};
use crate::cluster_version::servers;
use crate::control_plane::bootstrap_client;
use crate::server_status;

pub(super) const NAMESPACES: Resource = Resource::new("v1", "namespaces");
const RECORD_KEY: &[u8] = b"/registry/namespaces/kube-system";
/// How often the record's revision is read, which costs no IO, and a held-back step is retried.
const POLL: Duration = Duration::from_secs(2);

/// Resources with their objects.
pub(super) type Lists = [(Resource, Vec<Value>)];

/// A migration of API objects.
pub(super) struct StoreStep {
    /// The resources that it reads. One that is not served has no objects.
    pub(super) reads: &'static [Resource],
    /// Gets the objects of each of those, and returns the writes.
    pub(super) plan: fn(&Config, &Lists) -> Vec<Write>,
}

/// A merge patch of an object. It is skipped if the object is gone.
pub(super) struct Write {
    pub(super) resource: Resource,
    pub(super) key: ObjectKey,
    pub(super) patch: Value,
}

/// Whether a store has never held a cluster. Call this before the bootstrap objects are created.
pub(crate) fn is_new(store: &Store) -> bool {
    record_revision(store).is_none()
}

/// Runs the due migrations, and returns the task that runs those which become due later. Those of
/// a new cluster wait for no other server, since it has no objects of an earlier release.
pub(crate) async fn start(server: &Arc<Server>, is_new: bool) -> impl Future<Output = ()> + use<> {
    // The standalone API server leaves an existing cluster's objects to their owners.
    let is_own_cluster = server.pipeline().bootstrap == Scope::All;
    if is_own_cluster && (is_new || !server.store().is_shared()) {
        // The task repeats a failed step, and logs its error.
        migrate(server, Wait::No).await.ok();
    }

    let server = if is_own_cluster { Arc::downgrade(server) } else { Weak::new() };
    follow(server)
}

async fn follow(server: Weak<Server>) {
    let mut complete_at = None;
    let mut logged = None;
    let mut published = None;

    loop {
        tokio::time::sleep(POLL).await;
        let Some(server) = server.upgrade() else { return };
        let revision = record_revision(server.store());
        if revision == complete_at {
            continue;
        }

        let obstacle = migrate(&server, Wait::ForServers).await.err().map(|Fatal(why)| why);
        let is_new = obstacle != logged;
        if is_new && let Some(why) = &obstacle {
            warn!("{why}");
        }
        logged.clone_from(&obstacle);

        // Its end is always published, because an in-place restore may have brought a reason back.
        if obstacle.is_some() && obstacle == published {
            continue;
        }
        match server_status::set(&bootstrap_client(server), MIGRATION, obstacle.as_deref()).await {
            Ok(()) if obstacle.is_none() => (published, complete_at) = (None, revision),
            Ok(()) => published = obstacle,
            Err(error) if is_new => warn!(%error, "failed to publish a migration; will retry"),
            Err(_) => {}
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    No,
    ForServers,
}

async fn migrate(server: &Arc<Server>, wait: Wait) -> Result<(), Fatal> {
    let client = bootstrap_client(server.clone());
    let mut completed = completed(&client).await?.0;

    for Migration { format, name, step } in MIGRATIONS {
        let Step::Store(step) = step else { continue };
        if completed.iter().any(|it| it == name) {
            continue;
        }

        let failed = |cause: &dyn std::fmt::Display| {
            Fatal(format!("the migration {name} of the store is not complete: {cause}; will retry"))
        };
        if wait == Wait::ForServers
            && let Some(servers) = servers(server.store()).await.map_err(|error| failed(&error))?
            && let Some(obstacle) = servers.migration_obstacle(*format)
        {
            return Err(failed(&obstacle));
        }

        let writes = run(&client, server.pipeline(), step).await.map_err(|error| failed(&error))?;
        completed = record(&client, name).await.map_err(|error| failed(&error))?;
        if writes > 0 {
            info!(migration = name, writes, "migrated the store");
        }
    }
    Ok(())
}

/// Returns the number of writes.
async fn run(client: &Client, config: &Config, step: &StoreStep) -> Result<usize, Fatal> {
    let mut objects = Vec::new();
    for resource in step.reads {
        let list = match client.list(*resource, "", "").await {
            Err(error) if is_unserved(&error) => Value::Null,
            listed => listed?,
        };
        objects.push((*resource, items(&list, "/items").cloned().collect()));
    }

    let writes = (step.plan)(config, &objects);
    let mut refusals = Vec::new();
    for Write { resource, key, patch } in &writes {
        match client.patch(*resource, key, "", PatchType::Merge, patch).await {
            // Waiting for one object would keep the step from taking effect for all others.
            Err(error) if error.is(Reason::Forbidden) || error.is(Reason::Invalid) => {
                warn!(object = %key, %patch, %error, "failed to migrate; apply the patch");
                refusals.push(format!("{} {key}: {error}", resource.plural));
            }
            Err(error) if !error.is(Reason::NotFound) => return Err(error.into()),
            _ => {}
        }
    }

    if !refusals.is_empty() {
        let text = format!("a migration could not change {}", refusals.join("; "));
        if let Err(error) = server_status::set(client, UNMIGRATED, Some(&text)).await {
            warn!(%error, "failed to publish the objects that were not migrated");
        }
    }
    Ok(writes.len())
}

/// The names of the completed migrations, and the resourceVersion of their record.
async fn completed(client: &Client) -> Result<(Vec<String>, String), Fatal> {
    let namespace = client.get(NAMESPACES, &record_key()).await;
    let namespace = namespace
        .map_err(|error| Fatal(format!("failed to read the completed migrations: {error}")))?;

    let listed = namespace["metadata"]["annotations"][ANNOTATION].as_str().unwrap_or_default();
    let names = listed.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    Ok((names, text(&namespace, "/metadata/resourceVersion").to_owned()))
}

/// Adds a name to the record, and returns all names.
async fn record(client: &Client, name: &str) -> Result<Vec<String>, Fatal> {
    let (mut names, version) = completed(client).await?;
    if !names.iter().any(|it| it == name) {
        names.push(name.to_owned());
        let annotations = json!({ANNOTATION: names.join(",")});
        let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
        client.patch(NAMESPACES, &record_key(), "", PatchType::Merge, &patch).await?;
    }
    Ok(names)
}

fn record_key() -> ObjectKey {
    ObjectKey::new("", "kube-system")
}

fn record_revision(store: &Store) -> Option<Revision> {
    // The newest revision can always be read.
    let stored = store.read(|state, _| state.get(RECORD_KEY, Revision(0)).ok().flatten());
    stored.map(|kv| kv.mod_revision)
}
