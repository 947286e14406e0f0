//! Bodies of subresources that are not stored themselves.

use knarr_apiserver_core::Method;
use knarr_json_core::json;

use crate::cluster::{ScriptRequest, pod_life};

#[test]
fn value_of_the_wrong_type_is_refused() {
    let mut cluster = pod_life::cluster();
    let [(_, create), (_, bind), ..] = pod_life::writes(0);
    cluster.call(create.request(), &create.body);
    let body = json!({"metadata": {"labels": {"a": {"x": 1}}}, "target": {"name": "n1"}});
    let token = "/api/v1/namespaces/default/serviceaccounts/default/token";
    for target in [&*bind.target, &bind.target.replace("binding", "eviction"), token] {
        let response =
            cluster.call(ScriptRequest::new(Method::Post, target).request(), &body.to_string());
        let text = String::from_utf8(response.bytes().unwrap().to_vec()).unwrap();
        assert!(response.code == 400 && text.contains("cannot unmarshal object"), "{text}");
    }
}
