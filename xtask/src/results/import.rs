//! Reads the output of `cargo xtask bench --json`, if all of it is from one release build.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::{Run, Runs};
use crate::bench::Build;

pub(super) const SOURCE_PREFIX: &str = "Measured with a release build of";

/// An element of the output: a row of a benchmark, or a cluster of the scale benchmark.
#[derive(Deserialize)]
struct Entry {
    run: String,
    build: Build,
    #[serde(flatten)]
    measurement: Measurement,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Measurement {
    Row {
        benchmark: String,
        median: Option<f64>,
        p90: Option<f64>,
        max: Option<f64>,
    },
    Cluster {
        phases: Vec<Phase>,
        result: String,
        #[serde(flatten)]
        fill: BTreeMap<String, Value>,
    },
}

#[derive(Deserialize)]
struct Phase {
    phase: String,
    figures: Vec<Figure>,
    result: String,
}

#[derive(Deserialize)]
struct Figure {
    name: String,
    value: Option<f64>,
}

pub(super) fn runs(outputs: &[String]) -> Result<Runs, String> {
    let mut entries: Vec<Entry> = Vec::new();
    for output in outputs {
        let parsed = serde_json::from_str::<Vec<Entry>>(output);
        entries.extend(parsed.map_err(|error| format!("invalid output of bench --json: {error}"))?);
    }
    let source = describe(single_release_build(&entries)?);

    let mut runs = Runs::new();
    for Entry { run: arguments, measurement, .. } in entries {
        let figures = measurement.figures().map_err(|error| format!("{arguments}: {error}"))?;
        let new_run = || Run { source: source.clone(), figures: BTreeMap::new() };
        let run = runs.entry(arguments.clone()).or_insert_with(new_run);

        for Figure { name, value } in figures {
            let Some(value) = value else { continue };
            if run.figures.insert(name.clone(), value).is_some() {
                return Err(format!("{arguments}: {name:?} was measured twice; pass one run"));
            }
        }
    }
    Ok(runs)
}

fn single_release_build(entries: &[Entry]) -> Result<&Build, String> {
    if let Some(Entry { run, .. }) = entries.iter().find(|entry| !entry.build.has_fat_lto) {
        return Err(format!(
            "{run} did not measure a release build: export CARGO_PROFILE_RELEASE_LTO=fat for both \
             scripts/build and the benchmark"
        ));
    }

    let first = entries.first().ok_or("the files have no results")?;
    if let Some(other) = entries.iter().find(|entry| entry.build != first.build) {
        return Err(format!(
            "{} and {} are from different builds or machines: {:?} and {:?}",
            first.run, other.run, first.build, other.build
        ));
    }
    if first.build.commit == "unknown" || first.build.commit.ends_with("-dirty") {
        return Err("the binary was not built from a commit: commit, and build again".into());
    }
    Ok(&first.build)
}

fn describe(Build { version, commit, cpu, cores, .. }: &Build) -> String {
    format!("{SOURCE_PREFIX} {version} (`{commit}`) on {cores} cores of {cpu}.")
}

impl Measurement {
    fn figures(self) -> Result<Vec<Figure>, String> {
        let figure = |name, value| Figure { name, value };
        match self {
            Self::Row { benchmark, median, p90, max } => Ok(vec![
                figure(format!("{benchmark} (p90)"), p90),
                figure(format!("{benchmark} (max)"), max),
                figure(benchmark, median),
            ]),
            Self::Cluster { phases, result, fill } => {
                // A time limit is a result: the figures say how far the cluster got.
                let results = phases.iter().map(|phase| &phase.result).chain([&result]);
                for result in results {
                    if result != "complete" && !result.starts_with("time limit") {
                        return Err(format!("the benchmark failed: {result}"));
                    }
                }

                let of_fill = fill.into_iter().map(|(name, value)| figure(name, value.as_f64()));
                Ok(of_fill.chain(figures_of_phases(phases)).collect())
            }
        }
    }
}

/// Names each figure after its phase. The second `churn` of a run is `churn 2`.
fn figures_of_phases(phases: Vec<Phase>) -> Vec<Figure> {
    let mut occurrences = BTreeMap::<String, usize>::new();
    let mut named = Vec::new();
    for Phase { phase, figures, .. } in phases {
        let occurrence = occurrences.entry(phase.clone()).and_modify(|it| *it += 1).or_insert(1);
        let prefix = if *occurrence == 1 { phase } else { format!("{phase} {occurrence}") };
        let with_prefix = |it: Figure| Figure { name: format!("{prefix}: {}", it.name), ..it };
        named.extend(figures.into_iter().map(with_prefix));
    }
    named
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn release() -> Build {
        Build {
            sha256: "aa".into(),
            version: "1.0.0".into(),
            commit: "abc".into(),
            has_fat_lto: true,
            cpu: "EPYC".into(),
            cores: 2,
        }
    }

    fn row(run: &str, build: &Build) -> String {
        let row = crate::bench::Row::new("ready", "ms", vec![1.0, 2.0, 3.0, 9.0]);
        json!([row.json(run, build)]).to_string()
    }

    fn cluster(churn_result: &str) -> String {
        let figures =
            json!([{"name": "Lease", "value": 7.0}, {"name": "unreached", "value": null}]);
        let churn = json!({"phase": "churn", "figures": figures, "result": churn_result});
        let cluster = json!({"run": "scale --nodes 50", "build": release(), "mode": "full",
            "pods_running": 1500, "result": "complete", "phases": [churn, churn]});
        json!([cluster]).to_string()
    }

    #[test]
    fn rows_and_clusters_of_one_release_build_are_imported() {
        let runs = runs(&[row("start", &release()), cluster("time limit: a Pod")]).unwrap();

        let expected = json!({"ready": 2.0, "ready (p90)": 3.0, "ready (max)": 9.0});
        assert_eq!(json!(runs["start"].figures), expected);
        let expected = json!({"pods_running": 1500.0, "churn: Lease": 7.0, "churn 2: Lease": 7.0});
        assert_eq!(json!(runs["scale --nodes 50"].figures), expected);
        let source = "Measured with a release build of 1.0.0 (`abc`) on 2 cores of EPYC.";
        assert_eq!(runs["start"].source, source);
    }

    #[test]
    fn second_binary_or_machine_is_refused() {
        let other_binary = Build { sha256: "bb".into(), ..release() };
        let other_machine = Build { cpu: "Xeon".into(), ..release() };
        for other in [other_binary, other_machine] {
            let error = runs(&[row("start", &release()), row("dns", &other)]).unwrap_err();
            assert!(error.starts_with("start and dns are from different builds"), "{error}");
        }
    }

    #[test]
    fn build_without_lto_or_commit_is_refused() {
        let error = |build| runs(&[row("start", &build)]).unwrap_err();
        assert!(error(Build { has_fat_lto: false, ..release() }).contains("not measure a release"));
        assert!(error(Build { commit: "abc-dirty".into(), ..release() }).contains("from a commit"));
    }

    #[test]
    fn repeated_or_failed_benchmark_is_refused() {
        let start = row("start", &release());
        assert!(runs(&[start.clone(), start]).unwrap_err().contains("measured twice"));
        assert!(runs(&[cluster("the server exited")]).unwrap_err().ends_with("the server exited"));
    }
}
