//! Clusters of a user without root, with and without subordinate IDs and delegated cgroups.

use std::fs;
use std::io::Write as _;
use std::net::TcpListener;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, Snapshot, alone, eventually};

const WORKLOAD: &str = include_str!("manifests/rootless.yaml");
/// The test machine's address.
const HOST: &str = "198.51.100.10";

/// Creates the user `ann` with the home `$0`, and a resolver on the loopback as systemd-resolved's.
const ACCOUNT: &str = r#"install -d -o 4242 -g 4242 $0; cd $0/..
    { cat /etc/passwd; echo "ann:x:4242:4242::$0:/bin/sh"; } >passwd
    echo "$1" | tee subuid >subgid; echo nameserver 127.0.0.53 >resolv.conf
    for file in passwd subuid subgid resolv.conf; do mount --bind $file /etc/$file; done"#;
/// Gives the cgroup `$0` to the user, and prints its directories.
const DELEGATE: &str = "cd /sys/fs/cgroup
    for top in . cpu cpuacct memory pids unified; do
        [ ! -e $top/cgroup.procs ] || { mkdir -p $top/$0; chown -R 4242 $top/$0; realpath $top/$0; }
    done";

fn sh(script: &str, args: &[&str]) -> String {
    Outcome::of(Command::new("sh").args(["-ec", script]).args(args)).success()
}

struct User<'a> {
    machine: &'a Machine,
    /// The directories of the user's cgroup, on a line each.
    cgroups: String,
    _resolver: Running,
}

impl<'a> User<'a> {
    fn new(machine: &'a Machine, subordinate_ids: &str, cgroups: String) -> Self {
        let home = machine.path("ann");
        sh(ACCOUNT, &[&home.to_string_lossy(), subordinate_ids]);
        fs::copy(machine.binary(), machine.path("knarr")).unwrap();
        for image in ["busybox", "nginx"] {
            fs::copy(machine.archive(image), machine.path(image)).unwrap();
        }
        std::os::unix::fs::symlink(home.join(".kube/config"), machine.kubeconfig()).unwrap();

        let flags = "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --bind-interfaces \
                     --listen-address=127.0.0.53 --local=/#/ --host-record=lan.example,";
        let mut dnsmasq = Command::new("dnsmasq");
        dnsmasq.args(format!("{flags}{HOST}").split_whitespace());
        let resolver = Running::start("dnsmasq", &mut dnsmasq);
        resolver.line("its start", |line| line.contains("started"));
        Self { machine, cgroups, _resolver: resolver }
    }

    fn run(&self, line: &str) -> Outcome {
        let script =
            "for dir in $0; do [ ! -d $dir/init ] || dir=$dir/init; echo $$ >$dir/cgroup.procs; done
             exec setpriv --reuid=4242 \
             --regid=4242 --clear-groups env -i PATH=$PWD:$PATH HOME=$PWD/ann \
             KNARR_EVICTION_HARD=$KNARR_EVICTION_HARD sh -ec \"$1\"";
        let mut command = Command::new("sh");
        command.args(["-ec", script, &self.cgroups, line]).current_dir(self.machine.path(""));
        Outcome::of(&mut command)
    }

    fn exec(&self, pod: &str, script: &str) -> Outcome {
        Outcome::of(self.machine.kubectl_command(&format!("exec {pod} -- sh -ec")).arg(script))
    }

    /// Creates the default cluster with the workload. Returns the warnings.
    fn create(&self, flags: &str) -> String {
        // Pods must not notice the user's umask.
        let create = "umask 027; knarr create cluster -p 9090:80 --allow-host-loopback 7003";
        let created = self.run(&format!("{create} {flags}; knarr images load busybox nginx"));
        let warnings = created.err.clone();
        assert!(created.success().contains("Ingress: http://localhost:9090"));
        assert!(TcpListener::bind("127.0.0.1:8443").is_err(), "the gateway's port is not held");
        self.machine.apply(WORKLOAD);
        self.machine.wait("pods --all", "condition=Ready");
        warnings
    }

    #[track_caller]
    fn assert_serves(&self) {
        let fetch = "timeout 3 wget -qO- http://web";
        eventually(PATIENCE, "the Service answers", || self.exec("client", fetch).out == "web\n");
        let by_name =
            "timeout 3 wget -qO- --header Host:web.example http://gateway.kube-system.svc";
        eventually(PATIENCE, "the gateway answers", || self.exec("client", by_name).out == "web\n");
        for port in [9090, 8080] {
            let curl = format!("curl -qsf --noproxy '*' -H 'Host: web.example' 127.0.0.1:{port}");
            eventually(PATIENCE, "the Ingress answers", || self.run(&curl).out == "web\n");
        }
        assert_eq!(self.exec("stranger", &format!("{fetch} || echo denied")).success(), "denied\n");
    }

    fn assert_reaches_only_what_it_may(&self) {
        for address in ["0.0.0.0:7001", "127.0.0.1:7002", "127.0.0.1:7003"] {
            let listener = TcpListener::bind(address).unwrap();
            let greet = |mut stream: std::net::TcpStream| drop(stream.write_all(b"hello"));
            std::thread::spawn(move || listener.incoming().flatten().for_each(greet));
        }

        for (target, is_open) in [
            ("lan.example 7001", true),
            ("host.knarr.internal 7001", true),
            ("host.knarr.internal 7003", true),
            ("host.knarr.internal 7002", false),
            ("lan.example 7002", false),
            ("127.0.0.1 7002", false),
            ("10.44.255.1 7002", false),
            ("10.44.255.5 7002", false),
        ] {
            let Outcome { out, err, .. } = self.exec("stranger", &format!("nc {target}"));
            assert_eq!((out == "hello", err.contains("refused")), (is_open, !is_open), "{target}");
        }

        let listening = sh("ss -Hltn | awk '{ print $4 }'", &[]);
        let is_public = |it: &&str| !it.starts_with("127.") && !it.starts_with("[::1]");
        assert_eq!(listening.lines().filter(is_public).collect::<Vec<_>>(), ["0.0.0.0:7001"]);
    }

    fn assert_pods_survive_a_restart(&self) {
        let ids = || self.machine.value("pods", "..containerID");
        let before = ids();
        self.exec("client", "echo kept >/data/file; chmod 700 /data/file").success();

        let status = self.run("knarr status").success();
        assert!(!status.contains("warning"), "its own ports are not busy: {status}");

        let pid = r"knarr status | sed -n 's/^control plane: running (process \([0-9]*\).*/\1/p'";
        self.run(&format!("kill -KILL $({pid})")).success();
        eventually(PATIENCE, "knarr has ended", || self.run(pid).out.is_empty());
        let curl = "curl -qsf --noproxy '*' -H 'Host: web.example' 127.0.0.1:9090";
        assert_eq!(self.run(curl).success(), "web\n", "after a crash");

        self.run("knarr down").success();
        let _holder = TcpListener::bind("127.0.0.1:8443").unwrap();
        let warnings = self.run("knarr up -d 2>&1").success();
        assert!(warnings.contains("failed to listen on 127.0.0.1:8443"), "{warnings}");
        assert!(!warnings.contains("no subordinate"), "{warnings}");
        eventually(PATIENCE, "the taken port has an Event", || {
            self.events("LoopbackBindFailed").contains("gateway")
        });
        self.assert_serves();
        assert!(self.run("knarr status").success().contains("warning: port 8443 is in use"));
        assert_eq!(ids(), before);
        self.run("knarr images prune").success();
        self.exec("client", "ls /bin/sh").success();
    }

    fn assert_backup_is_restored(&self) {
        self.run("knarr backup --volumes ~/backup; knarr down --stop-containers").success();
        assert_eq!(self.machine.shims(), 0);
        self.run("knarr up -d").success();
        self.assert_serves();
        self.assert_reset_leaves_nothing();
        let restored = self.run("knarr restore ~/backup; knarr images load busybox; knarr up -d");
        assert!(restored.err.contains("--nodes=2"), "{restored}");
        assert!(restored.success().contains("start it with `knarr up`"));
        eventually(PATIENCE, "the claim has its file", || {
            self.exec("client", "cat /data/file").out == "kept\n"
        });
    }

    fn assert_reset_leaves_nothing(&self) {
        self.run("knarr reset --yes").success();
        assert!(!self.run("ls -A ~/.local/share").success().contains("knarr"));
        let processes = Snapshot::take().only("process");
        assert!(!processes.iter().any(|it| it.contains("/knarr ")), "{processes:?}");
        assert_eq!(
            sh("for dir in $0; do find $dir -name 'knarr-????'; done", &[&self.cgroups]),
            ""
        );
    }

    fn events(&self, reason: &str) -> String {
        self.machine
            .value(&format!("events -A --field-selector reason={reason}"), "..involvedObject.name")
    }
}

#[test]
fn cluster_works_with_subordinate_ids_and_delegated_cgroups() {
    alone(|machine| {
        let cgroups = sh(DELEGATE, &[&machine.claim_cgroup()]);
        let user = User::new(machine, "ann:200000:65536", cgroups);
        let checked = user.run("knarr check host").success();
        // The conntrack table is the real machine's.
        assert!(!checked.replace("warning  conntrack", "").contains("warning"), "{checked}");
        user.create("--nodes 2 --registry --allow-host-loopback 5001");
        user.assert_serves();
        user.assert_reaches_only_what_it_may();

        let copy = "skopeo --insecure-policy copy --dest-tls-verify=false oci-archive:nginx";
        user.run(&format!("{copy} docker://localhost:5001/nginx:1")).success();
        let post = "wget -qO- --post-data x http://host.knarr.internal:5001/v2/a/blobs/uploads/";
        assert!(user.exec("client", post).failure().contains("403"));
        // nginx changes its workers' user.
        machine.kubectl("run nginx --image localhost:5001/nginx:1");
        machine.wait("pod/nginx", "condition=Ready");
        let page = format!("wget -qO- http://{}", machine.value("pod/nginx", ".status.podIP"));
        eventually(PATIENCE, "nginx answers", || user.exec("client", &page).out.contains("nginx"));
        let node = machine.value("pod/nginx", ".spec.nodeName");
        machine.kubectl("delete pod nginx");

        // The pull has not locked the name under which the image was loaded.
        let overrides = format!(r#"--overrides {{"spec":{{"nodeName":"{node}"}}}}"#);
        machine
            .kubectl(&format!("run loaded --image nginx:1 --image-pull-policy Never {overrides}"));
        machine.wait("pod/loaded", "condition=Ready");
        machine.kubectl("delete pod loaded");

        assert_eq!(
            user.exec("web", "id -u; id -G; stat -c %u /").success(),
            "1000\n1000 2000\n0\n"
        );
        let limit = "cd /sys/fs/cgroup; cat memory.max 2>&- || cat memory/memory.limit_in_bytes";
        assert_eq!(user.exec("web", limit).success(), "67108864\n");
        assert_eq!(user.events("LimitsNotEnforced") + &user.events("SingleUserID"), "");
        user.assert_pods_survive_a_restart();
        user.assert_backup_is_restored();
        user.assert_reset_leaves_nothing();
    });
}

#[test]
fn cluster_works_with_one_id_and_without_cgroups() {
    alone(|machine| {
        let user = User::new(machine, "", String::new());
        let checked = user.run("knarr check host").success();
        assert!(checked.contains("limits are not enforced") && checked.contains("no subordinate"));
        let warnings = user.create("--node-name node-1 --resolv-conf /run/hidden.conf");
        assert!(warnings.contains("hidden.conf is not visible"), "{warnings}");
        assert!(warnings.contains("are not enforced") && warnings.contains("no subordinate"));
        user.assert_serves();
        user.assert_reaches_only_what_it_may();

        assert_eq!(
            user.exec("web", "id -u; id -g; ls /proc/1/fd/0").success(),
            "1000\n1000\n/proc/1/fd/0\n"
        );
        machine.kubectl("run nginx --image nginx:1");
        for (reason, pod) in [("LimitsNotEnforced", "web"), ("SingleUserID", "nginx")] {
            eventually(PATIENCE, reason, || {
                ["node-1", pod].iter().all(|name| user.events(reason).contains(name))
            });
        }
        machine.kubectl("delete pod nginx");
        eventually(PATIENCE, "usage is reported", || {
            machine.try_kubectl("top pod web").status.success()
        });

        // Without a cgroup or a PID namespace of its own, a container's daemon still ends with it.
        let has_daemon =
            || Snapshot::take().only("process").iter().any(|it| it.contains("sleep 4242"));
        let spec = r#"--overrides={"spec":{"hostPID":true}}"#;
        let mut run =
            machine.kubectl_command(&format!("run daemon --image busybox:1 {spec} -- sh -c"));
        Outcome::of(run.arg("trap exit TERM; (setsid sleep $((4241 + 1)) &); sleep 999 & wait"))
            .success();
        eventually(PATIENCE, "the daemon runs", has_daemon);
        machine.kubectl("delete pod daemon");
        assert!(!has_daemon());

        user.assert_pods_survive_a_restart();
        user.assert_reset_leaves_nothing();
    });
}

/// As in an unprivileged LXC container or a rootless Podman container.
#[test]
fn node_works_as_root_of_a_user_namespace() {
    alone(|machine| {
        let user = User::new(machine, "", String::new());
        let script = "mount -t tmpfs run /run; ip link set lo up; cd ann; d='--root-dir root'
            knarr up -d --data-dir data $d; knarr images load ../busybox $d
            knarr kubectl run pod --image busybox:1 -- sleep 999
            knarr kubectl wait pod/pod --for condition=Ready --timeout 60s
            knarr kubectl exec pod -- nslookup kubernetes.default.svc.cluster.local
            knarr reset --yes --data-dir data $d";
        fs::write(machine.path("script"), script).unwrap();
        let inside = "unshare --map-root-user --net --pid --fork --mount-proc --uts --ipc";
        assert!(user.run(&format!("{inside} sh -e script")).success().contains("10.43.0.1"));
    });
}

#[test]
fn forbidden_user_namespace_is_reported_with_its_remedy() {
    alone(|machine| {
        let user = User::new(machine, "", String::new());
        // The kernel refuses a user namespace to a process whose root is not its mount namespace's.
        let root = machine.path("chroot").display().to_string();
        sh("mkdir $0; mount --rbind / $0", &[&root]);
        let here = std::env::current_dir().unwrap();
        std::os::unix::fs::chroot(&root).and_then(|()| std::env::set_current_dir(here)).unwrap();

        let checked = user.run("knarr check host");
        assert!(checked.out.contains("user.max_user_namespaces") && !checked.status.success());
        assert!(user.run("knarr create cluster").failure().contains("user.max_user_namespaces"));
        user.run("knarr delete cluster --yes").success();
        assert_eq!(user.run("ls -A ~/.local/share").success(), "");
    });
}

#[test]
fn mistakes_are_refused_and_remove_nothing() {
    alone(|machine| {
        let user = User::new(machine, "", String::new());
        user.run("cd; mkdir -p project/root; touch project/root/notes").success();
        user.run("cd; knarr up -d --data-dir data --root-dir node").success();

        for (line, expected) in [
            ("up -d --data-dir project", "notes is not knarr's"),
            ("reset --yes --data-dir project", "nothing was removed"),
            ("reset --yes --data-dir data", "add the --root-dir"),
            ("create cluster --node-ip 192.0.2.1", "does not support --node-ip"),
            ("cluster delete dev", "`knarr delete cluster --name dev`"),
        ] {
            let error = user.run(&format!("cd; knarr {line}")).failure();
            assert!(error.contains(expected), "{line}: {error}");
        }
        assert_eq!(user.run("cd ~/project; find -mindepth 1").success(), "./root\n./root/notes\n");

        user.run("cd; knarr reset --yes --data-dir data --root-dir node").success();
        let error = machine.knarr("up @data @root --allow-host-loopback 80").failure();
        assert!(error.contains("only for a rootless cluster"), "{error}");
    });
}

/// Copies the scripts to `repository`, where they find the binaries in `$1` in place of a build.
const BUILT_REPOSITORY: &str = r#"cd $2; mkdir -p repository/target/host/release; cd repository
    cp -r $0/scripts $0/examples .; cp $1/knarr $1/xtask target/host/release
    echo true >scripts/build; printf '#!/bin/sh\necho host: host\n' >../rustc; chmod +x ../rustc
    chown -R 4242 ."#;

#[test]
fn quickstart_serves_its_page_without_root() {
    alone(|machine| {
        let user = User::new(machine, "", String::new());
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        let top = machine.path("");
        let built = machine.program("");
        sh(BUILT_REPOSITORY, &[source, &built.to_string_lossy(), &top.to_string_lossy()]);
        assert!(user.run("repository/scripts/quickstart").success().contains("nginx on web-"));
        user.run("repository/scripts/quickstart --reset").success();
    });
}

#[test]
fn kind_mounts_the_files_of_the_host_or_refuses() {
    alone(|machine| {
        let user = User::new(machine, "ann:200000:65536", String::new());
        std::os::unix::fs::symlink("knarr", machine.path("kind")).unwrap();
        fs::write("/run/model", "weights").unwrap();
        let create = |source: &str| {
            let head = "kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4";
            let nodes =
                format!("nodes:\n- extraMounts: [{{hostPath: {source}, containerPath: /m}}]");
            user.run(&format!("echo '{head}\n{nodes}' | kind create cluster --config -"))
        };

        assert!(create("/var/lib").failure().contains("cannot mount the host's /var/lib"));
        create("/var/run/model").success();
        user.run("kind load image-archive busybox").success();

        machine.kubectl("wait --for create serviceaccount/default");
        machine.apply(
            "apiVersion: v1\nkind: Pod\nmetadata: {name: reader}\n\
             spec: {volumes: [{name: m, hostPath: {path: /m}}], containers: [{name: c, \
             image: 'busybox:1', command: [sleep, '1000'], \
             volumeMounts: [{name: m, mountPath: /m}]}]}",
        );
        machine.wait("pod/reader", "condition=Ready");
        assert_eq!(user.exec("reader", "cat /m").success(), "weights");

        user.run("kind delete cluster").success();
        assert_eq!(user.run("ls -A ~/.local/share").success(), "");
        fs::remove_file("/run/model").unwrap();
    });
}
