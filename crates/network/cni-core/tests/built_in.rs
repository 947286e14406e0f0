//! The built-in network's list as service meshes and Multus rewrite it, and the result that chained
//! plugins get. The result's fields are those of the CNI specification, section 5.

use knarr_cni_core::{
    AttachRequest, BUILT_IN_CONFIG, BUILT_IN_FILE, BuiltInLink, List, candidates,
    delegates_to_built_in, is_built_in,
};
use knarr_json_core::{Value, json};

fn chain(plugins: &Value) -> Result<Vec<String>, String> {
    let content = json!({"cniVersion": "1.0.0", "name": "knarr", "plugins": plugins}).to_string();
    assert!(is_built_in(content.as_bytes()));
    let list = List::decode_chain(BUILT_IN_FILE, content.as_bytes());
    let plugins = list.map_err(|why| why.to_string())?.into_iter().flat_map(|list| list.plugins);
    Ok(plugins.map(|plugin| plugin.kind).collect())
}

#[test]
fn published_list_has_no_plugin_to_execute() {
    assert!(is_built_in(BUILT_IN_CONFIG.as_bytes()));
    assert_eq!(List::decode_chain(BUILT_IN_FILE, BUILT_IN_CONFIG.as_bytes()), Ok(None));
}

#[test]
fn published_file_sorts_between_providers_and_container_engines() {
    let names = [
        "05-cilium.conflist",
        "10-calico.conflist",
        "10-containerd-net.conflist",
        "10-flannel.conflist",
        "100-crio-bridge.conflist",
        BUILT_IN_FILE,
        "87-podman-bridge.conflist",
        "nerdctl-bridge.conflist",
    ];
    assert_eq!(candidates(names.map(str::to_owned).into()), names);
}

#[test]
fn appended_plugins_are_chained_and_other_edits_are_refused() {
    let built_in = json!({"type": "knarr"});
    let istio = json!({"type": "istio-cni"});
    let appended = chain(&json!([built_in, istio, {"type": "linkerd-cni"}]));
    assert_eq!(appended.unwrap(), ["istio-cni", "linkerd-cni"]);
    for plugins in [json!([istio, built_in]), json!([built_in, built_in])] {
        let error = chain(&plugins).unwrap_err();
        assert_eq!(error, r#"the plugin "knarr" must be first, and appear once"#);
    }
    let error = chain(&json!([{"type": "knarr", "mtu": 1400}])).unwrap_err();
    assert_eq!(error, r#"the plugin "knarr" has no option "mtu""#);
}

#[test]
fn multus_around_the_built_in_network_is_recognized() {
    let delegates = |config: Value| delegates_to_built_in(config.to_string().as_bytes());
    let thin = |kind| json!({"type": "multus", "delegates": [{"plugins": [{"type": kind}]}]});
    let path = |file| format!("/host/etc/cni/net.d/{file}");
    let thick = |file| json!({"type": "multus-shim", "clusterNetwork": path(file)});
    assert!(delegates(thin("knarr")) && delegates(json!({"plugins": [thin("knarr")]})));
    assert!(delegates(thick(BUILT_IN_FILE)));
    assert!(!delegates(thin("flannel")) && !delegates(thick("10-flannel.conflist")));
}

#[test]
fn result_names_both_ends_and_each_address_family() {
    let pair = |ip: &str, gateway: &str| (ip.parse().unwrap(), gateway.parse().unwrap());
    let link = BuiltInLink {
        host_name: "kn0",
        host_mac: [2, 0, 0, 0, 0, 0xa],
        pod_mac: [2, 0, 0, 0, 0, 0xb],
        addresses: vec![pair("10.42.0.2", "169.254.1.1"), pair("fd42::2", "fe80::1")],
    };
    let wanted =
        AttachRequest { interface: "eth0".into(), netns: "/ns".into(), ..AttachRequest::default() };

    let expected = json!({
        "cniVersion": "1.0.0",
        "interfaces": [
            {"name": "kn0", "mac": "02:00:00:00:00:0a"},
            {"name": "eth0", "mac": "02:00:00:00:00:0b", "sandbox": "/ns"}],
        "ips": [
            {"address": "10.42.0.2/32", "gateway": "169.254.1.1", "interface": 1},
            {"address": "fd42::2/128", "gateway": "fe80::1", "interface": 1}],
        "routes": [{"dst": "0.0.0.0/0", "gw": "169.254.1.1"}, {"dst": "::/0", "gw": "fe80::1"}]});
    assert_eq!(link.result("1.0.0", &wanted), expected);
    assert_eq!(link.result("0.3.1", &wanted)["ips"][1]["version"], "6");
}
