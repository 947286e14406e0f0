//! A local cluster as its user sees it: from `create cluster` to a Pod's first response through a
//! published port, and `delete cluster`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::{Outcome, RUNS, Row, Site, ms};

/// A user without subordinate IDs or cgroups.
const NOBODY: u32 = 65_534;
const POLL: Duration = Duration::from_millis(2);
const PATIENCE: Duration = Duration::from_secs(60);
const WORKLOAD: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: 'busybox:1', command: [httpd, -f]}]}
";

pub(super) fn local_cluster(site: &Site) -> Outcome<Vec<Row>> {
    let path = |name: &str| site.dir.join(name);
    crate::image::run(&["--out".into(), path("web.tar").display().to_string(), "busybox".into()])?;
    fs::write(path("web.yaml"), WORKLOAD)?;
    // The user may not be able to read the build directory.
    fs::copy(&site.knarr, path("knarr"))?;

    let mut rows = Vec::new();
    for (name, id) in [("rootless", NOBODY), ("root", 0)] {
        fs::create_dir(path(name))?;
        std::os::unix::fs::chown(path(name), Some(id), Some(id))?;

        let knarr = |line: &str| -> Outcome<()> {
            let mut command = Command::new(path("knarr"));
            command.args(line.split(' ')).uid(id).gid(id).current_dir(path(name)).env_clear();
            // Keep a full disk from causing evictions.
            command.env("KNARR_EVICTION_HARD", "memory.available<100Mi");
            command.envs([("HOME", path(name)), ("KNARR_DATA_DIR", path(name).join("data"))]);
            let output = command
                .env("KNARR_ROOT_DIR", path(name).join("root"))
                .stdin(Stdio::null())
                .output()?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            output.status.success().then_some(()).ok_or(format!("knarr {line}: {stderr}").into())
        };

        let mut created = Vec::new();
        let mut deleted = Vec::new();
        for _ in 0..RUNS {
            let began = Instant::now();
            knarr("create cluster -p 9090:30080")?;
            knarr("images load ../web.tar")?;
            knarr("kubectl apply -f ../web.yaml")?;
            wait_for_response(began + PATIENCE)?;
            created.push(ms(began.elapsed()));

            let began = Instant::now();
            knarr("delete cluster --yes")?;
            deleted.push(ms(began.elapsed()));
        }

        rows.push(
            Row::new(format!("create cluster to a response, {name}"), "ms", created).at_most(1e3),
        );
        rows.push(Row::new(format!("delete cluster, {name}"), "ms", deleted).at_most(1e3));
    }
    Ok(rows)
}

fn wait_for_response(deadline: Instant) -> Outcome<()> {
    let request = || {
        let mut stream = TcpStream::connect("127.0.0.1:9090")?;
        // A connection that precedes the Service's packet rules would wait for a second SYN.
        stream.set_read_timeout(Some(POLL * 10))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; 4])
    };

    while let Err(error) = request() {
        if Instant::now() > deadline {
            return Err(format!("the Pod does not respond: {error}").into());
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}
