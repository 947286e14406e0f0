//! History: reading changed and deleted objects with kubectl and knarr, while the server runs,
//! after a restart and offline. Also restoring a backup taken from a running control plane.

use std::fs;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, alone, eventually};
use rustix::process::Signal;

const SERVER: &str = "kube-apiserver @data @kubeconfig --bind-address 127.0.0.1";

fn server(machine: &Machine) -> Running {
    let server = machine.start(SERVER);
    server.line("Ready", |line| line.starts_with("Ready"));
    server
}

/// Runs kubectl against a past moment.
fn kubectl_at(machine: &Machine, at: &str, args: &str) -> String {
    machine.kubectl(&format!("--server https://127.0.0.1:6443/at/{at} {args}"))
}

/// The status code and body of an admin request that names the moment in a header.
fn asked_at(machine: &Machine, at: &str, path: &str, args: &[&str]) -> (String, String) {
    let pki = |name: &str| machine.path("data/pki").join(name);
    let mut curl = Command::new("curl");
    curl.arg("--cacert").arg(pki("ca.crt")).arg("--cert").arg(pki("admin.crt"));
    curl.arg("--key").arg(pki("admin.key")).args(["-s", "-w", "\n%{http_code}"]).args(args);
    curl.args(["-H", &format!("Knarr-At: {at}"), &format!("https://127.0.0.1:6443{path}")]);
    let out = Outcome::of(&mut curl).success();
    let (body, code) = out.rsplit_once('\n').unwrap();
    (code.to_owned(), body.to_owned())
}

/// The revision of a ConfigMap.
fn revision(machine: &Machine, name: &str) -> String {
    machine.value(&format!("configmap/{name}"), ".metadata.resourceVersion")
}

/// Checks `m` at the revision where `k` was `one`.
fn check_first_revision(machine: &Machine, first: &str) {
    let data = "get configmap m -o jsonpath={.data.k}";
    assert_eq!(kubectl_at(machine, first, data), "one");
    let table = kubectl_at(machine, first, "get configmaps");
    assert!(table.lines().any(|line| line.starts_with("m ")), "{table}");
    let names = kubectl_at(machine, first, "get configmaps -A --chunk-size=1 -o name");
    assert!(names.contains("configmap/m"), "{names}");
    let shown = machine.knarr(&format!("store show --at {first} configmaps/default/m @data"));
    assert!(shown.success().contains("k: one"));
}

/// `knarr store` takes kubectl's names, and says when it finds nothing. `m` changes in `range`.
fn store_takes_kubectl_names(machine: &Machine, range: &str) {
    let store = |args: &str| machine.knarr(&format!("store {args} @data"));
    let diff = store(&format!("diff --at {range} cm/m")).success();
    assert!(diff.contains("data.k") && !diff.contains("managedFields"), "{diff}");
    let whole = store(&format!("diff --at {range} cm/m --show-managed-fields")).success();
    assert!(whole.contains("managedFields"), "{whole}");
    let services = store("log services/default/").success();
    assert!(services.contains("/registry/services/specs/default/kubernetes"), "{services}");
    let system = store("log -n kube-system").success();
    assert!(system.contains("/registry/namespaces/kube-system"), "{system}");
    assert!(system.lines().all(|line| line.contains("/kube-system")), "{system}");
    assert!(store(&format!("diff --at {range} -n default")).success().contains("data.k"));
    assert!(!store(&format!("diff --at {range} -n kube-system")).success().contains("data.k"));
    let quiet = store("log cm/m -n kube-system");
    assert!(quiet.err.contains("/registry/configmaps/kube-system/m"), "{quiet}");
    assert_eq!(quiet.success(), "");
    assert!(store("show deploy/shop").failure().contains("/registry/deployments/default/shop"));
    assert!(store("log thing/x").failure().contains("resource type \"thing\""));
}

#[test]
fn deleted_object_is_readable_at_a_past_revision() {
    alone(|machine| {
        let mut up = server(machine);
        machine.kubectl("create configmap m --from-literal=k=one");
        let first = revision(machine, "m");
        machine
            .kubectl_with("patch configmap m --patch-file /dev/stdin", r#"{"data":{"k":"two"}}"#);
        let second = revision(machine, "m");
        machine.kubectl("create configmap other");
        machine.kubectl("delete configmap m");
        let last = revision(machine, "other");
        check_first_revision(machine, &first);
        let data = "get configmap m -o jsonpath={.data.k}";
        assert_eq!(kubectl_at(machine, &second, data), "two");
        let raw = format!("get --raw /at/{first}/api/v1/namespaces/default/configmaps/m");
        assert!(machine.kubectl(&raw).contains("\"k\":\"one\""));
        let path = "/api/v1/namespaces/default/configmaps/m";
        let (code, then) = asked_at(machine, &first, path, &[]);
        assert_eq!((&code[..], then.contains(r#""k": "one""#)), ("200", true), "{then}");
        assert!(asked_at(machine, &second, path, &[]).1.contains(r#""k": "two""#));
        assert_eq!(asked_at(machine, "-0s", path, &[]).0, "404");
        let (code, why) = asked_at(machine, "some day", path, &[]);
        assert_eq!(code, "400", "{why}");
        let (code, why) = asked_at(machine, &first, path, &["-X", "DELETE"]);
        assert_eq!((&code[..], why.contains("a past state is read-only")), ("405", true), "{why}");
        // `-0s` is the present, and is read-only.
        let now = "--server https://127.0.0.1:6443/at/-0s get configmap m";
        assert!(machine.try_kubectl(now).failure().contains("NotFound"));
        let past = format!("--server https://127.0.0.1:6443/at/{first} delete configmap m");
        let refused = machine.try_kubectl(&past).failure();
        assert!(refused.contains("a past state is read-only"), "{refused}");

        assert!(kubectl_at(machine, "0s", "get namespaces").contains("default"));
        let invalid = "--server https://127.0.0.1:6443/at/noon --cache-dir= get configmaps";
        let invalid = machine.try_kubectl(invalid).failure();
        assert!(invalid.contains("not a valid point in time"), "{invalid}");
        assert_eq!(invalid.lines().count(), 1, "{invalid}");

        store_takes_kubectl_names(machine, &format!("{first}..{second}"));
        let log = machine.knarr("store log configmaps/default/m @data").success();
        let verbs: Vec<&str> =
            log.lines().filter_map(|line| line.split_whitespace().nth(2)).collect();
        assert_eq!(verbs, ["create", "update", "delete"], "{log}");
        let range = format!("store diff --at {first}..{second} configmaps/ @data");
        assert!(machine.knarr(&range).success().contains("data.k: \"one\" -> \"two\""));
        let range = format!("store diff --at {second}..{last} configmaps/ @data");
        assert!(machine.knarr(&range).success().contains("+ /registry/configmaps/default/other"));

        up.end(Signal::TERM);
        let offline = machine.knarr(&format!("store show --at {first} configmaps/default/m @data"));
        assert!(offline.success().contains("k: one"));
        // Restore a new store from that revision.
        let back = format!("store restore --from=@data --at {first} --data-dir=@restored");
        machine.knarr(&back).success();
        let shown = machine.knarr("store show configmaps/default/m --data-dir=@restored");
        assert!(shown.success().contains("k: one"));
        let _up = server(machine);
        check_first_revision(machine, &first);
        let future = machine.knarr("store show --at 999999 configmaps/default/m @data").failure();
        assert!(future.contains("required revision is a future revision"), "{future}");
    });
}

/// An S3 server (moto) that verifies signatures with AWS's library. It prints the bucket's access
/// key and secret.
const STORAGE: &str = r#"
import json, os, time
os.environ.update(AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b", AWS_DEFAULT_REGION="us-east-1")
import boto3, flask
# Werkzeug decodes %2F in the query, so moto would check the signature of another request.
flask.Request.url = property(lambda it: f"{it.base_url}?{it.query_string.decode()}".rstrip("?"))
from moto import settings
from moto.server import ThreadedMotoServer
url = "http://127.0.0.1:5000"
ThreadedMotoServer(ip_address="127.0.0.1", port=5000).start()
boto3.client("s3", endpoint_url=url).create_bucket(Bucket="backups")
iam = boto3.client("iam", endpoint_url=url)
iam.create_user(UserName="knarr")
allowed = {"Effect": "Allow", "Action": "s3:*", "Resource": "*"}
policy = json.dumps({"Version": "2012-10-17", "Statement": [allowed]})
iam.put_user_policy(UserName="knarr", PolicyName="all", PolicyDocument=policy)
key = iam.create_access_key(UserName="knarr")["AccessKey"]
settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
print("key", key["AccessKeyId"], key["SecretAccessKey"], flush=True)
while True:
    time.sleep(1000)
"#;

fn storage(machine: &Machine) -> (Running, [String; 2]) {
    fs::write(machine.path("storage.py"), STORAGE).unwrap();
    let mut python = Command::new("python3");
    python.env("PYTHONPATH", knarr_e2e::cached("../moto")).env("AWS_EC2_METADATA_DISABLED", "true");
    let storage = Running::start("storage", python.arg(machine.path("storage.py")));
    let line = storage.line("its key", |line| line.starts_with("key "));
    let mut words = line.split(' ').skip(1).map(str::to_owned);
    let keys = [words.next().unwrap(), words.next().unwrap()];
    (storage, keys)
}

#[test]
fn control_plane_is_restored_from_its_backup() {
    alone(|machine| {
        let mut up = server(machine);
        machine.kubectl("create configmap kept");
        machine.knarr("backup @all.knarr @data").success();
        let (storage, keys) = storage(machine);
        let far = |args: &str| {
            let mut command = machine.command(args);
            command.args(["--endpoint-url", "http://127.0.0.1:5000"]);
            Outcome::of(
                command.env("AWS_ACCESS_KEY_ID", &keys[0]).env("AWS_SECRET_ACCESS_KEY", &keys[1]),
            )
        };
        far("backup --unencrypted s3://backups/a/all.knarr @data").success();
        let again = far("backup --unencrypted s3://backups/a/all.knarr @data").failure();
        assert!(again.contains("already exists"), "{again}");
        machine.kubectl("create configmap later");
        let again = machine.knarr("backup @all.knarr @data").failure();
        assert!(again.contains("File exists"), "{again}");
        let taken = machine.knarr("restore @all.knarr @data").failure();
        assert!(taken.contains("already exists"), "{taken}");
        up.end(Signal::KILL);
        fs::remove_dir_all(machine.path("data")).unwrap();

        // A truncated or damaged backup changes nothing.
        let whole = fs::read(machine.path("all.knarr")).unwrap();
        let mut damaged = whole.clone();
        // Flip many bits: a single one may give an equivalent encoding.
        damaged[whole.len() / 2..][..64].iter_mut().for_each(|byte| *byte ^= 0xff);
        for (name, bytes) in [("cut", &whole[..whole.len() - 100]), ("damaged", &damaged[..])] {
            fs::write(machine.path(name), bytes).unwrap();
            machine.knarr(&format!("restore @{name} @data")).failure();
            assert!(!machine.path("data").exists(), "{name}");
        }

        let none = far("restore s3://backups/none @data").failure();
        assert!(none.contains("NoSuchKey"), "{none}");
        far("restore s3://backups/a/all.knarr @data").success();
        drop(storage);
        // The old kubeconfig works with the restored cluster.
        let config = fs::read(machine.kubeconfig()).unwrap();
        let _up = server(machine);
        fs::write(machine.kubeconfig(), config).unwrap();
        let found = machine.kubectl("get configmaps -o name");
        assert!(found.contains("configmap/kept"), "{found}");
        assert!(!found.contains("configmap/later"), "{found}");
    });
}

/// An S3 server that prints its requests, and never answers a part.
const STALLING_STORAGE: &str = r#"
import http.server, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def answer(self):
        print(self.command, self.path, flush=True)
        if self.command == "PUT":
            threading.Event().wait()
        self.send_response(404 if self.command == "HEAD" else 200)
        self.end_headers()
        self.wfile.write(b"<a><UploadId>7</UploadId></a>" * (self.command == "POST"))
    do_HEAD = do_POST = do_PUT = do_DELETE = answer
server = http.server.ThreadingHTTPServer(("127.0.0.1", 5000), Handler)
print("serving", flush=True)
server.serve_forever()
"#;

#[test]
fn upload_is_aborted_on_sigterm() {
    alone(|machine| {
        let storage =
            Running::start("storage", Command::new("python3").args(["-c", STALLING_STORAGE]));
        storage.until_output("serving", 1);
        let mut backup = machine.command("backup s3://a/b --unencrypted --volumes-only @root");
        backup.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b");
        let mut backup =
            Running::start("backup", backup.env("AWS_ENDPOINT_URL", "http://127.0.0.1:5000"));
        storage.until_output("PUT /a/b?partNumber=1", 1);
        assert_eq!(backup.end(Signal::TERM).code(), Some(143));
        storage.until_output("DELETE /a/b?uploadId=7", 1);
    });
}

/// An HTTP proxy whose tunnels all end at an empty S3 server.
const PROXIED_STORAGE: &str = r#"
import http.server, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1] + "/cert.pem", sys.argv[1] + "/key.pem")
class Storage(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b"<Error><Code>NoSuchKey</Code></Error>"
        self.send_response(404)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
class Proxy(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        print(self.command, self.path, flush=True)
        self.send_response(200)
        self.end_headers()
        with context.wrap_socket(self.connection, server_side=True) as tunnel:
            Storage(tunnel, self.client_address, self.server)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 3128), Proxy)
print("serving", flush=True)
server.serve_forever()
"#;

#[test]
fn s3_client_uses_https_proxy_and_aws_ca_bundle() {
    alone(|machine| {
        let (proxy, _) = machine.serve("storage", PROXIED_STORAGE, "DNS:s3.example");
        let mut check = machine.command("restore --check s3://a/b");
        check.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b");
        check.env("AWS_ENDPOINT_URL", "https://s3.example");
        check.env("HTTPS_PROXY", "http://127.0.0.1:3128").env("NO_PROXY", "localhost");

        let untrusted = Outcome::of(check.env_remove("AWS_CA_BUNDLE")).failure();
        assert!(untrusted.contains("certificate"), "{untrusted}");

        let trusted = Outcome::of(check.env("AWS_CA_BUNDLE", machine.path("cert.pem"))).failure();
        assert!(trusted.contains("NoSuchKey"), "{trusted}");
        proxy.until_output("CONNECT s3.example:443", 2);
    });
}

/// Waits for three scheduled backups, and returns the server's metrics.
fn three_scheduled(machine: &Machine, server: &Running) -> String {
    server.until_output("made a scheduled backup", 3);
    machine.kubectl("get --raw /metrics")
}

#[test]
fn scheduled_backups_are_pruned_and_failures_are_not_fatal() {
    alone(|machine| {
        let start = || {
            let flags = "--bind-address 127.0.0.1 --backup-dir @backups --backup-retention 2";
            let mut command = machine.command(&format!("server @data @kubeconfig {flags}"));
            let server = Running::start("server", command.arg("--backup-schedule=@every 1s"));
            server.line("Ready", |line| line.starts_with("Ready"));
            server
        };

        let url = Outcome::of(
            machine.command("server @data --backup-dir gs://a").arg("--backup-schedule=@daily"),
        );
        assert!(url.failure().contains("s3://BUCKET"));

        fs::write(machine.path("backups"), "not a directory").unwrap();
        let mut server = start();
        server.until_output("failed to make a scheduled backup", 1);
        let metrics = machine.kubectl("get --raw /metrics");
        let failures = metrics.lines().find(|it| it.starts_with("knarr_backup_failures_total "));
        assert!(failures.is_some_and(|line| !line.ends_with(" 0")), "{metrics}");

        fs::remove_file(machine.path("backups")).unwrap();
        let metrics = three_scheduled(machine, &server);
        let name = "knarr_backup_last_success_timestamp_seconds ";
        let last = metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        assert!((0.0..60.0).contains(&(now - last.parse::<f64>().unwrap())), "{last}");

        let backups = || {
            let files = fs::read_dir(machine.path("backups")).unwrap().map(|it| it.unwrap().path());
            files.filter(|it| it.extension().is_some_and(|end| end == "knarr")).collect::<Vec<_>>()
        };
        knarr_e2e::eventually(knarr_e2e::PATIENCE, "two are kept", || backups().len() == 2);
        server.end(rustix::process::Signal::TERM);
        machine.knarr(&format!("restore --check {}", backups()[0].display())).success();
    });
}

mod long {
    use super::*;

    #[test]
    fn scheduled_backups_in_s3_are_pruned() {
        alone(|machine| {
            let (_storage, [id, secret]) = storage(machine);
            let with_keys = |args: &str| {
                let mut command = machine.command(args);
                command.env("AWS_ACCESS_KEY_ID", &id).env("AWS_SECRET_ACCESS_KEY", &secret);
                command.env("AWS_ENDPOINT_URL", "http://127.0.0.1:5000");
                command
            };

            let flags = "--bind-address 127.0.0.1 --backup-dir s3://backups/a --backup-retention 1 \
                         --backup-unencrypted";
            let mut command = with_keys(&format!("server @data @kubeconfig {flags}"));
            let mut server = Running::start("server", command.arg("--backup-schedule=@every 1s"));
            three_scheduled(machine, &server);
            server.end(rustix::process::Signal::TERM);

            let output = server.output();
            assert!(!output.contains("failed to list") && !output.contains("failed to delete"));
            let urls = output.split('"').filter(|word| word.starts_with("s3://backups/a/"));
            let urls: Vec<_> = urls.collect();
            let check = |url| Outcome::of(&mut with_keys(&format!("restore --check {url}")));
            check(urls[0]).failure();
            assert!(urls.iter().rev().take(1).all(|url| check(url).status.success()), "{urls:?}");
        });
    }
}

#[test]
fn flood_of_another_tenant_does_not_displace_a_deleted_secret() {
    alone(|machine| {
        let server =
            machine.start("server @data @kubeconfig --bind-address 127.0.0.1 --history-size 8Mi");
        server.line("Ready", |line| line.starts_with("Ready"));
        for tenant in ["a", "b"] {
            machine.kubectl(&format!("create namespace {tenant}"));
        }
        let grant = |user: &str, namespace: &str| {
            let role = "--clusterrole edit";
            machine
                .kubectl(&format!("create rolebinding {user} -n {namespace} {role} --user {user}"));
        };
        grant("early", "a");
        eventually(PATIENCE, "the role is aggregated", || {
            let may_get =
                |kind| machine.try_kubectl(&format!("--as early -n a auth can-i get {kind}"));
            ["secrets", "configmaps"].map(may_get).iter().all(|answer| answer.status.success())
        });
        let create = "create secret generic key -n a --from-literal k=v";
        let then = machine.kubectl(&format!("{create} -o jsonpath={{.metadata.resourceVersion}}"));
        machine.kubectl("delete secret key -n a");
        grant("late", "a");

        grant("flood", "b");
        fs::write(machine.path("blob"), "x".repeat(900_000)).unwrap();
        let blob = machine.path("blob").display().to_string();
        machine.kubectl(&format!("--as flood -n b create configmap state --from-file {blob}"));
        let first =
            machine.kubectl("get configmap state -n b -o jsonpath={.metadata.resourceVersion}");
        let read = |at: &str, args: &str| {
            machine.try_kubectl(&format!("--server https://127.0.0.1:6443/at/{at} {args}"))
        };
        let mut round = 0;
        let mut edit = || {
            round += 1;
            machine
                .kubectl(&format!("--as flood -n b label configmap state --overwrite n={round}"));
        };
        (0..12).for_each(|_| edit());
        // The archive is written in the background, when further changes arrive.
        eventually(PATIENCE, "the flood exceeds the history's size", || {
            edit();
            !read(&first, "get configmap state -n b").status.success()
        });

        assert!(read(&then, "--as early get secret key -n a").success().contains("key"));
        assert!(read(&then, "--as late get secret key -n a").failure().contains("Forbidden"));
        machine.knarr("undo secret/key -n a --yes @kubeconfig").success();
    });
}
