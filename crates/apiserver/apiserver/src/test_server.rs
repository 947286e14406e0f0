//! An API server on an in-memory store, for tests.

use std::sync::Arc;

use knarr_apiserver_core::Config;
use knarr_json_core::{Value, json};
use knarr_pki::Authority;
use knarr_store::Store;

use crate::{Credentials, Server, ServerConfig};

pub(crate) const NAMESPACES: &str = "/api/v1/namespaces";

/// A server whose `namespaces` accept Pods.
pub(crate) async fn start(namespaces: &[&str]) -> Arc<Server> {
    let pki = tempfile::tempdir().unwrap();
    start_with(&Authority::load_or_create(pki.path()).unwrap(), namespaces).await
}

/// As [`start`], with a CA that also issues the test's client certificates.
pub(crate) async fn start_with(authority: &Authority, namespaces: &[&str]) -> Arc<Server> {
    let pipeline = Config::new("127.0.0.1:6443", vec!["10.43.0.0/16".parse().unwrap()]);
    let config = ServerConfig::new(pipeline);
    let server = Server::new(Store::in_memory(), Credentials::issue(authority).unwrap(), config)
        .await
        .unwrap();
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
