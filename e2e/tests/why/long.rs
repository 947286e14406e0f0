//! `knarr why` on a real cluster: it finds no problem in a new one, and names the causes of the
//! breakages in `manifests/breakages.yaml`.

use std::fs;
use std::time::{Duration, Instant};

use knarr_e2e::{Machine, Running, alone};
use regex::RegexBuilder;

const BREAKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/manifests/breakages.yaml");
const HEALTHY: &str = "has no known problems";
const REQUIRED: usize = 38;
/// How long the breakages may take to show.
const LIMIT: Duration = Duration::from_secs(100);

/// Starts a cluster whose API server the Pods can reach.
fn up(machine: &Machine) -> Running {
    let up = machine.start("up @data @root @kubeconfig --node-name node-1");
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

struct Case<'a> {
    title: &'a str,
    ask: &'a str,
    expect: &'a str,
}

impl<'a> Case<'a> {
    fn parse(text: &'a str) -> Self {
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        let title = text.lines().next().unwrap();
        Self { title, ask: field("# ask: "), expect: field("# expect: ") }
    }

    /// Whether the answer names the cause, and the answer for the report.
    fn judge(&self, machine: &Machine) -> (bool, String) {
        let answer = machine.knarr(&format!("why {} @kubeconfig", self.ask)).success();
        let matches = |pattern| {
            RegexBuilder::new(pattern).case_insensitive(true).build().unwrap().is_match(&answer)
        };
        let is_harmless = self.expect.starts_with("suspicion:");
        let is_named =
            answer.contains(HEALTHY) == is_harmless && self.expect.split(" && ").all(matches);
        let verdict = if is_named { "named" } else { "MISSED" };
        (is_named, format!("{verdict}: {} ({})\n{answer}", self.title, self.ask))
    }
}

#[test]
fn why_names_the_causes_of_realistic_breakages() {
    alone(|machine| {
        let text = fs::read_to_string(BREAKAGES).unwrap();
        let cases: Vec<Case<'_>> = text.split("\n# case: ").skip(1).map(Case::parse).collect();
        assert_eq!(cases.len(), 40);

        let _up = up(machine);
        machine.import("busybox");
        machine.import("nginx");
        machine.wait("crd/httproutes.gateway.networking.k8s.io", "condition=Established");
        machine.apply(&text);

        let start = Instant::now();
        // Only the last round counts, so an answer that is right just for a moment does not.
        let (named, report) = loop {
            let (verdicts, report): (Vec<bool>, String) =
                cases.iter().map(|case| case.judge(machine)).unzip();
            let named = verdicts.into_iter().filter(|is_named| *is_named).count();
            if named == cases.len() || start.elapsed() > LIMIT {
                break (named, report);
            }
        };

        machine.record_cgroups();
        eprintln!("{report}named {named} of {}", cases.len());
        assert!(named >= REQUIRED, "named only {named} of {}", cases.len());
    });
}

#[test]
fn why_finds_no_problem_in_a_new_cluster() {
    alone(|machine| {
        let _up = up(machine);
        let kinds = machine.kubectl("api-resources --verbs=list,get -o name");
        // Nothing samples metrics yet, and Events come and go.
        let kinds = kinds.lines().filter(|it| !it.contains("metrics") && !it.starts_with("events"));

        let mut problems = String::new();
        for kind in kinds {
            let list = machine.json(&format!("get {kind} -A"));
            for object in list["items"].as_array().unwrap() {
                let name = object["metadata"]["name"].as_str().unwrap();
                let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
                let why = format!("why {kind} {name} -n {namespace} @kubeconfig");
                problems
                    .extend(Some(machine.knarr(&why).success()).filter(|it| !it.contains(HEALTHY)));
            }
        }
        assert_eq!(problems, "");
    });
}
