//! Compatibility with images built by other tools. Each test image mimics a popular one, and prints
//! whether it found what it relies on.

use std::collections::BTreeSet;
use std::fs;

use knarr_e2e::{Machine, alone};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tar::EntryType::{self, Directory, Link, Regular, Symlink};

/// An entry of a layer, with its name as it stands in the archive.
struct Row {
    kind: EntryType,
    name: &'static str,
    /// Contents or target.
    text: Vec<u8>,
    mode: u32,
    owner: u64,
}

fn file(name: &'static str, mode: u32, text: impl Into<Vec<u8>>) -> Row {
    Row { kind: Regular, name, text: text.into(), mode, owner: 0 }
}

fn link(kind: EntryType, name: &'static str, target: &str) -> Row {
    Row { kind, name, text: target.into(), mode: 0o777, owner: 0 }
}

fn dir(name: &'static str, mode: u32, owner: u64) -> Row {
    Row { kind: Directory, name, text: Vec::new(), mode, owner }
}

fn layer(rows: Vec<Row>) -> Vec<u8> {
    let mut out = tar::Builder::new(Vec::new());
    for Row { kind, name, text, mode, owner } in rows {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        let fields = header.as_gnu_mut().unwrap();
        fields.name[..name.len()].copy_from_slice(name.as_bytes());
        let data = if kind == Regular { &text[..] } else { b"" };
        if matches!(kind, Link | Symlink) {
            fields.linkname[..text.len()].copy_from_slice(&text);
        }

        header.set_size(data.len() as u64);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_mtime(1);
        header.set_cksum();
        out.append(&header, data).unwrap();
    }
    out.into_inner().unwrap()
}

/// Imports an archive of an image as `docker save` writes it.
fn import(machine: &Machine, name: &str, config: &Value, layers: &[Vec<u8>]) {
    let digest = |layer: &Vec<u8>| {
        let sum = Sha256::digest(layer);
        format!("sha256:{}", sum.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    };
    let ids: Vec<String> = layers.iter().map(digest).collect();

    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config = json!({"architecture": architecture, "os": "linux", "config": config,
        "rootfs": {"type": "layers", "diff_ids": ids}});
    let names: Vec<String> = (0..layers.len()).map(|number| format!("{number}.tar")).collect();
    let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": names}]);

    let mut out = tar::Builder::new(Vec::new());
    let mut add = |name: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        out.append_data(&mut header, name, bytes).unwrap();
    };

    add("config.json", config.to_string().as_bytes());
    add("manifest.json", manifest.to_string().as_bytes());
    names.iter().zip(layers).for_each(|(name, layer)| add(name, layer));

    let archive = machine.path("image.tar");
    fs::write(&archive, out.into_inner().unwrap()).unwrap();
    machine.knarr(&format!("images import {} @root", archive.display())).success();
}

fn busybox() -> Vec<u8> {
    let found = ["/bin/busybox", "/usr/bin/busybox"].iter().find_map(|path| fs::read(path).ok());
    found.expect("scripts/setup installs busybox")
}

/// Logs are symlinks to the standard streams, a non-root user owns the files, and the port is below
/// 1024.
fn nginx_unprivileged(machine: &Machine) {
    let script = "#!/bin/sh\nid -u\necho access >/var/log/nginx/access.log\n\
                  echo error >/var/log/nginx/error.log\ntouch /var/cache/nginx/x && echo cache\n\
                  httpd -p 80 -h /html && wget -q -O- http://127.0.0.1/\n";
    let layers = [
        layer(vec![
            dir("bin/", 0o755, 0),
            file("bin/busybox", 0o755, busybox()),
            link(Symlink, "bin/sh", "busybox"),
            dir("var/log/nginx/", 0o755, 101),
            dir("var/cache/nginx/", 0o755, 101),
        ]),
        layer(vec![
            link(Symlink, "var/log/nginx/access.log", "/dev/stdout"),
            link(Symlink, "var/log/nginx/error.log", "/dev/stderr"),
            file("docker-entrypoint.sh", 0o755, script),
            file("html/index.html", 0o644, "served\n"),
        ]),
    ];

    let config = json!({"User": "101", "Entrypoint": ["/docker-entrypoint.sh"],
        "Env": ["PATH=/bin"], "ExposedPorts": {"80/tcp": {}}, "StopSignal": "SIGQUIT"});
    import(machine, "nginx-unprivileged", &config, &layers);
}

/// No shell, names that begin with `./`, a user by name and a working folder that is not there.
fn distroless(machine: &Machine) {
    let passwd = "root:x:0:0:root:/root:/sbin/nologin\n\
                  nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n";
    let layers = [layer(vec![
        dir("./", 0o755, 0),
        dir("./etc/", 0o755, 0),
        file("./etc/passwd", 0o644, passwd),
        file("./etc/group", 0o644, "root:x:0:\nnonroot:x:65532:\n"),
        file("./busybox", 0o755, busybox()),
    ])];

    let config = json!({"User": "nonroot", "Entrypoint": ["/busybox", "env"], "Cmd": null,
        "Env": ["PATH=/usr/bin", "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt"],
        "WorkingDir": "/home/nonroot"});
    import(machine, "distroless", &config, &layers);
}

/// Absolute paths and hard links, in a store of read-only directories.
fn nix(machine: &Machine) {
    let layers = [layer(vec![
        dir("/nix", 0o755, 0),
        dir("/nix/store", 0o555, 0),
        dir("/nix/store/1-busybox", 0o555, 0),
        file("/nix/store/1-busybox/busybox", 0o555, busybox()),
        link(Link, "/nix/store/1-busybox/sh", "/nix/store/1-busybox/busybox"),
        link(Symlink, "/bin", "/nix/store/1-busybox"),
    ])];
    let config = json!({"Entrypoint": ["/bin/sh", "-c"],
        "Cmd": ["/bin/busybox stat -c %a /nix/store; /bin/busybox stat -c %h /bin/sh"]});
    import(machine, "nix", &config, &layers);
}

/// Runs as any user with a read-only root. It writes to a volume that the image declares, which
/// starts with the image's content.
fn bitnami(machine: &Machine) {
    let script = "id -u; cat /bitnami/app/conf; echo x >/bitnami/app/new && echo written; \
                  pwd; echo x >/etc/x";
    let layers = [layer(vec![
        dir("bin/", 0o755, 0),
        file("bin/busybox", 0o755, busybox()),
        link(Symlink, "bin/sh", "busybox"),
        dir("bitnami/", 0o775, 0),
        dir("bitnami/app/", 0o777, 1001),
        file("bitnami/app/conf", 0o664, "kept\n"),
    ])];

    let config = json!({"User": "1001", "Cmd": ["/bin/sh", "-c", script], "Env": ["PATH=/bin"],
        "Volumes": {"/bitnami": {}}, "WorkingDir": "/opt/bitnami/app"});
    import(machine, "bitnami", &config, &layers);
}

/// One layer per step, each listing only its changes.
fn kaniko(machine: &Machine) {
    let layers = [
        layer(vec![
            dir("/bin/", 0o755, 0),
            file("/bin/busybox", 0o755, busybox()),
            link(Symlink, "/bin/sh", "busybox"),
            dir("/tmp/", 0o1777, 0),
            dir("/srv/", 0o755, 7),
            file("/srv/old", 0o644, "old"),
        ]),
        layer(vec![file("/tmp/cache", 0o644, "x"), file("/srv/.wh.old", 0o644, "")]),
        layer(vec![
            file("/bin/busybox-suid", 0o4755, busybox()),
            link(Link, "/bin/su", "/bin/busybox-suid"),
        ]),
    ];

    let script = "/bin/busybox stat -c '%a %u' /tmp /srv /bin/su; /bin/busybox ls /srv; \
                  echo x >/tmp/new && echo written";
    let config = json!({"User": "1000:1000", "Cmd": ["/bin/sh", "-c", script]});
    import(machine, "kaniko", &config, &layers);
}

const NGINX: &str = "101\naccess\nerror\ncache\nserved\n";
const NIX: &str = "555\n2\n";
const BITNAMI: &str = "1001\nkept\nwritten\n/opt/bitnami/app\n/bin/sh: can't create /etc/x: \
                       Read-only file system\n";
const KANIKO: &str = "1777 0\n755 7\n4755 0\nwritten\n";

/// A Pod that runs an image with its default command.
fn pod(image: &str, read_only: bool) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {image}}}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: docker.io/library/{image}:latest
    imagePullPolicy: Never
    securityContext: {{readOnlyRootFilesystem: {read_only}}}
---
"
    )
}

#[test]
fn images_from_different_builders_run_unmodified() {
    alone(|machine| {
        let makers = [nginx_unprivileged, distroless, nix, bitnami, kaniko];
        makers.iter().for_each(|make| make(machine));
        let _up = machine.up();
        let images = ["nginx-unprivileged", "distroless", "nix", "bitnami", "kaniko"];
        machine.apply(&images.map(|image| pod(image, image == "bitnami")).concat());

        let output = |image: &str| {
            let ended = "jsonpath={.status.containerStatuses[0].state.terminated}";
            machine.wait(&format!("pod/{image}"), ended);
            machine.kubectl(&format!("logs {image}"))
        };
        for (image, expected) in
            [("nginx-unprivileged", NGINX), ("nix", NIX), ("bitnami", BITNAMI), ("kaniko", KANIKO)]
        {
            // Lines of stdout and stderr have no defined order.
            let sorted = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
            assert_eq!(sorted(&output(image)), sorted(expected), "{image}");
        }

        let env = output("distroless");
        let lines = ["HOME=/home/nonroot", "PATH=/usr/bin", "HOSTNAME=distroless"];
        assert!(lines.iter().all(|line| env.lines().any(|known| known == *line)), "{env}");
        machine.kubectl("delete pods --all --now");
    });
}
