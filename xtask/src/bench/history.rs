//! The cost of reading a long history, and of recording users in it.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::json;

use super::api::Connection;
use super::process::Process;
use super::{Outcome, RUNS, Row, Site, ms};

const PORT: u16 = 6443;
const CHANGES: usize = 100_000;
/// Enough that a clock tick is far below one per cent of their CPU time.
const MEASURED_WRITES: usize = 30_000;
const ROUNDS: usize = 3;
const WRITERS: usize = 8;
const OBJECTS: usize = 100;
const SHOP: &str = "/api/v1/namespaces/shop";

/// The deletion is older than all other changes, so each command reads the whole history.
pub(super) fn history(site: &Site) -> Outcome<Vec<Row>> {
    let data = site.dir.join("history");
    let server = Process::api_server(site, &data, PORT)?;
    create_and_delete_shop(&mut Connection::open(&data.join("pki"), PORT)?)?;
    write(&data, PORT, CHANGES)?;

    let mut rows = Vec::new();
    for arguments in ["history -n shop", "undo namespace/shop --dry-run"] {
        let mut command = Command::new(&site.knarr);
        command.args(arguments.split(' ')).arg("--kubeconfig").arg(data.join("admin.kubeconfig"));

        let times = (0..RUNS).map(|_| time(&mut command)).collect::<Outcome<Vec<_>>>()?;
        rows.push(Row::new(format!("{arguments}, 100,000 changes"), "ms", times).at_most(1000.0));
    }

    drop(server);
    fs::remove_dir_all(data)?;
    Ok(rows)
}

/// The namespace stays terminating, since no controller runs.
fn create_and_delete_shop(api: &mut Connection) -> Outcome<()> {
    let config_maps = format!("{SHOP}/configmaps");
    api.send("POST", "/api/v1/namespaces", r#"{"metadata": {"name": "shop"}}"#)?;
    for number in 0..OBJECTS {
        api.send("POST", &config_maps, &config_map(number, 0))?;
    }
    let claim = json!({"metadata": {"name": "data"}, "spec": {"volumeName": "disk",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    api.send("POST", &format!("{SHOP}/persistentvolumeclaims"), &claim.to_string())?;

    api.send("DELETE", SHOP, "")?;
    api.send("DELETE", &config_maps, "").map(drop)
}

fn time(command: &mut Command) -> Outcome<f64> {
    let started = Instant::now();
    let output = command.output()?;
    let elapsed = started.elapsed();

    if !output.status.success() || !str::from_utf8(&output.stdout)?.contains("configmap/") {
        return Err(format!("{command:?}: {output:?}").into());
    }
    Ok(ms(elapsed))
}

/// Compares two groups of one member: group version 3 records no users. They run at the same time,
/// so that a change of the machine's speed affects both.
pub(super) fn authors(site: &Site) -> Outcome<Vec<Row>> {
    let mut ratios = Vec::new();
    let measure = |version, port| cpu_of_writes(site, version, port).map_err(|it| it.to_string());

    for _ in 0..ROUNDS {
        let (with_users, without_users) = std::thread::scope(|scope| {
            let baseline = scope.spawn(|| measure("3", PORT + 100));
            (measure("4", PORT), baseline.join())
        });
        ratios.push(with_users? / without_users.map_err(|_| "the baseline panicked")??);
    }
    Ok(vec![Row::new("CPU of a write, with its user to without", "ratio", ratios).at_most(1.03)])
}

fn cpu_of_writes(site: &Site, group_version: &str, port: u16) -> Outcome<f64> {
    let data = site.dir.join(format!("authors-{group_version}"));
    let listen = format!("--listen-peer-urls=https://127.0.0.1:{}", port + 1);
    let advertise = format!("--initial-advertise-peer-urls=https://127.0.0.1:{}", port + 1);
    let flags = ["--site", "a", "--group-version", group_version, &listen, &advertise];
    let server = Process::api_server_with(site, &data, port, &flags)?;

    let before = server.cpu()?;
    write(&data, port, MEASURED_WRITES)?;
    let ticks = server.cpu()? - before;

    drop(server);
    fs::remove_dir_all(data)?;
    Ok(ticks)
}

/// Makes `count` changes in the namespace `default`.
fn write(data: &Path, port: u16, count: usize) -> Outcome<()> {
    std::thread::scope(|scope| {
        let mut writers = Vec::new();
        for number in 0..WRITERS {
            let work =
                move || update(data, port, number, count / WRITERS).map_err(|it| it.to_string());
            writers.push(scope.spawn(work));
        }

        for writer in writers {
            writer.join().map_err(|_| "a writer panicked")??;
        }
        Ok(())
    })
}

fn update(data: &Path, port: u16, number: usize, count: usize) -> Outcome<()> {
    let mut api = Connection::open(&data.join("pki"), port)?;
    let config_maps = "/api/v1/namespaces/default/configmaps";
    api.send("POST", config_maps, &config_map(number, 0))?;

    for version in 1..count {
        api.send("PUT", &format!("{config_maps}/c{number}"), &config_map(number, version))?;
    }
    Ok(())
}

/// A ConfigMap with 1 KiB of data.
fn config_map(number: usize, version: usize) -> String {
    let text = format!("{version:01024}");
    json!({"metadata": {"name": format!("c{number}")}, "data": {"text": text}}).to_string()
}
