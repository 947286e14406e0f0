//! k3s's command line and environment, in the forms that its installer and k3s itself write.

use std::collections::BTreeMap;

use knarr_json_core::json;
use knarr_k3s_core::service::{Service, environment_file};
use knarr_random_core::Random;

fn joined(flags: &[(String, String)]) -> Vec<String> {
    flags.iter().map(|(name, value)| format!("{name}:{value}")).collect()
}

#[test]
fn last_start_is_read_from_the_node_without_masked_values() {
    let of_node = |words: &str| {
        let words = json!(words.split(' ').collect::<Vec<_>>()).to_string();
        let variables = json!({"K3S_TOKEN": "********", "K3S_KUBECONFIG_MODE": "644"}).to_string();
        let annotations = json!({"k3s.io/node-args": words, "k3s.io/node-env": variables});
        Service::of_node(&json!({"metadata": {"annotations": annotations}}))
    };
    let words = "server --cluster-init --kubelet-arg --max-pods 9 -t ******** -i 10.0.0.1 -v=2";
    let service = of_node(words).unwrap();
    let expected = ["cluster-init:true", "kubelet-arg:--max-pods=9", "node-ip:10.0.0.1", "v:2"];
    assert_eq!(joined(&service.flags), expected);
    assert_eq!(joined(&service.variable_flags()), ["write-kubeconfig-mode:644"]);
    assert_eq!(of_node("agent --server a"), None);
}

#[test]
fn unit_and_environment_files_are_read() {
    let mut service = Service::default();
    service.add_unit(
        "[Service]\nExecStartPre=-/sbin/modprobe overlay\nExecStart=/usr/local/bin/k3s \\\n    \
         server \\\n\t'--disable=traefik' \\\n#\t'--docker' \\\n\t'--etcd-snapshot-schedule-cron' \
         \\\n\t'0 */5 * * *' \\\n\t--selinux $MORE \\\n\nEnvironment=\"A=b c\" K3S_URL=\n",
    );
    service.add_environment_file("# K3S_DEBUG=1\nK3S_NODE_NAME='pi'\nexport no_proxy=\"a,b\"\r\n");

    let expected = ["disable:traefik", "etcd-snapshot-schedule-cron:0 */5 * * *", "selinux:true"];
    assert_eq!(joined(&service.flags), expected);
    assert_eq!(joined(&service.variable_flags()), ["node-name:pi"]);
    assert_eq!([&service.variables["A"], &service.variables["no_proxy"]], ["b c", "a,b"]);

    service.add_unit("ExecStart=\nExecStart=/k3s server");
    assert!(service.flags.is_empty());
}

#[test]
fn environment_file_is_read_back_and_no_text_panics() {
    let parts = ["\\", "\"", "'", " ", "=", "a", "ü", "$", "#", "-", "ExecStart=k server ", "\n"];
    for seed in 0..500 {
        let mut random = Random(seed);
        let text: String = (0..12).map(|_| random.pick(&parts)).collect();
        Service::default().add_unit(&text);
        let value = text.replace('\n', "").trim().to_owned();
        let variables = BTreeMap::from([("A".into(), value)]);
        let mut service = Service::default();
        service.add_environment_file(&environment_file(&variables));
        assert_eq!(service.variables, variables, "seed {seed}");
    }
}
