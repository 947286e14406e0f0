//! The server's resources and OpenAPI documents.
//!
//! Discovery is cached in one file per server, beside upstream's files. A name that the cache does
//! not know makes the command ask the server once, and so does a custom resource that is gone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use http::header::ACCEPT;
use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};
use knarr_kubeconfig::System;
use knarr_kubectl_core::resource::{ApiResource, Mapper};
use knarr_kubectl_core::{Error, Result};
use knarr_os::files::{Durability, replace_file_with};
use knarr_os::sync::lock;

use crate::api::{Api, Request};
use crate::console;
use crate::context::{Context, PAST, SCHEMA, once, parallel};

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
                          application/json";
/// Upstream's lifetime of the cache.
const MAX_AGE: Duration = Duration::from_hours(6);
const CONCURRENCY: usize = 8;

#[derive(Default)]
pub(crate) struct Discovery {
    cached: OnceLock<Option<Mapper>>,
    fresh: OnceLock<Result<Mapper>>,
    openapi: Mutex<BTreeMap<String, Result<Arc<Value>>>>,
}

impl Context<'_> {
    /// Runs a discovery lookup, and prints its warnings.
    pub(crate) fn resolve<'s, T>(
        &'s self,
        mut find: impl FnMut(&'s Mapper, &mut Vec<String>) -> Result<T>,
    ) -> Result<T> {
        let mut warnings = Vec::new();
        let result = match find(self.mapper()?, &mut warnings) {
            Err(Error::NoMatch(_)) if self.discovery.fresh.get().is_none() => {
                warnings.clear();
                find(self.fresh_mapper()?, &mut warnings)
            }
            result => result,
        };

        console::notes(warnings);
        result
    }

    pub(crate) fn resource(&self, argument: &str) -> Result<&ApiResource> {
        self.resolve(|mapper, warnings| {
            let resource = mapper.by_argument(argument, warnings)?;
            self.check_cached([resource]).map(|()| resource)
        })
    }

    /// Makes [`Self::resolve`] refresh the cache unless the server still has these resources. A CRD
    /// may have been created again with another version, and a 404 would pass for a missing object.
    pub(crate) fn check_cached<'r>(
        &self,
        resources: impl IntoIterator<Item = &'r ApiResource>,
    ) -> Result<()> {
        if self.discovery.fresh.get().is_some() || self.flags.has("at") {
            return Ok(());
        }

        // The group of a CRD has a dot. Testing that first avoids loading the schema.
        let mut custom = resources.into_iter().filter(|it| {
            it.group.contains('.') && SCHEMA.kind_type(&it.group, &it.version, &it.kind).is_none()
        });
        let Some(first) = custom.next() else { return Ok(()) };
        if custom.all(|other| other == first) && self.may_be_served(first)? {
            return Ok(());
        }
        Err(Error::NoMatch("the discovery cache may be out of date".to_owned()))
    }

    fn may_be_served(&self, resource: &ApiResource) -> Result<bool> {
        Ok(match self.api()?.get(format!("/apis/{}", resource.api_version())) {
            Ok(list) => items(&list, "/resources").any(|it| {
                it["name"] == resource.plural && it["namespaced"] == resource.is_namespaced
            }),
            Err(error @ Error::Connection { .. }) => return Err(error),
            Err(error) => !error.is_not_found(),
        })
    }

    /// The resources, from the cache if it is recent.
    pub(crate) fn mapper(&self) -> Result<&Mapper> {
        let file = self.cache_file()?;
        match self.discovery.cached.get_or_init(|| read_cache(&file)) {
            Some(cached) if self.discovery.fresh.get().is_none() => Ok(cached),
            _ => self.fresh_mapper(),
        }
    }

    /// The resources, from the server.
    pub(crate) fn fresh_mapper(&self) -> Result<&Mapper> {
        once(&self.discovery.fresh, || {
            let api = self.api()?;
            let documents = [discover(api, "/api")?, discover(api, "/apis")?].concat();
            // A cache that cannot be written only costs time.
            _ = write_cache(&self.cache_file()?, &documents);
            Ok(mapper(&documents))
        })
    }

    fn cache_file(&self) -> Result<PathBuf> {
        let mut server = self.api()?.server.as_str();
        if self.flags.has("at") {
            // A past point in time shares the present's discovery cache.
            server = server.rsplit_once(PAST).map_or(server, |it| it.0);
        }
        let dir = self.flags.discovery_cache_dir(&System, server);
        Ok(Path::new(&dir).join("knarr-discovery.json"))
    }

    /// The OpenAPI v3 document of a resource's API version.
    pub(crate) fn openapi(&self, resource: &ApiResource) -> Result<Arc<Value>> {
        let root = if resource.group.is_empty() { "api" } else { "apis" };
        let path = format!("/openapi/v3/{root}/{}", resource.api_version());
        let mut documents = lock(&self.discovery.openapi);
        documents.entry(path.clone()).or_insert_with(|| self.api()?.get(path).map(Arc::new)).clone()
    }
}

/// The documents below `/api` or `/apis`: one, or one per version from an older server.
fn discover(api: &Api, root: &str) -> Result<Vec<Value>> {
    let index = match api.json(Request::get(root).header(ACCEPT, AGGREGATED)) {
        Err(error) if error.is_not_found() && root == "/api" => return Ok(Vec::new()),
        index => index?,
    };
    if index["kind"] == "APIGroupDiscoveryList" {
        return Ok(vec![index]);
    }

    let mut versions: Vec<&str> = items(&index, "/versions").filter_map(Value::as_str).collect();
    for group in items(&index, "/groups") {
        let preferred = text(group, "/preferredVersion/groupVersion");
        let mut of_group: Vec<_> =
            items(group, "/versions").map(|it| text(it, "/groupVersion")).collect();
        of_group.sort_by_key(|version| *version != preferred);
        versions.extend(of_group);
    }

    Ok(parallel(&versions, CONCURRENCY, |version| {
        api.get(format!("{root}/{version}")).unwrap_or_else(|_| {
            // Reports the failure as aggregated discovery would: as a stale version.
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let versions = json!([{"version": version, "freshness": "Stale"}]);
            json!({"items": [{"metadata": {"name": group}, "versions": versions}]})
        })
    }))
}

fn mapper(documents: &[Value]) -> Mapper {
    let mut mapper = Mapper::default();
    for document in documents {
        mapper.add_aggregated(document);
        mapper.add_list(document);
    }
    mapper
}

fn read_cache(file: &Path) -> Option<Mapper> {
    file.metadata().ok()?.modified().ok()?.elapsed().ok().filter(|age| *age < MAX_AGE)?;
    let documents: Value = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    Some(mapper(documents.as_array()?))
}

fn write_cache(file: &Path, documents: &[Value]) -> std::io::Result<()> {
    let dir = file.parent().unwrap_or(file);
    std::fs::create_dir_all(dir)?;

    // Several kubectls may write at once.
    let next = tempfile::NamedTempFile::new_in(dir)?;
    let text = serde_json::to_vec(documents).map_err(std::io::Error::other)?;
    replace_file_with(file, next.path(), Durability::Volatile, |next| std::fs::write(next, text))
}
