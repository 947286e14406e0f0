//! Looks for objects that the configuration file cannot decrypt, and for a server that can.

use std::collections::BTreeMap;

use knarr_api_core::json::text;
use knarr_api_core::{Catalog, Reason, encoded};
use knarr_backup::history;
use knarr_client::Client;
use knarr_client::discovery::{self, Served};
use knarr_diagnosis_core::undecryptable::{Attempt, StoredObject, Suspect, objection, storage_key};
use knarr_encryption_core::Configuration;
use knarr_process::fatal::Fatal;

use super::{Keys, is_encrypted};
use crate::commands::backup::keys::missing;

/// Storage keys, each with the name of its encryption key if the file is known to lack that.
type Candidates = BTreeMap<String, Option<String>>;

impl Keys {
    /// Fails if the file cannot decrypt an object.
    pub(super) async fn refuse_undecryptable(&self, command: &str) -> Result<(), Fatal> {
        let config = Configuration::read(&self.tree).map_err(Fatal)?;
        let resources = self.stored_resources(command).await?;

        // A list may come from a cache, and an external etcd has no local store.
        let mut candidates = self.stored_without_key(&config)?;
        for (_, object) in self.servers_without_key().await? {
            candidates.entry(object).or_default();
        }
        for resource in resources.iter().filter(|it| is_encrypted(&config, it)) {
            if let Some(object) = first_undecryptable(&self.cluster.client, resource).await? {
                candidates.entry(object).or_default();
            }
        }

        let catalog = Catalog::storable();
        let mut suspects = Vec::new();
        for (object, missing_key) in candidates {
            let Some(path) = api_path(&object, &catalog, &resources) else { continue };
            suspects.push(Suspect { object, missing_key, attempts: self.try_read(&path).await? });
        }
        objection(&self.file.to_string_lossy(), &suspects).map_or(Ok(()), |why| Err(Fatal(why)))
    }

    /// One object of the local store for each key that the file lacks.
    fn stored_without_key(&self, config: &Configuration) -> Result<Candidates, Fatal> {
        let data = &self.cluster.data;
        if !knarr_os::paths::store(data).try_exists()? {
            return Ok(Candidates::new());
        }

        let keys = missing(Some(config), &history::past(data)?)?;
        Ok(keys.into_iter().map(|(name, objects)| (objects.first, Some(name))).collect())
    }

    /// Reads an object from each ready server, and from this one.
    async fn try_read(&self, path: &str) -> Result<Vec<Attempt>, Fatal> {
        let own = &self.cluster.config.server;
        let mut servers = discovery::servers(&self.cluster.client, own).await?;
        if !servers.contains(own) {
            servers.push(own.clone());
        }

        let mut attempts = Vec::new();
        for server in servers {
            let client = self.connect(&server)?;
            let has_file = self.is_loaded_by(&server, &client).await?;
            let can_read = match discovery::get(&client, path).await {
                Ok(_) => true,
                Err(error) if error.is(Reason::NotFound) => true,
                Err(error) if storage_key(&error.to_string()).is_some() => false,
                Err(error) => {
                    return Err(Fatal(format!("failed to read {path} from {server}: {error}")));
                }
            };
            attempts.push(Attempt { server, has_file, can_read });
        }
        Ok(attempts)
    }
}

/// The API path of the object at a storage key; `None` if its resource is not served.
fn api_path(key: &str, catalog: &Catalog, resources: &[Served]) -> Option<String> {
    let StoredObject { group, plural, object } = StoredObject::parse(key, catalog)?;
    let resource = resources.iter().find(|it| it.group == group && it.plural == plural)?;
    Some(resource.object(&object.namespace, &object.name))
}

/// The storage key of the object at which listing a resource fails, if there is one.
async fn first_undecryptable(client: &Client, resource: &Served) -> Result<Option<String>, Fatal> {
    let collection = resource.collection();
    let mut token = String::new();

    loop {
        let target = format!("{collection}?limit=200&continue={}", encoded(&token));
        let page = match discovery::get(client, &target).await.map_err(|it| it.to_string()) {
            Ok(page) => page,
            Err(error) => {
                let failed = || Fatal(format!("failed to list {collection}: {error}"));
                return Ok(Some(storage_key(&error).ok_or_else(failed)?.to_owned()));
            }
        };

        text(&page, "/metadata/continue").clone_into(&mut token);
        if token.is_empty() {
            return Ok(None);
        }
    }
}
