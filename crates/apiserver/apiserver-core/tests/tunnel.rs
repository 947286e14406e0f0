//! A node's offer of a tunnel.

use knarr_apiserver_core::{Body, Credential, Method, Request, Response, TunnelOffer, User};
use knarr_json_core::json;

use crate::cluster::Cluster;

fn certificate(node: &str) -> Credential {
    let name = format!("system:node:{node}");
    let groups = vec!["system:nodes".into()];
    Credential::Certificate { name, groups, uid: String::new(), public_key: String::new() }
}

fn offer(cluster: &mut Cluster, credential: Credential) -> Response {
    cluster.call(Request::new(Method::Get, "/node-tunnel", credential), "")
}

#[test]
fn offer_names_the_certificates_node_and_no_address_local_to_the_server() {
    let mut cluster = Cluster::new();
    for (node, ip, probed) in [
        ("a", "192.0.2.1", "192.0.2.1:10250".parse().ok()),
        ("b", "127.0.0.1", None),
        ("c", "::ffff:127.0.0.1", None),
        ("d", "169.254.0.1", None),
        ("e", "localhost", None),
    ] {
        cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node},
            "status": {"addresses": [{"type": "InternalIP", "address": ip}]}}));
        let Body::Tunnel(offered) = offer(&mut cluster, certificate(node)).body else {
            panic!("{ip} was refused")
        };
        assert_eq!(offered, TunnelOffer { node: node.into(), address: probed });
    }

    let without_certificate = Credential::Component(User::new("system:node:a", &["system:nodes"]));
    assert_eq!(offer(&mut cluster, without_certificate).code, 403);
}

#[test]
fn offer_of_an_unknown_node_can_be_retried() {
    assert_eq!(offer(&mut Cluster::new(), certificate("a")).code, 503);
}
