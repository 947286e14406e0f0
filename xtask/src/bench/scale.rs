//! Fills a control plane with hollow nodes and Pods, measures the cost per Pod at each size, and
//! then runs optional phases on the full cluster.
//!
//! Pod counts and the nodes' latencies come from the reports of `knarr hollow`, and CPU and memory
//! from `/proc`, so measuring the fill sends no request to the server.

mod cluster;
mod control_plane;
mod dashboard;
mod fill;
mod histogram;
mod hollow;
mod load;
mod observer;
mod options;
mod phases;
mod traffic;

use std::fs;
use std::time::Instant;

use serde::Serialize;

use super::{Build, INSIDE, Outcome, Site};
use cluster::Cluster;
use load::Load;
use options::Options;

/// The results for one size.
#[derive(Serialize)]
struct Results {
    /// The arguments that repeat this size.
    run: String,
    build: Build,
    #[serde(flatten)]
    fill: fill::Figures,
    phases: Vec<phases::Table>,
}

/// Runs the benchmark with the arguments after `scale`.
pub(super) fn run(args: &[String]) -> Outcome<()> {
    let options = Options::parse(args)?;
    let knarr = fs::canonicalize(&options.knarr)
        .map_err(|error| format!("no binary ({error}); run `scripts/build`"))?;
    let Some(dir) = std::env::var_os(INSIDE) else { return super::run_in_namespaces(&["scale"]) };
    let build = Build::of(&knarr)?;
    let site = Site { knarr, dir: dir.into() };

    let mut results = Vec::new();
    for nodes in &options.nodes {
        measure(&site, &build, &options, *nodes, &mut results)?;
        fs::remove_dir_all(site.dir.join(control_plane::DIR))?;
    }
    Ok(())
}

/// Measures one size. Each result is printed and saved as soon as it is known.
fn measure(
    site: &Site,
    build: &Build,
    options: &Options,
    nodes: usize,
    results: &mut Vec<Results>,
) -> Outcome<()> {
    let load = Load::new(nodes, options.pods_per_node, options.services_percent);
    let mut cluster = Cluster::start(site, options, nodes)?;
    let setup = fill::set_up(&mut cluster, &load, Instant::now() + options.time_limit);
    let is_set_up = setup.is_ok();
    let fill = fill::run(&mut cluster, &load, options, setup);

    if results.is_empty() || !options.phases.is_empty() {
        println!("{}", fill::HEAD);
    }
    println!("{}", fill.line());
    results.push(Results {
        run: options.arguments(nodes),
        build: build.clone(),
        fill,
        phases: Vec::new(),
    });
    save(options, results)?;

    for (phase, duration) in options.phases.iter().filter(|_| is_set_up) {
        let table = phase.run(&mut cluster, &load, *duration);
        println!("\n{table}");
        results.last_mut().expect("it was added above").phases.push(table);
        save(options, results)?;
    }

    // An instrumented server writes its profile when it exits, so it must not be killed.
    if std::env::var_os("LLVM_PROFILE_FILE").is_some() {
        cluster.control_plane.shut_down()?;
    }
    Ok(())
}

fn save(options: &Options, results: &[Results]) -> Outcome<()> {
    let Some(file) = &options.json else { return Ok(()) };
    Ok(fs::write(file, serde_json::to_vec_pretty(results)?)?)
}

fn show(figure: Option<f64>) -> String {
    figure.map_or("-".to_owned(), |figure| format!("{figure:.1}"))
}

/// `complete`, or why a measurement ended early.
fn verdict(result: Outcome<()>) -> String {
    result.map_or_else(|error| error.to_string(), |()| "complete".to_owned())
}
