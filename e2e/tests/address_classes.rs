//! Flags and API fields refuse addresses of a class that cannot work, and name the reason.

use knarr_e2e::alone;

const SERVER: &str = "server @data @kubeconfig --bind-address 127.0.0.1";

#[test]
fn unusable_ranges_and_addresses_are_refused_with_the_reason() {
    alone(|machine| {
        for (range, reason) in [
            ("240.0.0.0/16", "class E"),
            ("224.1.0.0/16", "multicast"),
            ("127.1.0.0/16", "loopback"),
            ("169.254.0.0/16", "link-local"),
            ("10.42.0.0/16", "overlap"),
        ] {
            let flags = format!("--cluster-cidr 10.42.0.0/16 --service-cluster-ip-range {range}");
            let refused = machine.knarr(&format!("{SERVER} {flags}")).failure();
            assert!(refused.contains(reason), "{range}: {refused}");
        }

        let server = machine.start(SERVER);
        server.line("Ready", |line| line.starts_with("Ready"));
        machine.kubectl("create service clusterip web --tcp 80");
        for (address, reason) in [("127.0.0.1", "loopback"), ("169.254.1.1", "link-local")] {
            let patch =
                format!(r#"patch service web -p {{"spec":{{"externalIPs":["{address}"]}}}}"#);
            let refused = machine.try_kubectl(&patch).failure();
            assert!(refused.contains(reason), "{address}: {refused}");
        }
    });
}
