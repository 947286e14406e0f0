//! Image pulls from Debian's docker-registry on loopback, populated by skopeo.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use knarr_e2e::{Machine, Outcome, Running, UP, alone};
use rustix::process::Signal;

/// bcrypt of `secret`.
const USERS: &str = "user:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n";

/// The clients that may read a registry.
enum Readers {
    All,
    User,
}

/// Starts a registry on a loopback port.
fn registry(machine: &Machine, port: u16, readers: Readers) -> Running {
    serve(machine, &format!("127.0.0.1:{port}"), readers, "")
}

/// Starts a registry; `tls` goes into the settings of its listener.
fn serve(machine: &Machine, address: &str, readers: Readers, tls: &str) -> Running {
    let users = machine.path("users");
    fs::write(&users, USERS).unwrap();
    let auth = match readers {
        Readers::All => String::new(),
        Readers::User => format!("auth: {{htpasswd: {{realm: r, path: {}}}}}\n", users.display()),
    };

    let config = machine.path(&format!("registry-{address}.yml"));
    let folder = machine.path(&format!("registry-{address}"));
    let text = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: '{}'}}}}\n\
         http: {{addr: '{address}'{tls}}}\n{auth}",
        folder.display()
    );
    fs::write(&config, text).unwrap();

    let running = Running::start(
        "docker-registry",
        Command::new("docker-registry").arg("serve").arg(&config),
    );
    running.line("listening", |line| line.contains("listening on"));
    running
}

/// Pushes a test image to a registry.
fn push(machine: &Machine, word: &str, to: &str) {
    let mut skopeo = Command::new("skopeo");
    skopeo.args([
        "--insecure-policy",
        "copy",
        "--dest-tls-verify=false",
        "--dest-creds=user:secret",
    ]);
    skopeo.arg(format!("oci-archive:{}", machine.archive(word).display()));
    Outcome::of(skopeo.arg(format!("docker://{to}"))).success();
}

/// A Deployment `web` of one image.
fn web(image: &str, more: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  strategy: {{type: Recreate}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      {more}
      containers:
      - name: main
        image: {image}
        command: [sh, -c, 'trap exit TERM; sleep 1000 & wait']
"
    )
}

/// Watches a Pod's events until each text has appeared.
#[track_caller]
fn assert_has_events(machine: &Machine, pod: &str, mut texts: Vec<&str>) {
    let events = machine.follow(&format!("events --for pod/{pod} --watch"));
    while !texts.is_empty() {
        let line = events.line(&texts.join(" or "), |line| texts.iter().any(|t| line.contains(t)));
        texts.retain(|text| !line.contains(text));
    }
}

fn pod(machine: &Machine) -> String {
    machine.wait("pod -l app=web", "create");
    machine.value("pods -l app=web", ".items[0].metadata.name")
}

#[test]
fn image_is_pulled_by_tag_and_by_digest() {
    alone(|machine| {
        let _registry = registry(machine, 5000, Readers::All);
        let image = "localhost:5000/team/busybox:1";
        push(machine, "busybox", image);
        let _up = machine.up();

        machine.apply(&web(image, ""));
        machine.wait("deployment/web", "condition=Available");
        let pod = pod(machine);
        let pulling = format!("Pulling image \"{image}\"");
        let pulled = format!("Successfully pulled image \"{image}\" in ");
        assert_has_events(machine, &pod, vec![&pulling, &pulled]);

        let id = machine.value(&format!("pod/{pod}"), ".status.containerStatuses[0].imageID");
        assert!(id.starts_with("localhost:5000/team/busybox@sha256:"), "{id}");
        machine.apply(&web(&id, ""));
        machine.kubectl("rollout status deployment/web --timeout=60s");
        let listed = machine.knarr("images ls @root").success();
        assert!(listed.contains(image) && listed.contains(&id), "{listed}");
    });
}

#[test]
fn private_image_needs_a_pull_secret() {
    alone(|machine| {
        let _registry = registry(machine, 5000, Readers::User);
        let image = "127.0.0.1:5000/private/busybox:1";
        push(machine, "busybox", image);
        let _up = machine.up();

        machine.apply(&web(image, ""));
        let first = pod(machine);
        let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
        machine.wait(&format!("pod/{first}"), &format!("{waiting}=ImagePullBackOff"));
        let message = ".status.containerStatuses[0].state.waiting.message";
        let message = machine.value(&format!("pod/{first}"), message);
        assert!(message.contains("pull access denied"), "{message}");

        machine.kubectl(
            "create secret docker-registry pull --docker-server=127.0.0.1:5000 \
             --docker-username=user --docker-password=secret",
        );
        machine.apply(&web(image, "imagePullSecrets: [{name: pull}]"));
        machine.wait("deployment/web", "condition=Available");

        // The image is cached now, but a Pod without the secret still cannot use it.
        let thief = web(image, "").replace("web", "thief");
        machine.apply(&thief);
        machine.wait("pod -l app=thief", "create");
        let thief = machine.value("pods -l app=thief", ".items[0].metadata.name");
        machine.wait(&format!("pod/{thief}"), &format!("{waiting}=ErrImagePull"));
        machine.kubectl("delete deployment thief --cascade=foreground --timeout=60s");

        // Pods inherit their service account's pull secrets.
        machine.kubectl("delete deployment web --cascade=foreground --timeout=60s");
        let patch = "{\"imagePullSecrets\":[{\"name\":\"pull\"}]}";
        machine.kubectl(&format!("patch serviceaccount default -p {patch}"));
        machine.knarr(&format!("images rm {image} @root")).success();
        machine.apply(&web(image, ""));
        machine.wait("deployment/web", "condition=Available");
    });
}

#[test]
fn node_docker_config_provides_credentials_for_all_pods() {
    alone(|machine| {
        // TLS on loopback, with an untrusted CA.
        let _registry = serve(machine, "127.0.0.1:5000", Readers::User, &certificates(machine));
        let image = "localhost:5000/private/busybox:1";
        push(machine, "busybox", image);

        let write = |dir: &str| {
            let text = r#"{"auths": {"localhost:5000": {"auth": "dXNlcjpzZWNyZXQ="}}}"#;
            fs::create_dir_all(machine.path(dir)).unwrap();
            fs::write(machine.path(dir).join("config.json"), text).unwrap();
        };
        let pull = || machine.knarr(&format!("images pull {image} @root"));

        assert!(pull().failure().contains("pull access denied"));
        write("home/.docker");
        pull().success();
        machine.knarr(&format!("images rm {image} @root")).success();
        fs::remove_dir_all(machine.path("home/.docker")).unwrap();

        let mut up = machine.up();
        write("root/var/lib/kubelet");
        machine.apply(&web(image, ""));
        machine.wait("deployment/web", "condition=Available");
        up.end(Signal::TERM);

        // A mounted file, as in kind, takes precedence over the node's own.
        write("mounted");
        fs::write(machine.path("root/var/lib/kubelet/config.json"), r#"{"auths": {}}"#).unwrap();
        let mount = "--mount @mounted/config.json:/var/lib/kubelet/config.json";
        let up = machine.start(&format!("{UP} {mount}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        let flags = format!("--image {image} --image-pull-policy Always");
        machine.kubectl(&format!("run mounted {flags} -- sleep 1000"));
        machine.wait("pod/mounted", "condition=Ready");
    });
}

#[test]
fn unknown_tag_backs_off_like_upstream_until_the_image_changes() {
    alone(|machine| {
        let _registry = registry(machine, 5000, Readers::All);
        push(machine, "busybox", "localhost:5000/busybox:1");
        let _up = machine.up();

        let wrong = "localhost:5000/busybox:2";
        machine.apply(&web(wrong, ""));
        let first = pod(machine);
        let status = format!("pod/{first}");
        let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
        machine.wait(&status, &format!("{waiting}=ErrImagePull"));
        machine.wait(&status, &format!("{waiting}=ImagePullBackOff"));

        let message = ".status.containerStatuses[0].state.waiting.message";
        let message = machine.value(&status, message);
        let cause = format!(
            "failed to pull and unpack image \"{wrong}\": failed to resolve reference \
             \"{wrong}\": {wrong}: not found"
        );
        assert_eq!(message, format!("Back-off pulling image \"{wrong}\": ErrImagePull: {cause}"));

        let failed = format!("Failed to pull image \"{wrong}\": {cause}");
        let back_off = format!("Back-off pulling image \"{wrong}\"");
        let texts = vec![
            failed.as_str(),
            back_off.as_str(),
            "Error: ErrImagePull",
            "Error: ImagePullBackOff",
        ];
        assert_has_events(machine, &first, texts);

        // The Pod itself is changed, not replaced.
        machine.kubectl(&format!("set image {status} main=localhost:5000/busybox:1"));
        machine.wait(&status, "condition=Ready");
    });
}

/// Creates a test CA and a certificate for the machine's address.
fn certificates(machine: &Machine) -> String {
    let path = |name: &str| machine.path(name).display().to_string();
    let script = format!(
        "cd {} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
           -subj /CN=test-ca -keyout ca.key -out ca.crt && \
         openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry \
           -keyout tls.key -out tls.csr && \
         printf 'subjectAltName=IP:198.51.100.10,DNS:registry.example' >san && \
         openssl x509 -req -in tls.csr -CA ca.crt -CAkey ca.key -days 2 -extfile san -out tls.crt",
        path("")
    );
    Outcome::of(Command::new("sh").args(["-c", &script])).success();
    format!(", tls: {{certificate: {}, key: {}}}", path("tls.crt"), path("tls.key"))
}

/// Makes the node trust the test CA for a registry.
fn trust(machine: &Machine, registry: &str) {
    let folder = machine.path("root/etc/knarr/certs.d").join(registry);
    fs::create_dir_all(&folder).unwrap();
    let ca = machine.path("ca.crt");
    let hosts = format!("server = \"https://{registry}\"\nca = \"{}\"\n", ca.display());
    fs::write(folder.join("hosts.toml"), hosts).unwrap();
}

#[test]
fn cli_pulls_over_tls_with_credentials_and_exports_for_skopeo() {
    alone(|machine| {
        let tls = certificates(machine);
        let _registry = serve(machine, "198.51.100.10:5443", Readers::User, &tls);
        let image = "198.51.100.10:5443/private/busybox:1";
        push(machine, "busybox", image);

        let pull = |creds: &str| machine.knarr(&format!("images pull {image} @root {creds}"));
        let error = pull("--creds user:secret").failure();
        assert!(error.contains("certificate"), "an unknown authority is trusted: {error}");

        trust(machine, "198.51.100.10:5443");
        for creds in ["", "--creds user:wrong"] {
            let error = pull(creds).failure();
            assert!(error.contains("pull access denied"), "{error}");
        }

        let first_pull = pull("--creds user:secret");
        assert!(first_pull.err.contains("done, "), "no line for a layer that came: {first_pull}");
        let digest = first_pull.success();
        assert!(digest.starts_with("198.51.100.10:5443/private/busybox@sha256:"), "{digest}");
        let again = pull("--creds user:secret");
        assert!(!again.err.contains("done, "), "it came twice: {again}");

        machine.knarr(&format!("images export {image} @out.tar @root")).success();
        let mut skopeo = Command::new("skopeo");
        let archive = machine.path("out.tar");
        skopeo.args(["inspect", &format!("oci-archive:{}", archive.display())]);
        let inspected = Outcome::of(&mut skopeo).success();
        assert!(inspected.contains("\"Architecture\""), "{inspected}");

        let pruned = machine.knarr("images prune @root").success();
        assert!(pruned.contains("1 images removed"), "{pruned}");
        machine.knarr(&format!("images import {} @root", archive.display())).success();
        assert!(machine.knarr("images ls @root").success().contains(image));
        let error = machine.knarr("images export absent @absent.tar @root").failure();
        assert!(error.contains("image absent not found"), "{error}");
    });
}

#[test]
fn image_gc_removes_unused_images_on_a_full_disk() {
    alone(|machine| {
        for word in ["busybox", "nginx"] {
            machine.import(word);
        }
        // Without their marks they count as pulled. Imported images are never collected.
        fs::remove_dir_all(machine.path("root/var/lib/knarr/imported-images")).unwrap();

        // With thresholds of 0 every disk counts as full.
        let full = "--image-gc-high-threshold 0 --image-gc-low-threshold 0 \
                    --minimum-image-ttl-seconds 0";
        let up = machine.start(&format!("{} {full}", UP));
        up.line("Ready", |line| line.starts_with("Ready"));

        let events = machine.follow("events --watch");
        events.line("FreeDiskSpaceFailed", |line| line.contains("FreeDiskSpaceFailed"));
        let listed = machine.knarr("images ls @root").success();
        assert_eq!(listed.lines().count(), 1, "{listed}");
    });
}

/// An HTTP proxy that resolves one host and reports the requests it gets.
fn proxy(address: &str, host: &'static str) -> Receiver<String> {
    let listener = TcpListener::bind(address).unwrap();
    let (send, requests) = channel();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let mut head = BufReader::new(client.try_clone().unwrap()).lines();
            send.send(head.next().unwrap().unwrap()).ok();
            head.find(|line| line.as_ref().unwrap().is_empty());
            (&client).write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").unwrap();
            let server = TcpStream::connect(host).unwrap();
            pass_on(&client, &server);
            pass_on(&server, &client);
        }
    });
    requests
}

fn pass_on(from: &TcpStream, to: &TcpStream) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    thread::spawn(move || {
        io::copy(&mut from, &mut to).ok();
        to.shutdown(Shutdown::Write).ok();
    });
}

#[test]
fn node_pulls_through_a_proxy_and_reports_its_images() {
    alone(|machine| {
        let tls = certificates(machine);
        let direct = "198.51.100.10:5443";
        let _registry = serve(machine, direct, Readers::All, &tls);
        let requests = proxy("198.51.100.10:3128", direct);
        push(machine, "busybox", &format!("{direct}/busybox:1"));
        trust(machine, direct);
        // Only the proxy resolves this name.
        trust(machine, "registry.example");

        let mut command = machine.command(UP);
        command.env("HTTPS_PROXY", "http://198.51.100.10:3128").env("NO_PROXY", "198.51.100.0/24");
        let up = Running::start("up", &mut command);
        up.line("Ready", |line| line.starts_with("Ready"));

        machine.apply(&web("registry.example/busybox:1", ""));
        machine.wait("deployment/web", "condition=Available");
        machine.wait("node/node-1", "jsonpath={.status.images[0].sizeBytes}");
        let names = machine.values("node/node-1", ".status.images[0].names[*]");
        assert_eq!((names.len(), names[1].as_str()), (2, "registry.example/busybox:1"));

        machine.apply(&web(&format!("{direct}/busybox:1"), ""));
        machine.kubectl("rollout status deployment/web --timeout=60s");
        let requests: Vec<_> = requests.try_iter().collect();
        let expected = "CONNECT registry.example:443 HTTP/1.1";
        assert!(
            !requests.is_empty() && requests.iter().all(|line| line == expected),
            "{requests:?}"
        );
    });
}

/// The credential provider configuration for the plugin below.
const PROVIDERS: &str = "apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: vault
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['127.0.0.1:5000/private']
  defaultCacheDuration: 1h
  env: [{name: PASSWORD, value: secret}]
  tokenAttributes:
    serviceAccountTokenAudience: vault
    cacheType: ServiceAccount
    requireServiceAccount: true
    requiredServiceAccountAnnotationKeys: [vault/role]
";
const AUDIENCE: &str = "apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: vault}
rules:
- {apiGroups: [''], resources: [vault], verbs: [request-serviceaccounts-token-audience]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: vault}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: vault}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: 'system:nodes'}]
";

/// Installs a credential provider that logs its input and returns the password.
fn plugin(machine: &Machine) {
    let program = machine.path("vault");
    let script = format!(
        "#!/bin/sh\ncat >>{}\n\
         printf '{{\"kind\": \"CredentialProviderResponse\", \"cacheKeyType\": \"Registry\",\n\
         \"apiVersion\": \"credentialprovider.kubelet.k8s.io/v1\",\n\
         \"auth\": {{\"127.0.0.1:5000\": {{\"username\": \"user\", \"password\": \"%s\"}}}}}}' \
         \"$PASSWORD\"\n",
        machine.path("asked").display()
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(machine.path("providers.yaml"), PROVIDERS).unwrap();
}

#[test]
fn credential_provider_authenticates_pulls_per_service_account() {
    alone(|machine| {
        let _registry = registry(machine, 5000, Readers::User);
        let image = "127.0.0.1:5000/private/busybox:1";
        push(machine, "busybox", image);
        plugin(machine);
        let up = |config: &str| {
            format!(
                "{UP} --image-credential-provider-config @{config} \
                 --image-credential-provider-bin-dir @"
            )
        };

        let wrong = PROVIDERS.replace("matchImages", "images");
        fs::write(machine.path("wrong.yaml"), wrong).unwrap();
        let refused = machine.knarr(&up("wrong.yaml")).failure();
        assert!(refused.contains("wrong.yaml: line "), "{refused}");
        assert!(refused.contains("unknown field `images`"), "{refused}");

        let up = machine.start(&up("providers.yaml"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.apply(AUDIENCE);
        machine.apply(&web(image, ""));
        let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
        machine.wait(&format!("pod/{}", pod(machine)), &format!("{waiting}=ErrImagePull"));
        let plugin_input = || fs::read_to_string(machine.path("asked")).unwrap_or_default();
        assert_eq!(plugin_input(), "", "it is told of an account that does not want it");

        machine.kubectl("annotate serviceaccount default vault/role=reader");
        machine.wait("deployment/web", "condition=Available");
        let request: serde_json::Value = serde_json::from_str(&plugin_input()).unwrap();
        assert_eq!(request["image"], "127.0.0.1:5000/private/busybox");
        assert_eq!(request["serviceAccountAnnotations"]["vault/role"], "reader");
        let token = request["serviceAccountToken"].as_str().unwrap();
        let logged = up.output();
        assert!(!logged.contains("secret") && !logged.contains(token), "a secret is logged");

        // The cached image is usable only by Pods of that service account.
        machine.kubectl("create serviceaccount other");
        machine.apply(&web(image, "serviceAccountName: other").replace("web", "thief"));
        machine.wait("pod -l app=thief", "create");
        let thief = machine.value("pods -l app=thief", ".items[0].metadata.name");
        machine.wait(&format!("pod/{thief}"), &format!("{waiting}=ErrImagePull"));
    });
}

/// A DaemonSet that never pulls.
fn offline(image: &str, args: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{{name: main, image: {image}, imagePullPolicy: Never, args: [{args}]}}]
"
    )
}

#[test]
fn image_archives_are_imported_at_startup_and_when_added() {
    alone(|machine| {
        let folder = machine.path("root/var/lib/knarr/image-archives");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("z-damaged.tar"), "this is none").unwrap();
        fs::copy(machine.archive("busybox"), folder.join("busybox.tar")).unwrap();

        // This lock blocks imports into the first node's store.
        fs::create_dir_all(machine.path("root/var/lib/knarr/images")).unwrap();
        let lock = File::create(machine.path("root/var/lib/knarr/images/lock")).unwrap();
        lock.lock().unwrap();
        let mut up = machine.start(&format!("{UP} --nodes 2"));
        up.line("Ready", |line| line.starts_with("Ready"));

        machine.apply(&offline("busybox:1", "sleep, '1000'"));
        machine.wait("pod -l app=web", "create");
        machine.wait("pod -l app=web", "condition=PodReadyToStartContainers");

        drop(lock);
        machine.kubectl("rollout status daemonset/web --timeout=60s");
        let events = machine.kubectl("events -A");
        assert!(!events.contains("ErrImageNeverPull"), "a Pod did not wait: {events}");
        let message = "z-damaged.tar: bad image archive";
        assert!(events.contains("FailedImageImport") && events.contains(message), "{events}");

        // Copy under a hidden name and rename, as rsync does.
        fs::copy(machine.archive("nginx"), folder.join(".nginx")).unwrap();
        fs::rename(folder.join(".nginx"), folder.join("nginx.tar")).unwrap();
        machine.apply(&offline("nginx:1", ""));
        machine.kubectl("rollout status daemonset/web --timeout=60s");

        // A restart retries only the failed imports.
        up.end(Signal::TERM);
        let up = machine.start(&format!("{UP} --forget nodes"));
        up.line("Ready", |line| line.starts_with("Ready"));
        up.until_output("failed to import an image archive", 1);
        let read = up.output().matches("importing an image archive").count();
        assert_eq!(read, 1, "{}", up.output());
    });
}

/// A TCP proxy to a registry that stalls responses after their first bytes, until the returned flag
/// is set.
fn slow(address: &str, registry: &'static str) -> Arc<AtomicBool> {
    const BEGINNING: usize = 100_000;
    let listener = TcpListener::bind(address).unwrap();
    let open = Arc::<AtomicBool>::default();
    let is_open = open.clone();

    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let mut server = TcpStream::connect(registry).unwrap();
            pass_on(&client, &server);

            let mut client = client;
            let is_open = is_open.clone();
            thread::spawn(move || {
                let mut buffer = [0; 1000];
                let mut sent = 0;
                while let Ok(count @ 1..) = server.read(&mut buffer) {
                    while sent > BEGINNING && !is_open.load(Ordering::Relaxed) {
                        thread::sleep(Duration::from_millis(10));
                    }
                    sent += count;
                    client.write_all(&buffer[..count]).ok();
                }
                client.shutdown(Shutdown::Write).ok();
            });
        }
    });
    open
}

#[test]
fn slow_pull_reports_progress_in_one_event() {
    alone(|machine| {
        let _registry = registry(machine, 5000, Readers::All);
        push(machine, "busybox", "127.0.0.1:5000/busybox:1");
        let open = slow("127.0.0.1:5001", "127.0.0.1:5000");
        let _up = machine.up();

        let image = "127.0.0.1:5001/busybox:1";
        machine.apply(&web(image, ""));
        let pod = pod(machine);

        let events = machine.follow(&format!("events --for pod/{pod} --watch"));
        let progress = |line: &str| line.contains(&format!("Pulling image \"{image}\": "));
        let first = events.line("how far it is", progress);
        events.line("it again", progress);
        open.store(true, Ordering::Relaxed);
        machine.wait("deployment/web", "condition=Available");

        // … FETCHED of TOTAL bytes
        let [fetched, total] = [3, 1].map(|from_end| {
            let word = first.split_whitespace().rev().nth(from_end).unwrap();
            word.parse::<u64>().unwrap_or_else(|error| panic!("{word}: {error}: {first}"))
        });
        assert!(0 < fetched && fetched < total, "{first}");

        let recorded = machine.json("get events --field-selector reason=PullProgress");
        let recorded = recorded["items"].as_array().unwrap();
        assert!(recorded.len() == 1 && recorded[0]["count"].as_u64() > Some(1), "{recorded:?}");
    });
}

#[test]
fn node_fetches_image_layers_from_a_peer_node() {
    alone(|machine| {
        let address = "198.51.100.10:5000";
        let registry = serve(machine, address, Readers::User, "");
        let image = &format!("{address}/private/busybox:1");
        push(machine, "busybox", image);
        for root in ["root", "root/var/lib/knarr/nodes/node-1-2"] {
            let folder = machine.path(root).join("etc/knarr/certs.d").join(address);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("hosts.toml"), format!("server = \"http://{address}\"")).unwrap();
        }
        let up = machine.start(&format!("{UP} --nodes 2 --share-images"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.kubectl(&format!(
            "create secret docker-registry pull --docker-server={address} \
             --docker-username=user --docker-password=secret"
        ));
        let on = |name: &str, node: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: {node},
                imagePullSecrets: [{{name: pull}}], terminationGracePeriodSeconds: 0,
                containers: [{{name: main, image: '{image}', command: [sleep, '1000']}}]}}}}"
            )
        };
        let layers = || {
            let output = registry.output();
            let gets = output.lines().filter(|line| line.contains("response completed"));
            gets.filter(|line| line.contains("GET") && line.contains("/blobs/")).count()
        };
        let pushed = layers();
        machine.apply(&on("first", "node-1"));
        machine.wait("pod/first", "condition=Ready");
        let first = layers() - pushed;
        machine.wait("node/node-1", "jsonpath={.status.images[0].sizeBytes}");
        machine.apply(&on("second", "node-1-2"));
        machine.wait("pod/second", "condition=Ready");
        // One extra request is for the image config.
        assert_eq!(layers() - pushed - first, 1, "{}", registry.output());
        assert!(first > 1, "nobody fetched a layer: {}", registry.output());
        // Only nodes may fetch blobs.
        let address = machine.value("node/node-1", ".status.addresses[0].address");
        let url = &format!("https://{address}:10250/images/blobs/x");
        let mut curl = Command::new("curl");
        let code = Outcome::of(curl.args(["-sk", "-o", "/dev/null", "-w", "%{http_code}", url]));
        assert_eq!(code.success(), "403");

        // A node is refused once another machine has its name.
        let as_second = format!(
            "kubectl --kubeconfig @root/var/lib/knarr/nodes/node-1-2/var/lib/knarr/node/kubeconfig \
             --server https://{address}:10250 --insecure-skip-tls-verify get --raw /images/blobs/x"
        );
        assert!(machine.knarr(&as_second).failure().contains("NotFound"));
        let other_key = "knarr.io/node-key=other knarr.io/node-key-required=other";
        machine.kubectl(&format!("annotate --overwrite node node-1-2 {other_key}"));
        assert!(machine.knarr(&as_second).failure().contains("Forbidden"));
    });
}
