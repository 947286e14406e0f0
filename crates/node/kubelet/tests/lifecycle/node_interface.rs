//! What node agents and scripts rely on: the kubelet's files, endpoints and Events.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

#[tokio::test]
async fn container_log_link_lives_as_long_as_its_container() {
    let mut fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    let pod = fixture.wait_for_phase("p", "Running").await;
    let links = fixture.config.system_logs_dir.join("containers");
    let link = links.join("p_default_c-c-0.log");
    let uid = pod["metadata"]["uid"].as_str().unwrap();
    let log = fixture.config.logs_dir.join(format!("default_p_{uid}/c/0.log"));
    assert_eq!(fs::read_link(&link).unwrap(), log);

    // As after an upgrade from a release without links.
    fs::remove_file(&link).unwrap();
    let dead = links.join("dead.log");
    let foreign = links.join("foreign.log");
    symlink(fixture.config.logs_dir.join("gone/0.log"), &dead).unwrap();
    symlink(fixture.dir.path().join("other/0.log"), &foreign).unwrap();
    fixture.replace_agent();
    eventually!("only the live log link exists", link.exists() && !dead.is_symlink());

    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    fixture.wait("p", |pod| pod.is_none()).await;
    assert!(!link.is_symlink() && foreign.is_symlink());
}

impl Fixture {
    /// Creates the Pod `p` with these fields in its spec and in its container.
    async fn create_spec(&self, mut spec: Value, mut container: Value) {
        (container["name"], container["image"]) = ("c".into(), "registry/i:1".into());
        (spec["nodeName"], spec["containers"]) = ("node".into(), json!([container]));
        spec["automountServiceAccountToken"] = false.into();
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        self.client.create(PODS, "default", &pod).await.unwrap();
    }
}

#[tokio::test]
async fn recursive_read_only_mount_depends_on_the_runtime_handler() {
    let refusal = "failed to resolve recursive read-only mode: volume \"v\" requested recursive \
                   read-only mode, but it is not supported by the runtime";
    for (mode, pointer, expected) in [
        ("IfPossible", "/containerID", "fake://c-0"),
        ("Enabled", "/state/waiting/message", refusal),
    ] {
        let fixture = Fixture::new().await;
        let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true,
            "recursiveReadOnly": mode});
        let spec = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
        fixture.create_spec(spec, json!({"volumeMounts": [mount]})).await;

        let status = fixture.wait_for_container(pointer, expected).await;
        let mount = &status["containerStatuses"][0]["volumeMounts"][0];
        assert_eq!(mount["recursiveReadOnly"], "Disabled");
    }
}

fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// The status code and the body of the answer to a GET request.
async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str) -> (u16, String) {
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // The server may close the connection without TLS's close_notify.
    tokio::time::timeout(PATIENCE, stream.read_to_end(&mut answer)).await.unwrap().ok();
    let answer = String::from_utf8(answer).unwrap();
    (answer[9..12].parse().unwrap(), answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

impl Fixture {
    /// A node whose kubelet serves on a known port.
    async fn serving() -> Self {
        Self::configured(|config| config.port = free_port()).await
    }

    /// Requests a path from the kubelet on 127.0.0.1, as an administrator.
    async fn get(&self, path: &str) -> (u16, String) {
        let authority = Authority::load_or_create(&self.dir.path().join("pki")).unwrap();
        let groups = vec!["system:masters".to_owned()];
        let identity =
            knarr_pki::Identity { name: "admin".to_owned(), groups, ..Default::default() };
        let admin = authority.issue(&identity, Usage::Client).unwrap();
        let tls = knarr_pki::client_config(knarr_pki::Trust::Anyone, Some(&admin)).unwrap();
        let socket = TcpStream::connect(("127.0.0.1", self.config.port)).await.unwrap();
        let stream =
            tokio_rustls::TlsConnector::from(tls).connect("node".try_into().unwrap(), socket);
        get(stream.await.unwrap(), path).await
    }
}

#[tokio::test]
async fn missing_container_log_is_not_an_internal_error() {
    let fixture = Fixture::serving().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;
    fixture.runtime.exit_unheard("c-0", 1);
    fixture.wait_for_phase("p", "Failed").await;

    let path = "/containerLogs/default/p/c";
    assert_eq!(fixture.get(path).await, (200, String::new()));

    let missing = (400, "unable to retrieve container logs for fake://c-0".to_owned());
    fs::remove_dir_all(&fixture.config.logs_dir).unwrap();
    assert_eq!(fixture.get(path).await, missing);

    let key = ObjectKey::new("default", "p");
    let evicted = json!({"status": {"reason": "Evicted"}});
    fixture.client.patch(PODS, &key, "status", PatchType::Merge, &evicted).await.unwrap();
    eventually!("the containers are removed", fixture.runtime.state().containers.is_empty());
    let terminated = "container \"c\" in pod \"p\" is terminated".to_owned();
    assert_eq!(fixture.get(path).await, (400, terminated));
}

#[tokio::test]
async fn etc_hostname_is_the_kernel_hostname() {
    let node = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    for (spec, expected) in [
        (json!({"hostNetwork": true}), &*node),
        (json!({"subdomain": "s", "setHostnameAsFQDN": true}), "p.s.default.svc.\n"),
    ] {
        let fixture = Fixture::new().await;
        fixture.create_spec(spec, json!({})).await;
        let pod = fixture.wait_for_phase("p", "Running").await;
        let file = format!("pods/{}/hostname", pod["metadata"]["uid"].as_str().unwrap());
        assert_eq!(fs::read_to_string(fixture.config.pods_dir.join(file)).unwrap(), expected);
    }
}

impl Fixture {
    /// Waits for an Event with this reason whose message contains `text`.
    pub(super) async fn wait_for_event(&self, reason: &str, text: &str) {
        let matches = |event: &Value| {
            event["reason"] == reason && event["message"].as_str().unwrap().contains(text)
        };
        eventually!("the Event is recorded", {
            let events = self.client.list(EVENTS, "default", "").await.unwrap();
            events["items"].as_array().unwrap().iter().any(matches)
        });
    }
}

#[tokio::test]
async fn each_volume_that_fails_has_a_failed_mount_event() {
    let fixture = Fixture::new().await;
    let missing = json!({"path": fixture.dir.path().join("missing"), "type": "Directory"});
    let volumes = json!([{"name": "a", "configMap": {"name": "missing"}},
        {"name": "b", "secret": {"secretName": "missing"}},
        {"name": "c", "hostPath": missing}, {"name": "d", "hostPath": missing}]);
    let names = ["a", "b", "c", "d"];
    let mounts = names.map(|name| json!({"name": name, "mountPath": name}));
    fixture.create_spec(json!({"volumes": volumes}), json!({"volumeMounts": mounts})).await;
    for name in names {
        fixture.wait_for_event("FailedMount", &format!("failed for volume {name:?}")).await;
    }
}

#[tokio::test]
async fn omitted_name_server_is_reported_and_the_sandbox_gets_the_others() {
    let fixture = Fixture::configured(|it| it.cluster_dns.servers = vec!["192.0.2.1".into()]).await;
    let more = json!({"nameservers": ["192.0.2.2", "192.0.2.3", "192.0.2.4"]});
    fixture.create_spec(json!({"dnsConfig": more}), json!({})).await;
    let message = "Nameserver limits were exceeded, some nameservers have been omitted, the \
                   applied nameserver line is: 192.0.2.1 192.0.2.2 192.0.2.3";
    fixture.wait_for_event("DNSConfigForming", message).await;
    fixture.wait_for_phase("p", "Running").await;
    let dns = fixture.runtime.state().last_sandbox.dns_config.clone().unwrap();
    assert_eq!(dns.servers, ["192.0.2.1", "192.0.2.2", "192.0.2.3"]);
    assert_eq!(dns.options, ["ndots:5"]);
}

#[tokio::test]
async fn resource_manager_checkpoints_are_private() {
    let fixture = Fixture::new().await;
    fixture.cpus().await;
    for name in ["cpu_manager_state", "memory_manager_state"] {
        let file = fs::metadata(fixture.config.pods_dir.join(name)).unwrap();
        assert_eq!(file.mode() & 0o777, 0o600, "{name}");
    }
}

#[tokio::test]
async fn summary_has_the_current_usage_of_a_volume() {
    let fixture = Fixture::serving().await;
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    fixture.create_spec(json!({"volumes": [{"name": "v", "emptyDir": {}}]}), mounts).await;
    let pod = fixture.wait_for_phase("p", "Running").await;

    let uid = pod["metadata"]["uid"].as_str().unwrap();
    let volume = format!("pods/{uid}/volumes/kubernetes.io~empty-dir/v");
    for (file, mebibytes) in [("a", 1), ("b", 2)] {
        fs::write(fixture.config.pods_dir.join(&volume).join(file), vec![1; 1 << 20]).unwrap();
        eventually!("the volume usage is reported", {
            let summary: Value =
                serde_json::from_str(&fixture.get("/stats/summary").await.1).unwrap();
            summary["pods"][0]["volume"][0]["usedBytes"].as_u64() >= Some(mebibytes << 20)
        });
    }
}

#[tokio::test]
async fn kubelet_also_listens_on_loopback_if_the_ports_are_free() {
    let ports = (free_port(), free_port());
    let node = |host| {
        Fixture::configured(move |config| {
            config.address = [127, 0, 0, host].into();
            (config.port, config.healthz_port) = ports;
        })
    };
    let fixture = node(2).await;
    let connect = |port| TcpStream::connect(("127.0.0.1", port));
    eventually!("the healthz port is open", connect(fixture.config.healthz_port).await.is_ok());
    let healthy = (200, "ok".to_owned());
    assert_eq!(get(connect(fixture.config.healthz_port).await.unwrap(), "/healthz").await, healthy);
    assert_eq!(fixture.get("/healthz/syncloop").await, healthy);
    assert!(fixture.get("/configz").await.1.contains(r#""cgroupDriver":"cgroupfs""#));

    let second = node(3).await;
    second.create("p", "Never").await;
    second.wait_for_phase("p", "Running").await;
}

#[tokio::test]
async fn metrics_cover_the_node_and_container_starts_and_limits() {
    let fixture = Fixture::serving().await;
    let limits = |cpu: &str| json!({"name": "c", "resources": {"limits": {"cpu": cpu}}});
    fixture.create_with("large", "Never", limits("100000")).await;
    fixture.wait_for_phase("large", "Failed").await;
    fixture.create_with("p", "Never", limits("250m")).await;
    fixture.wait_for_phase("p", "Running").await;

    let mut pages = String::new();
    for path in ["/metrics", "/metrics/cadvisor", "/metrics/resource"] {
        pages += &fixture.get(path).await.1;
    }

    for (metric, part) in [
        ("cadvisor_version_info{", "kernelVersion="),
        ("container_cpu_usage_seconds_total{", r#"id="/","#),
        ("container_fs_limit_bytes{", r#"id="/","#),
        ("container_memory_working_set_bytes{", r#"id="/knarr-test/kubepods/burstable","#),
        ("container_memory_failcnt{", r#"container="c""#),
        ("container_memory_max_usage_bytes{", r#"container="c""#),
        ("container_processes{", r#"container="c""#),
        ("container_spec_cpu_period{", "} 100000"),
        ("container_spec_cpu_quota{", "} 25000"),
        ("container_spec_cpu_shares{", "} 256"),
        ("kubelet_active_pods{", r#"static=""} 1"#),
        ("kubelet_admission_rejections_total{", r#"reason="OutOfcpu""#),
        ("kubelet_container_log_filesystem_used_bytes{", r#"pod="p""#),
        ("kubelet_desired_pods{", r#"static=""} 2"#),
        ("kubelet_started_containers_total{", r#"container_type="container""#),
        ("kubelet_started_pods_total", ""),
        ("kubelet_working_pods{", r#"lifecycle="sync",static=""} 1"#),
        ("node_swap_usage_bytes ", ""),
        ("pod_swap_usage_bytes{", r#"pod="p""#),
    ] {
        let found = pages.lines().any(|line| line.starts_with(metric) && line.contains(part));
        assert!(found, "{metric} {part}:\n{pages}");
    }
    assert!(fixture.get("/pods").await.1.contains(r#""kubernetes.io/config.source":"api""#));
}

#[tokio::test]
async fn image_is_removed_after_the_maximum_age_unless_it_is_used_pinned_or_imported() {
    let mut fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;

    for (id, pinned) in [("imported", false), ("sandbox", true), ("unused", false)] {
        let image = knarr_cri_core::Image { id: id.into(), pinned, ..Default::default() };
        fixture.runtime.state().images.insert(id.into(), image);
    }

    let marks = knarr_os::paths::imported_images(&fixture.config.state_dir);
    std::fs::create_dir_all(&marks).unwrap();
    std::fs::write(marks.join("imported"), "").unwrap();

    // No disk usage reaches this threshold.
    let policy = knarr_kubelet::ImageGcPolicy::new(101, 80, 0);
    fixture.config.images.gc = policy.with_max_age(Duration::from_millis(1)).unwrap();
    fixture.replace_agent();

    eventually!(
        "the unused image is removed",
        !fixture.runtime.state().images.contains_key("unused")
    );
    assert!(fixture.runtime.state().images.keys().eq([
        "id-of-registry/i:1",
        "imported",
        "sandbox"
    ]));
}

#[tokio::test]
async fn pod_fails_if_its_attachment_exceeds_a_mutable_volume_limit() {
    let fixture = Fixture::new().await;
    let storage = |plural| Resource::new("storage.k8s.io/v1", plural);
    let driver = json!({"metadata": {"name": "d"},
        "spec": {"nodeAllocatableUpdatePeriodSeconds": 10}});
    fixture.client.create(storage("csidrivers"), "", &driver).await.unwrap();
    fixture.create_volume().await;

    let attachments = storage("volumeattachments");
    let name = knarr_csi_core::attachment_name("d", "h", "node");
    let attachment = json!({"metadata": {"name": name},
        "spec": {"attacher": "d", "nodeName": "node", "source": {"persistentVolumeName": "pv"}}});
    fixture.client.create(attachments, "", &attachment).await.unwrap();

    let key = ObjectKey::new("", name);
    let full = json!({"status": {"attachError": {"errorCode": 8}}});
    fixture.client.patch(attachments, &key, "status", PatchType::Merge, &full).await.unwrap();

    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    fixture
        .create_spec(json!({"volumes": volumes}), json!({"volumeMounts": mounts(&volumes)}))
        .await;

    let pod = fixture.wait_for_phase("p", "Failed").await;
    assert_eq!(pod["status"]["reason"], "VolumeAttachmentLimitExceeded");
    fixture.node_says(|status| status["volumesInUse"][0].is_null().then_some(())).await;
}
