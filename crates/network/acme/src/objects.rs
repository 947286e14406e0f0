//! Live reads and conditional writes of Secrets and of the order log.

use knarr_acme_core::{ORDER_LOG, OrderLog};
use knarr_api_core::{ApiRequest, Method, ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_http_client::BoxError;
use knarr_informer::now;
use knarr_json_core::Value;

pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");
const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");

pub(crate) struct Objects(pub(crate) Client);

impl Objects {
    /// Null if the object does not exist.
    pub(crate) async fn get(
        &self,
        resource: Resource,
        key: &ObjectKey,
    ) -> Result<Value, ClientError> {
        match self.0.get(resource, key).await {
            Err(error) if error.is(Reason::NotFound) => Ok(Value::Null),
            found => found,
        }
    }

    /// Updates an object that has a resourceVersion, and creates any other. Returns false if
    /// another writer was first.
    pub(crate) async fn put(
        &self,
        (resource, key): (Resource, &ObjectKey),
        object: Value,
        query: &str,
    ) -> Result<bool, ClientError> {
        let (method, path) = match object["metadata"]["resourceVersion"].is_null() {
            true => (Method::Post, resource.path(&key.namespace)),
            false => (Method::Put, resource.object_path(key, "")),
        };

        match self.0.request(&ApiRequest::new(method, path + query, Some(object))).await {
            Err(error) if error.is(Reason::Conflict) || error.is(Reason::AlreadyExists) => {
                Ok(false)
            }
            written => written.map(|_| true),
        }
    }

    pub(crate) async fn read_log(&self) -> Result<OrderLog, BoxError> {
        let key = log_key();
        let log = OrderLog::read(&self.get(CONFIG_MAPS, &key).await?, now());
        log.map_err(|error| format!("failed to read ConfigMap {key}; delete it: {error}").into())
    }

    /// Returns false if the log has changed since it was read.
    pub(crate) async fn write_log(&self, log: &OrderLog) -> Result<bool, ClientError> {
        self.put((CONFIG_MAPS, &log_key()), log.to_config_map(), "").await
    }

    pub(crate) async fn update_log(&self, change: impl Fn(&mut OrderLog)) -> Result<(), BoxError> {
        loop {
            let mut log = self.read_log().await?;
            change(&mut log);
            if self.write_log(&log).await? {
                return Ok(());
            }
        }
    }
}

fn log_key() -> ObjectKey {
    ObjectKey::new(ORDER_LOG.0, ORDER_LOG.1)
}
