//! Runs the Raft simulator, or with `--stores` the simulators of stores, operators and rotations:
//! one seed with a full trace, or many seeds.

use std::process::Command;

use crate::flag;

/// Runs the chore.
pub fn run(args: &[String]) -> Result<(), String> {
    let (package, module) = match args.iter().any(|arg| arg == "--stores") {
        true => ("knarr-store", "group"),
        false => ("knarr-raft-core", "simulator"),
    };
    let mut simulator = Command::new("cargo");
    simulator.args(["test", "--quiet", "--package", package, "--package", "knarr", "--test", "it"]);
    simulator.args(["--", "--ignored", "--nocapture", "--exact", &format!("{module}::replay")]);

    if let Ok(seeds) = flag(args, "--seeds") {
        let (from, to) = seeds.split_once("..").ok_or("--seeds needs FROM..TO")?;
        simulator.env("KNARR_SIM_FROM", from).env("KNARR_SIM_TO", to);
    } else {
        simulator.env("KNARR_SIM_FROM", flag(args, "--seed")?).env_remove("KNARR_SIM_TO");
    }

    let status = simulator.status().map_err(|error| format!("cargo: {error}"))?;
    if status.success() { Ok(()) } else { Err("a seed failed".into()) }
}
