//! An in-process API server, with the default ServiceAccount that Pods need.

use std::sync::Arc;

use knarr_api_core::Resource;
use knarr_apiserver::{Credentials, Server, ServerConfig};
use knarr_apiserver_core::{Config, User};
use knarr_client::Client;
use knarr_json_core::json;
use knarr_pki::Authority;
use knarr_store::sim::{SimClock, SimDisk};
use knarr_store::{Store, StoreConfig};

const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");

pub async fn cluster() -> Client {
    let disk = Arc::new(SimDisk::default());
    let clock = Arc::new(SimClock::default());
    cluster_on(Store::open(disk, clock, StoreConfig::default()).unwrap()).await
}

pub async fn cluster_on(store: Store) -> Client {
    let pki = tempfile::tempdir().unwrap();
    let authority = Authority::load_or_create(pki.path()).unwrap();
    let pipeline = Config::new("127.0.0.1:6443", vec!["10.43.0.0/16".parse().unwrap()]);
    let server =
        Server::new(store, Credentials::issue(&authority).unwrap(), ServerConfig::new(pipeline))
            .await
            .unwrap();
    server.bootstrap().await.unwrap();
    let client = server.client(User::new("system:apiserver", &["system:masters"]));
    let account = json!({"metadata": {"name": "default"}});
    client.create(ACCOUNTS, "default", &account).await.unwrap();
    client
}
