//! Which responses the shell may close an HTTP/2 connection for.

use knarr_apiserver_core::{Credential, Method, Request};

use crate::cluster::Cluster;

#[test]
fn only_anonymous_and_rejected_clients_are_unauthenticated() {
    let mut cluster = Cluster::new();
    let certificate = || Credential::Certificate {
        name: "a".into(),
        groups: Vec::new(),
        uid: String::new(),
        public_key: String::new(),
    };

    for (credential, path, wanted) in [
        (Credential::None, "/version", (200, true)),
        (Credential::Token("wrong".into()), "/version", (401, true)),
        (Credential::Invalid, "/version", (401, true)),
        (certificate(), "/version", (200, false)),
        (certificate(), "/api/v1/secrets", (403, false)),
    ] {
        let response = cluster.call(Request::new(Method::Get, path, credential), "");
        assert_eq!((response.code, response.is_unauthenticated), wanted, "{path}");
    }
}
