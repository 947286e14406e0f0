//! The proxy's confinement and limits, and the supervision of the data plane's processes.

use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use super::*;

/// The addresses of a process's private, writable memory.
fn writable_mappings(pid: i32) -> Vec<Range<u64>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let addresses = |line: &str| {
        let mut bounds = line.split(['-', ' ']).map(|it| u64::from_str_radix(it, 16).unwrap());
        bounds.next().unwrap()..bounds.next().unwrap()
    };

    maps.lines().filter(|line| line.contains(" rw-p ")).map(addresses).collect()
}

/// Simulates a leak: makes the unused end of the allocator's arena resident.
fn leak_memory(pid: i32, bytes: u64) {
    let arena = writable_mappings(pid).into_iter().max_by_key(|it| it.end - it.start).unwrap();
    assert!(arena.end - arena.start > 4 * bytes, "{arena:x?}");

    // Another mapping may be merged with the arena's end. The process may be killed meanwhile.
    let memory = fs::File::options().write(true).open(format!("/proc/{pid}/mem")).unwrap();
    memory.write_all_at(&vec![0; bytes as usize], arena.end - 2 * bytes).ok();
}

/// Whether a process has these bytes in its writable memory.
fn has_in_memory(pid: i32, wanted: &str) -> bool {
    let memory = fs::File::open(format!("/proc/{pid}/mem")).unwrap();

    writable_mappings(pid).into_iter().any(|Range { start, end }| {
        // The allocator uses only the beginning of its arena.
        let mut bytes = vec![0; (end - start).min(128 << 20) as usize];

        memory.read_at(&mut bytes, start).ok();
        memchr::memmem::find(&bytes, wanted.as_bytes()).is_some()
    })
}

#[test]
fn proxy_has_no_root_no_files_and_only_the_referenced_secrets() {
    alone(|machine| {
        let _server = machine.server();
        for name in ["unrelated", "referenced"] {
            let auth = format!("auth={name}-user:{{SHA}}qUqP5cyxm6YcTAhz05Hph5gvu9M=");
            machine.kubectl(&format!("create secret generic {name} --from-literal {auth}"));
        }
        let annotation = "--annotation nginx.ingress.kubernetes.io";
        machine.kubectl(&format!(
            "create ingress web --rule /*=web:80 {annotation}/auth-type=basic \
             {annotation}/auth-secret=referenced"
        ));
        eventually(PATIENCE, "the proxy asks for a password", || {
            process(machine, PROXY).is_some()
                && run("curl --noproxy '*' --include 127.0.0.1").out.contains(" 401 ")
        });

        let proxy = process(machine, PROXY).unwrap();
        assert!(has_in_memory(proxy, "referenced-user"));
        assert!(!has_in_memory(proxy, "unrelated-user"));
        assert!(has_in_memory(process(machine, CONTROLLER).unwrap(), "unrelated-user"));

        let status = fs::read_to_string(format!("/proc/{proxy}/status")).unwrap();
        for line in ["Uid:\t65531\t65531\t65531", "NoNewPrivs:\t1", "Seccomp:\t2"] {
            assert!(status.contains(line), "{line} in {status}");
        }
        let data = machine.path("data").display().to_string();
        assert!(fs::metadata(format!("/proc/{proxy}/root{data}")).is_err());
        let descriptors = run(&format!("ls -l /proc/{proxy}/fd")).success();
        assert!(!descriptors.contains(&data), "{descriptors}");

        let metrics = machine.kubectl("get --raw /metrics");
        assert!(metrics.contains("knarr_gateway_requests_total{"), "{metrics}");
    });
}

#[track_caller]
fn assert_cluster_is_unharmed(machine: &Machine, pods: &str) {
    machine.kubectl("get --raw /readyz");
    assert_eq!(machine.value("node/node-1", ".spec.taints"), "");
    assert_eq!(machine.value("pods", ".items[*].status"), pods);
}

#[test]
fn api_answers_and_pods_stay_while_the_gateway_is_at_its_limits() {
    alone(|machine| {
        machine.import("nginx");
        install(machine);
        let mut knarr = up(machine, "");
        web(machine);
        let _echo = echo(machine);
        let pods = machine.value("pods", ".items[*].status");

        for limit in ["--gateway-max-open-files 256", "--gateway-max-memory 80Mi"] {
            knarr.end(Signal::TERM);
            knarr = up(machine, limit);
            let mut load = Load::start("127.0.0.1", "http", PATIENCE);
            let lookups = Load::start("127.0.0.1", "dns", PATIENCE);
            let running = processes(machine);
            // Fewer than the clients below have.
            run(&format!("prlimit --pid {} --nofile=512:", knarr.pid().as_raw_pid())).success();

            let padding = "x".repeat(16 << 10);
            let request = format!("GET / HTTP/1.1\r\nHost: silent.example\r\nX: {padding}\r\n\r\n");
            let clients = Vec::from_iter((0..600).map(|_| {
                let mut client = TcpStream::connect("127.0.0.1:80").unwrap();
                // The gateway closes those that it has no room for.
                client.write_all(request.as_bytes()).ok();
                client
            }));

            knarr.until_output("a pool of the gateway is", 1);
            assert!(
                machine.kubectl("get --raw /metrics").contains("gateway_pool_rejections_total{")
            );
            eventually(PATIENCE, "`why` names the pool", || {
                machine.knarr("why ingress/web @kubeconfig").out.contains("pool")
            });
            assert_cluster_is_unharmed(machine, &pods);
            lookups.assert_no_failure(limit);

            drop(clients);
            load.until_recovered(limit);
            assert_eq!(processes(machine), running);
        }

        // The pools keep traffic below the memory limit, so only a leak exceeds it.
        let [node, controller, proxy] = processes(machine);
        leak_memory(proxy, 128 << 20);
        knarr.until_output("bytes exceed --gateway-max-memory", 1);
        until_replaced(machine, PROXY, proxy);

        drop(Load::start("127.0.0.1", "http", PATIENCE));
        assert_cluster_is_unharmed(machine, &pods);
        assert_eq!(processes(machine)[..2], [node, controller]);
    });
}

#[test]
fn proxy_restarts_with_its_last_routes_while_a_kind_is_unsynced() {
    alone(|machine| {
        let mut server = machine.server();
        let annotation = "--annotation nginx.ingress.kubernetes.io";
        let redirect = format!("{annotation}/permanent-redirect=https://last.example");
        machine.kubectl(&format!("create ingress web --rule /*=web:80 {redirect}"));
        let redirects = || run("curl -m 5 --noproxy '*' -i 127.0.0.1").out.contains("last.example");
        eventually(PATIENCE, "the route is served", || {
            process(machine, PROXY).is_some() && redirects()
        });

        // Without the rule for core resources, open watches continue, and a new one is refused.
        let patch = r#"[{"op":"remove","path":"/rules/1"}]"#;
        machine.kubectl(&format!(
            "patch clusterrole system:controller:gateway --type json -p {patch}"
        ));
        let headers = format!("{annotation}/custom-headers=default/headers");
        machine.kubectl(&format!("create ingress new --rule new.example/*=web:80 {headers}"));
        server.line("the refused watch", |line| {
            line.contains("failed to start a watch") && line.contains("configmaps")
        });
        machine.kubectl("delete ingress web");

        let assert_restarts = || {
            let proxy = process(machine, PROXY).unwrap();
            signal(proxy, Signal::KILL);
            until_replaced(machine, PROXY, proxy);
            eventually(PATIENCE, "the last route is served", redirects);
        };
        assert_restarts();
        server.end(Signal::KILL);
        assert_restarts();
    });
}

fn replaces_each_process_after(machine: &Machine, fault: Signal) {
    machine.import("nginx");
    let mut knarr = machine.up();
    web(machine);
    let pods = machine.value("pods", ".items[*].status");
    let until_traffic_flows = || drop(Load::start("127.0.0.1", "http dns", PATIENCE));
    until_traffic_flows();

    let [node, controller, _] = processes(machine);
    signal(node, fault);
    signal(controller, fault);
    assert_cluster_is_unharmed(machine, &pods);
    until_replaced(machine, NODE, node);
    until_replaced(machine, CONTROLLER, controller);
    until_traffic_flows();
    assert_cluster_is_unharmed(machine, &pods);

    // The controller needs no API for this.
    knarr.end(Signal::KILL);
    let proxy = process(machine, PROXY).unwrap();
    signal(proxy, fault);
    until_replaced(machine, PROXY, proxy);
    until_traffic_flows();
}

#[test]
fn killed_processes_are_restarted() {
    alone(|machine| replaces_each_process_after(machine, Signal::KILL));
}

#[test]
fn hung_processes_are_restarted() {
    alone(|machine| replaces_each_process_after(machine, Signal::STOP));
}

#[test]
fn dns_restarts_on_a_read_only_disk_and_while_a_published_port_is_taken() {
    alone(|machine| {
        install(machine);
        let knarr = up(machine, PUBLISH);
        let node = process(machine, NODE).unwrap();

        kill_process(knarr.pid(), Signal::STOP).unwrap();
        signal(node, Signal::KILL);
        let bind = || TcpListener::bind("127.0.0.1:8081").ok();
        let other_program = knarr_e2e::eventually_some(PATIENCE, "the port is free", bind);
        let state = machine.path("root/var/lib/knarr").display().to_string();
        run(&format!("mount -o bind,ro {state} {state}")).success();
        kill_process(knarr.pid(), Signal::CONT).unwrap();

        knarr.until_output("it will not outlive knarr", 1);
        eventually(PATIENCE, "DNS answers", || resolve("kubernetes").contains("Name:"));
        drop(other_program);
        eventually(PATIENCE, "the port is published", || listeners().contains("127.0.0.1:8081"));
        run(&format!("umount --lazy {state}")).success();
    });
}
