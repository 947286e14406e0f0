//! A real API server in this process, with the account that Pods run as.

use std::sync::Arc;

use knarr_api_core::Resource;
use knarr_apiserver::{Server, ServerConfig};
use knarr_apiserver_core::{Access, Config, Plugins, PodSecurity, User};
use knarr_client::Client;
use knarr_pki::{Authority, Usage};
use knarr_store::sim::{SimClock, SimDisk};
use knarr_store::{Store, StoreConfig};
use serde_json::json;

const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");

pub async fn cluster() -> Client {
    let (disk, clock) = (Arc::new(SimDisk::default()), Arc::new(SimClock::default()));
    let store = Store::open(disk, clock, StoreConfig::default()).unwrap();
    let pki = tempfile::tempdir().unwrap();
    let authority = Authority::load_or_create(pki.path()).unwrap();
    let node_client = authority.issue(&Default::default(), Usage::Client).unwrap();
    let pipeline = Config {
        version: "v1".to_owned(),
        issuer: "https://issuer".to_owned(),
        advertise: "127.0.0.1:6443".to_owned(),
        service_cidrs: vec!["10.43.0.0/16".parse().unwrap()],
        node_ports: 30_000..=32_767,
        features: Default::default(),
        verify_signature: |_| false,
        plugins: Plugins::default(),
        external_ips: Default::default(),
        pod_security: PodSecurity::default(),
        access: Access::default(),
    };
    let server =
        Server::new(store, &authority, ServerConfig::new(pipeline, node_client)).await.unwrap();
    server.bootstrap().await.unwrap();
    let client = server.client(User::new("system:apiserver", &["system:masters"]));
    let account = json!({"metadata": {"name": "default"}});
    client.create(ACCOUNTS, "default", &account).await.unwrap();
    client
}
