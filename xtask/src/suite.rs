//! Runs the gate or test groups with nextest, for `scripts/test`. CONTRIBUTING.md has the rules.

mod changed;
mod junit;
mod table;

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use junit::Case;
use table::Table;
pub(crate) use table::check;

/// More failures than this are not flakiness, so no test is rerun.
const MAX_RERUNS: usize = 3;
/// nextest's exit code for a complete run with failed tests.
const TESTS_FAILED: i32 = 100;
/// If this variable is `1`, a test that passes only on its rerun fails the run.
const FAIL_ON_FLAKY: &str = "FAIL_ON_FLAKY";

/// The result of a changed group.
#[derive(Debug, PartialEq)]
enum Outcome {
    Passed,
    Failed(String),
    /// Its listed time exceeded the time that was left.
    NotStarted,
    /// The deadline stopped it, so it has no result.
    CutOff,
}

struct Suite<'a> {
    root: &'a Path,
    table: Table,
    /// The program and the first arguments that run tests.
    runner: &'a [&'a str],
    fails_on_flaky: bool,
    /// When tests and setup scripts are stopped.
    deadline: Option<Instant>,
}

/// Runs the chore: `[GROUP… | --full | --all | --changed SECONDS | NEXTEST ARGUMENTS]`.
pub fn run(args: &[String]) -> Result<(), String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the root");
    let suite = Suite {
        root,
        table: Table::load(root)?,
        runner: &["cargo", "nextest", "run", "--workspace"],
        fails_on_flaky: std::env::var(FAIL_ON_FLAKY).is_ok_and(|value| value == "1"),
        deadline: None,
    };
    let groups: Vec<&str> = suite.table.groups.keys().map(String::as_str).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    let (result, selected) = match args[..] {
        [] => (suite.run("default", &suite.table.gate_filter()), Vec::new()),
        ["--full"] => (suite.run_groups("default", "all()", &groups), groups.clone()),
        ["--all"] => (suite.run_groups("all", "all()", &groups), groups.clone()),
        ["--changed", seconds] => {
            let seconds = seconds.parse().map_err(|_| "--changed needs a number of seconds")?;
            let deadline = Some(Instant::now() + Duration::from_secs(seconds));
            return Suite { deadline, ..suite }.run_changed();
        }
        _ if args.iter().all(|arg| groups.contains(arg)) => {
            (suite.run_groups("default", &suite.table.filter(&args), &args), args.clone())
        }
        _ => {
            suite.set_up(&groups)?;
            let is_success = suite.nextest(&args)? == Some(0);
            let hint = format!("nextest failed; the test groups are {}", groups.join(", "));
            return is_success.then_some(()).ok_or(hint);
        }
    };

    print_left_out(groups.into_iter().filter(|group| !selected.contains(group)));
    result
}

fn print_left_out<'a>(groups: impl Iterator<Item = &'a str>) {
    let groups = Vec::from_iter(groups).join(" ");
    if !groups.is_empty() {
        println!("groups left out (run with scripts/test GROUP or --full): {groups}");
    }
}

impl Suite<'_> {
    /// Runs the changed groups until the deadline, and lists what became of every group.
    fn run_changed(&self) -> Result<(), String> {
        let selected = changed::groups(&self.table, &changed::files(self.root)?);
        println!("changed groups, in order: {}", selected.join(" "));

        let outcomes = Vec::from_iter(selected.iter().map(|name| (*name, self.run_group(name))));

        let groups = self.table.groups.keys().map(String::as_str);
        print_left_out(groups.filter(|name| !selected.contains(name)));
        report(&outcomes)
    }

    /// Runs those tests of a group that are not in the gate, if there is time.
    fn run_group(&self, name: &str) -> Outcome {
        if self.time_left().is_some_and(|left| left <= self.table.groups[name].duration()) {
            return Outcome::NotStarted;
        }

        println!("running the group {name}");
        fs::remove_file(self.report("default")).ok();
        let filter = format!("{} & not {}", self.table.filter(&[name]), self.table.gate_filter());
        match self.run_groups("default", &filter, &[name]) {
            Ok(()) => Outcome::Passed,
            Err(_) if self.time_left() == Some(Duration::ZERO) && !self.has_failed_test() => {
                Outcome::CutOff
            }
            Err(error) => Outcome::Failed(error),
        }
    }

    /// Whether the last first run has a test that failed before it was stopped.
    fn has_failed_test(&self) -> bool {
        let report = fs::read_to_string(self.report("default"));
        report.is_ok_and(|it| junit::parse(&it).iter().any(|case| case.has_failed_by_itself))
    }

    fn report(&self, profile: &str) -> PathBuf {
        self.root.join("target/nextest").join(profile).join("junit.xml")
    }

    fn time_left(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// A command that gets SIGTERM at the deadline, and SIGKILL 30 s later.
    fn command(&self, program: impl AsRef<OsStr>, timeout_flags: &[&str]) -> Command {
        let Some(left) = self.time_left() else { return Command::new(program) };

        // Rounded up: 0 would mean no limit, and an earlier stop would count as a failure.
        let seconds = (left.as_secs() + 1).to_string();
        let mut command = Command::new("timeout");
        command.arg("--kill-after=30").args(timeout_flags).arg(seconds).arg(program);
        command
    }

    fn set_up(&self, groups: &[&str]) -> Result<(), String> {
        for script in groups.iter().filter_map(|name| self.table.groups[*name].setup.as_ref()) {
            let mut words = script.split(' ');
            let program = self.root.join(words.next().unwrap_or_default());
            let status = self.command(program, &[]).args(words).status();
            if !status.is_ok_and(|status| status.success()) {
                return Err(format!("{script} failed"));
            }
        }
        Ok(())
    }

    fn run_groups(&self, profile: &str, filter: &str, groups: &[&str]) -> Result<(), String> {
        self.set_up(groups)?;
        self.run(profile, filter)
    }

    /// Runs tests, and reruns the failed ones once if all of them may be rerun.
    fn run(&self, profile: &str, filter: &str) -> Result<(), String> {
        let (code, cases) = self.run_once(profile, filter)?;
        print!("{}", junit::module_times(&cases));
        if code == Some(0) {
            return Ok(());
        }

        let failed: Vec<&Case> = cases.iter().filter(|case| case.failure.is_some()).collect();
        let names = Vec::from_iter(failed.iter().map(|case| case.name.as_str()));
        let error = format!("tests failed: {}", names.join(", "));
        if code != Some(TESTS_FAILED) || !may_rerun(&self.table, &failed) {
            return Err(error);
        }

        println!("running the failed end-to-end tests once more, one at a time");
        let filter = table::end_to_end(names.iter().copied());
        let (code, rerun) = self.run_once("rerun", &filter)?;
        if code != Some(0) || rerun.len() < failed.len() {
            return Err(error);
        }

        for case in failed {
            println!(
                "first output of {}:\n{}",
                case.name,
                case.failure.as_deref().unwrap_or_default()
            );
        }
        names.iter().for_each(|name| println!("FLAKY {name}: passed only when run again; fix it"));
        if self.fails_on_flaky {
            return Err(format!("tests passed only when run again: {}", names.join(", ")));
        }
        Ok(())
    }

    /// Returns the exit code and the tests that ran.
    fn run_once(&self, profile: &str, filter: &str) -> Result<(Option<i32>, Vec<Case>), String> {
        let report = self.report(profile);
        fs::remove_file(&report).ok();
        let code = self.nextest(&["--profile", profile, "--filterset", filter])?;
        let report = fs::read_to_string(&report).map_err(|_| "nextest ran no test")?;
        Ok((code, junit::parse(&report)))
    }

    /// Returns the exit code.
    fn nextest(&self, args: &[&str]) -> Result<Option<i32>, String> {
        // nextest stops its tests itself, and Ctrl-C must still reach it.
        let mut cargo = self.command(self.runner[0], &["--foreground"]);
        cargo.current_dir(self.root).args(&self.runner[1..]).args(args);
        Ok(cargo.status().map_err(|error| format!("failed to run cargo: {error}"))?.code())
    }
}

/// Prints the outcomes. Only a group that failed is an error.
fn report(outcomes: &[(&str, Outcome)]) -> Result<(), String> {
    let mut errors = Vec::new();
    for (name, outcome) in outcomes {
        let text = match outcome {
            Outcome::Passed => "passed",
            Outcome::NotStarted => "LEFT OUT: it changed, but does not fit into the time",
            Outcome::CutOff => "LEFT OUT: it changed, but was stopped at the time limit",
            Outcome::Failed(error) => {
                errors.push(error.as_str());
                "FAILED"
            }
        };
        println!("group {name}: {text}");
    }
    errors.is_empty().then_some(()).ok_or(errors.join("; "))
}

fn may_rerun(table: &Table, failed: &[&Case]) -> bool {
    (1..=MAX_RERUNS).contains(&failed.len())
        && failed.iter().all(|case| case.binary == table::END_TO_END && table.may_rerun(&case.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stands in for nextest: its one test fails, except under the profile `rerun`.
    const FLAKY_RUNNER: &str = r#"
        [ "$2" = rerun ] || failure='<failure type="test failure">timed out</failure>'
        mkdir -p "target/nextest/$2"
        echo "<testcase name=\"deploy::a\" classname=\"$0\" time=\"1\">$failure</testcase>" \
            >"target/nextest/$2/junit.xml"
        [ "$2" = rerun ] || exit 100"#;

    fn run_flaky_test(fails_on_flaky: bool) -> Result<(), String> {
        let root = tempfile::tempdir().unwrap();
        let suite = Suite {
            root: root.path(),
            table: toml::from_str("no-rerun = []\n[gate]\n[groups]").unwrap(),
            runner: &["sh", "-c", FLAKY_RUNNER, table::END_TO_END],
            fails_on_flaky,
            deadline: None,
        };
        suite.run("default", "all()")
    }

    #[test]
    fn test_that_passes_its_rerun_fails_the_run_only_on_request() {
        assert_eq!(run_flaky_test(false), Ok(()));
        assert_eq!(run_flaky_test(true), Err("tests passed only when run again: deploy::a".into()));
    }

    /// Stands in for nextest: the group's module, which is first in the filter, says what happens.
    const GROUP_RUNNER: &str = r#"
        mkdir -p "target/nextest/$2"
        file=target/nextest/$2/junit.xml
        : >"$file"
        report() { echo "<testcase><failure type=\"test $1\"/></testcase>" >"$file"; }
        case ${4%% & not *} in
        *hangs*) report abort; exec sleep 600 ;;
        *late*) report failure; exec sleep 600 ;;
        *fails*) exit 100 ;;
        esac"#;
    const GROUPS: &str = "
        no-rerun = []
        gate = {}
        groups.passes = { minutes = 1, paths = [], modules = ['passes'] }
        groups.fails = { minutes = 1, paths = [], modules = ['fails'] }
        groups.long = { minutes = 17, paths = [], modules = ['passes'] }
        groups.hangs = { minutes = 0, paths = [], modules = ['hangs'] }
        groups.late = { minutes = 0, paths = [], modules = ['late'] }
        groups.setup-hangs = { minutes = 0, paths = [], setup = '/bin/sleep 600' }";

    fn run_group_within(seconds: u64, name: &str) -> Outcome {
        let root = tempfile::tempdir().unwrap();
        let suite = Suite {
            root: root.path(),
            table: toml::from_str(GROUPS).unwrap(),
            runner: &["sh", "-c", GROUP_RUNNER, "nextest"],
            fails_on_flaky: false,
            deadline: Some(Instant::now() + Duration::from_secs(seconds)),
        };
        suite.run_group(name)
    }

    #[test]
    fn group_starts_only_if_its_listed_time_is_left() {
        assert_eq!(run_group_within(600, "passes"), Outcome::Passed);
        assert_eq!(run_group_within(600, "long"), Outcome::NotStarted);
        assert_eq!(run_group_within(0, "passes"), Outcome::NotStarted);
    }

    #[test]
    fn group_that_exceeds_the_deadline_is_cut_off() {
        assert_eq!(run_group_within(3, "hangs"), Outcome::CutOff);
        assert_eq!(run_group_within(3, "setup-hangs"), Outcome::CutOff);
        assert!(matches!(run_group_within(3, "late"), Outcome::Failed(_)));
    }

    #[test]
    fn only_a_failed_group_fails_the_run() {
        assert_eq!(report(&[("a", Outcome::CutOff), ("b", Outcome::NotStarted)]), Ok(()));

        let failed = run_group_within(600, "fails");
        assert!(report(&[("a", failed), ("b", Outcome::CutOff)]).is_err());
    }

    #[test]
    fn nightly_workflow_fails_on_flaky_tests() {
        let workflow = include_str!("../../.github/workflows/nightly.yml");
        assert!(workflow.contains(&format!("env {FAIL_ON_FLAKY}=1 scripts/test --full")));
    }

    #[test]
    fn only_a_few_ordinary_end_to_end_tests_are_run_again() {
        let table: Table =
            toml::from_str("no-rerun = ['backups', 'life::a']\n[gate]\n[groups]").unwrap();
        let reruns = |tests: &[(&str, &str)]| {
            let case = |(binary, name): &(&str, &str)| Case {
                binary: (*binary).to_owned(),
                name: (*name).to_owned(),
                ..Case::default()
            };
            may_rerun(&table, &Vec::from_iter(&Vec::from_iter(tests.iter().map(case))))
        };

        let e2e = |name| (table::END_TO_END, name);
        assert!(reruns(&[e2e("life::ab"), e2e("on_containerd::deploy::a")]));
        assert!(!reruns(&[]));
        assert!(!reruns(&[e2e("deploy::a"); 4]));
        assert!(!reruns(&[e2e("deploy::a"), ("knarr-store::it", "deploy::a")]));
        for name in ["hostile_pod::a", "backups::a", "life::a", "on_containerd::life::a"] {
            assert!(!reruns(&[e2e("deploy::a"), e2e(name)]), "{name}");
        }
    }
}
