//! An API server on an in-memory store, for tests.

use std::sync::Arc;

use knarr_apiserver_core::{Access, Config, Plugins, PodSecurity};
use knarr_pki::{Authority, Usage};
use knarr_store::Store;
use serde_json::{Value, json};

use crate::{Server, ServerConfig};

pub(crate) const NAMESPACES: &str = "/api/v1/namespaces";

/// A server whose `namespaces` accept Pods.
pub(crate) async fn start(namespaces: &[&str]) -> Arc<Server> {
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
    let config = ServerConfig::new(pipeline, node_client);
    let server = Server::new(Store::in_memory(), &authority, config).await.unwrap();
    server.bootstrap().await.unwrap();
    for name in namespaces {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        server.create(&namespace).await;
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": "default", "namespace": name}});
        assert_eq!(server.create(&account).await.code, 201);
    }
    server
}

pub(crate) fn pod(namespace: &str, name: &str, node: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}})
}
