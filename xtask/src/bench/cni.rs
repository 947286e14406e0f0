//! Compares the built-in CNI plugins with Debian's, each invoked as a program.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use serde_json::{Value, json};

use super::cluster::Site;
use super::{Outcome, Row, ms};

const ROUNDS: usize = 20;
const DEBIAN: &str = "/usr/lib/cni";

pub(super) fn cni(site: &Site) -> Outcome<Vec<Row>> {
    let ours = site.dir.join("cni");
    let netns = site.dir.join("cni-netns");
    run(Command::new(&site.knarr).args(["cni", "install"]).arg(&ours), "")?;
    File::create(&netns)?;
    run(Command::new("unshare").arg(format!("--net={}", netns.display())).arg("true"), "")?;

    let mut knarr = Vec::new();
    let mut debian = Vec::new();
    for _ in 0..ROUNDS {
        knarr.push(round(site, &ours, &netns)?);
        debian.push(round(site, DEBIAN.as_ref(), &netns)?);
    }

    let rows = ["ADD", "DEL"].into_iter().enumerate().flat_map(|(index, verb)| {
        let row = |label, times: &[[f64; 2]]| {
            Row::new(
                format!("CNI {verb}, {label}"),
                "ms",
                times.iter().map(|it| it[index]).collect(),
            )
        };
        let theirs = row("Debian's plugins", &debian);
        [row("knarr", &knarr).at_most(theirs.median.floor()), theirs]
    });
    Ok(rows.collect())
}

/// Milliseconds for ADD and DEL with the plugins of a directory.
fn round(site: &Site, plugins: &Path, netns: &Path) -> Outcome<[f64; 2]> {
    let bridge = json!({"type": "bridge", "isGateway": true, "ipMasq": true,
        "ipam": {"type": "host-local", "subnet": "10.88.0.0/24",
            "dataDir": site.dir.join("cni-addresses")}});
    let portmap = json!({"type": "portmap", "runtimeConfig": {"portMappings": [
        {"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]}});

    let call = |verb: &str, config: &Value, previous: &Value| {
        let mut command = Command::new(plugins.join(config["type"].as_str().unwrap_or_default()));
        command.envs([("CNI_COMMAND", verb), ("CNI_CONTAINERID", "bench"), ("CNI_IFNAME", "eth0")]);
        command.env("CNI_NETNS", netns).env("CNI_PATH", plugins);

        let mut config = config.clone();
        (config["name"], config["cniVersion"]) = ("bench".into(), "1.0.0".into());
        if !previous.is_null() {
            config["prevResult"] = previous.clone();
        }
        run(&mut command, &config.to_string())
    };

    let began = Instant::now();
    let result = call("ADD", &portmap, &call("ADD", &bridge, &Value::Null)?)?;
    let added = Instant::now();
    call("DEL", &portmap, &result)?;
    call("DEL", &bridge, &result)?;
    Ok([ms(added - began), ms(added.elapsed())])
}

/// Runs a program and parses its output as JSON.
fn run(command: &mut Command, input: &str) -> Outcome<Value> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    child.stdin.take().ok_or("no standard input")?.write_all(input.as_bytes())?;
    let done = child.wait_with_output()?;
    match done.status.success() {
        true => Ok(serde_json::from_slice(&done.stdout).unwrap_or_default()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&done.stdout)).into()),
    }
}
