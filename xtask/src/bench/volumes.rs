//! Snapshots, moves and standby copies of a local volume, on ext4 and XFS, beside rsync.
//!
//! Two nodes of one machine each have a loop device for their volumes. The volume's Pod rewrites a
//! page of one file ten times a second.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::api::Connection;
use super::cluster::{Cluster, Site, memory_of};
use super::{Outcome, Row};

const SECOND_ROOT: &str = "root/var/lib/knarr/nodes/bench-2";
const VOLUMES: &str = "var/lib/knarr/volumes";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/namespaces/default/volumesnapshots";
const WRITER: &str = "trap exit TERM; while usleep 100000; do
    [ -e /data/stop ] || dd if=/dev/urandom of=/data/hot bs=8k count=1 conv=notrunc 2>/dev/null
    done";
const POLL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_mins(30);

/// The contents of the volume.
#[derive(Clone, Copy)]
enum Shape {
    LargeFile,
    SmallFiles(usize),
}

/// `count` is the number of small files.
pub(super) fn volumes(site: &Site, count: usize) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for file_system in ["ext4", "xfs"] {
        for (name, shape) in
            [("large file", Shape::LargeFile), ("small files", Shape::SmallFiles(count))]
        {
            let disks = mount_disks(site, file_system)?;
            let figures = measure(site, &disks, shape)?;
            eprintln!("{file_system}, {name}: {figures:.1?}");
            let row = |(what, unit, figure)| {
                Row::new(format!("{what}, {file_system}, {name}"), unit, vec![figure])
            };
            rows.extend(figures.into_iter().map(row));
        }
    }
    Ok(rows)
}

fn sh(dir: &Path, script: &str) -> Outcome<()> {
    let status = Command::new("sh").args(["-ec", script]).current_dir(dir).status()?;
    status.success().then_some(()).ok_or(format!("{script}: {status}").into())
}

/// Returns the nodes' volume directories.
fn mount_disks(site: &Site, file_system: &str) -> Outcome<[PathBuf; 2]> {
    let dirs = ["root", SECOND_ROOT].map(|root| site.dir.join(root).join(VOLUMES));
    for (index, dir) in dirs.iter().map(|dir| dir.display()).enumerate() {
        let inodes = if file_system == "ext4" { "-N 4000000" } else { "" };
        sh(
            &site.dir,
            &format!(
                "mkdir -p {dir}; rm -f {index}.img; truncate -s 30G {index}.img
             mkfs.{file_system} -q {inodes} {index}.img; mount -o loop {index}.img {dir}"
            ),
        )?;
    }
    Ok(dirs)
}

/// Polls until `read` returns something.
fn until<T>(mut read: impl FnMut() -> Outcome<Option<T>>) -> Outcome<T> {
    let began = Instant::now();
    while began.elapsed() < TIMEOUT {
        if let Some(found) = read()? {
            return Ok(found);
        }
        sleep(POLL);
    }
    Err("timed out".into())
}

fn seconds(work: impl FnOnce() -> Outcome<()>) -> Outcome<f64> {
    let began = Instant::now();
    work().map(|()| began.elapsed().as_secs_f64())
}

fn measure(
    site: &Site,
    disks: &[PathBuf; 2],
    shape: Shape,
) -> Outcome<Vec<(&'static str, &'static str, f64)>> {
    site.import()?;
    site.import_into(SECOND_ROOT)?;
    let cluster = site.up_with("--nodes 2 --eviction-hard nodefs.available<1Gi")?;
    let source = start_writer(&mut cluster.connect()?)?;
    fill(&source, shape)?;

    let rsync =
        seconds(|| sh(&disks[1], &format!("rsync -aHAX {}/ rsync/; sync -f .", source.display())))?;
    sh(&disks[1], "rm -r rsync; sync -f .")?;

    let processes = cluster.processes()?;
    let idle = memory_of(&processes)?.1;
    let has_ended = AtomicBool::new(false);
    let (figures, peak) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak = idle;
            while !has_ended.load(Ordering::Relaxed) {
                peak = peak.max(memory_of(&processes).map_or(0.0, |memory| memory.1));
                sleep(Duration::from_millis(250));
            }
            peak
        });
        let figures = copy(site, &cluster);
        has_ended.store(true, Ordering::Relaxed);
        (figures, sampler.join().expect("the sampler does not panic"))
    });

    let mut figures = figures?;
    figures.extend([("rsync", "s", rsync), ("added memory", "MB", peak - idle)]);
    site.run("down --stop-containers --force @data @root")?;
    disks
        .iter()
        .try_for_each(|disk| sh(&site.dir, &format!("umount --lazy {}", disk.display())))?;
    Ok(figures)
}

/// Each step connects anew, because the server closes a connection that is idle for long.
fn copy(site: &Site, cluster: &Cluster<'_>) -> Outcome<Vec<(&'static str, &'static str, f64)>> {
    let (snapshot, pause) = take_snapshot(&mut cluster.connect()?)?;
    let (total, downtime) = move_volume(site, cluster)?;
    let (sent, read) = update_unchanged(cluster)?;
    Ok(vec![
        ("snapshot", "s", snapshot),
        ("pause", "ms", pause),
        ("copy of a move", "s", total - downtime),
        ("downtime of a move", "s", downtime),
        ("bytes sent for an unchanged volume", "B", sent),
        ("read for an unchanged volume", "MB", read / 1e6),
    ])
}

fn class(parameters: &Value) -> String {
    let first_node = json!({"key": "kubernetes.io/hostname", "values": ["bench"]});
    json!({"metadata": {"name": "bench"}, "provisioner": "knarr.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer", "parameters": parameters,
        "allowedTopologies": [{"matchLabelExpressions": [first_node]}]})
    .to_string()
}

fn get(api: &mut Connection, path: &str) -> Outcome<Value> {
    api.send("GET", path, "")
}

fn volume(api: &mut Connection) -> Outcome<Value> {
    Ok(get(api, "/api/v1/persistentvolumes")?["items"][0].take())
}

fn directory(api: &mut Connection) -> Outcome<PathBuf> {
    Ok(volume(api)?["spec"]["local"]["path"].as_str().ok_or("the volume has no path")?.into())
}

/// Returns the volume's directory.
fn start_writer(api: &mut Connection) -> Outcome<PathBuf> {
    let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": "bench",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}}});
    let container = json!({"name": "c", "image": "docker.io/library/busybox:1",
        "command": ["sh", "-c", WRITER],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let set = json!({"metadata": {"name": "db"},
        "spec": {"selector": {"matchLabels": {"app": "db"}},
        "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [container]}}}});

    api.send("POST", CLASSES, &class(&json!({})))?;
    api.send("POST", "/apis/apps/v1/namespaces/default/statefulsets", &set.to_string())?;
    until(|| Ok((get(api, PODS)?["items"][0]["status"]["phase"] == "Running").then_some(())))?;
    directory(api)
}

fn fill(dir: &Path, shape: Shape) -> Outcome<()> {
    match shape {
        Shape::LargeFile => sh(dir, "head -c 2000000000 /dev/urandom >>hot")?,
        Shape::SmallFiles(count) => {
            for number in 0..count {
                let parent = dir.join((number / 1000).to_string());
                fs::create_dir_all(&parent)?;
                fs::write(parent.join(number.to_string()), format!("{number:>8}").repeat(512))?;
            }
        }
    }
    // Files of the last two seconds count as changing.
    sh(dir, "sync -f .; sleep 3")
}

/// Returns its seconds, and the milliseconds of its pause.
fn take_snapshot(api: &mut Connection) -> Outcome<(f64, f64)> {
    let snapshot = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
        "metadata": {"name": "bench"},
        "spec": {"source": {"persistentVolumeClaimName": "data-db-0"}}});
    let began = Instant::now();
    api.send("POST", SNAPSHOTS, &snapshot.to_string())?;

    let pause = until(|| {
        if let Some(error) = get(api, SNAPSHOTS)?["items"][0]["status"]["error"]["message"].as_str()
        {
            return Err(error.into());
        }
        let events =
            get(api, "/api/v1/namespaces/default/events?fieldSelector=reason%3DSnapshotReady")?;
        let words = events["items"][0]["message"].as_str().unwrap_or_default().split(' ');
        Ok(words.filter_map(|word| word.parse().ok()).next_back())
    })?;
    Ok((began.elapsed().as_secs_f64(), pause))
}

/// Returns the seconds of the whole move, and those from the Pod's eviction until it runs again.
fn move_volume(site: &Site, cluster: &Cluster<'_>) -> Outcome<(f64, f64)> {
    let mut pods = cluster.connect()?.watch(&format!("{PODS}?watch=1"))?;
    let began = Instant::now();
    let command =
        || site.run("volumes move data-db-0 --to bench-2 @data").map_err(|it| it.to_string());

    std::thread::scope(|scope| {
        let command = scope.spawn(command);
        while pods.next()?["object"]["metadata"]["deletionTimestamp"].is_null() {}
        let stopped = Instant::now();
        let runs = |pod: &Value| {
            pod["spec"]["nodeName"] == "bench-2" && pod["status"]["phase"] == "Running"
        };
        while !runs(&pods.next()?["object"]) {}

        let times = (began.elapsed().as_secs_f64(), stopped.elapsed().as_secs_f64());
        command.join().expect("the command does not panic")?;
        Ok(times)
    })
}

/// Stops the writer, and returns the bytes that the fourth update of a standby copy sends, and
/// those that all of knarr reads meanwhile.
fn update_unchanged(cluster: &Cluster<'_>) -> Outcome<(f64, f64)> {
    let api = &mut cluster.connect()?;
    fs::write(directory(api)?.join("stop"), "")?;
    api.send("DELETE", &format!("{CLASSES}/bench"), "")?;
    api.send("POST", CLASSES, &class(&json!({"standbyInterval": "2s", "standbyNode": "bench"})))?;

    let mut times = Vec::new();
    let mut until_update = |number| {
        until(|| {
            let state = &volume(api)?["metadata"]["annotations"]["local-path.knarr.io/ownership"];
            let state = serde_json::from_str::<Value>(state.as_str().unwrap_or("null"))?;
            times.extend(state["standby"]["copiedAt"].as_str().map(str::to_owned));
            times.dedup();
            Ok(state["standby"]["sentBytes"].as_f64().filter(|_| times.len() >= number))
        })
    };

    until_update(3)?;
    let before = read_bytes(cluster)?;
    Ok((until_update(4)?, read_bytes(cluster)? - before))
}

/// The bytes that the cluster's processes have read, also from the page cache.
fn read_bytes(cluster: &Cluster<'_>) -> Outcome<f64> {
    let read = |process: &PathBuf| {
        let counters = fs::read_to_string(process.join("io"))?;
        Outcome::Ok(counters.split_whitespace().nth(1).ok_or("no rchar")?.parse::<f64>()?)
    };
    cluster.processes()?.iter().map(read).sum()
}
