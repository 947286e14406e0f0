//! Diagnoses many objects, and groups their problems by cause.

mod harm;
mod repeats;
pub mod sample;
mod scan;
mod selection;
mod stuck;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;

use jiff::Timestamp;
use knarr_json_core::{Value, json};

use self::harm::{Harm, first_back_off, unhealthy_since};
pub use self::selection::Selection;
use crate::finding::{abbreviated_list, visible};
use crate::object::non_empty;
use crate::{Code, Explanation, Finding, Object, Reference, Role, Snapshot, diagnose};

/// Bounds on the requests of a survey.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The objects that are read of each kind, and of each Pod phase.
    pub listed: usize,
    /// The distinct symptoms that are diagnosed for each kind.
    pub explained: usize,
}

/// An object that a cause affects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affected {
    /// Plural and group: `deployments.apps`.
    pub resource: String,
    /// The object.
    pub object: Reference,
}

/// One occurrence of a cause.
#[derive(Clone, Debug)]
pub struct Case {
    /// The finding for the first affected object, reduced to this cause.
    pub finding: Finding,
    /// In the order in which they were checked.
    pub affected: Vec<Affected>,
    /// The earliest time since which one of them has been unhealthy, if any records that.
    pub since: Option<Timestamp>,
}

impl Case {
    /// The namespace of its objects.
    pub fn namespace(&self) -> &str {
        &self.affected[0].object.namespace
    }

    /// The affected objects, with Pods last: a workload or Service says more than further Pods.
    pub fn sorted(&self) -> Vec<&Affected> {
        let mut affected: Vec<&Affected> = self.affected.iter().collect();
        affected.sort_by_key(|it| it.object.kind == "pod");
        affected
    }

    /// ` in namespace shop`, or nothing.
    fn place(&self) -> String {
        non_empty(self.namespace()).map(|it| format!(" in namespace {it}")).unwrap_or_default()
    }

    /// Its objects and its cause, in one line.
    fn brief(&self) -> String {
        let label = if self.finding.is_suspicion { "suspicion: " } else { "" };
        let first = &self.sorted()[0].object;
        let others = match self.affected.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let cause = Explanation::of(&self.finding).brief();
        visible(&format!("{label}{first}{others}{}: {cause}", self.place()))
    }
}

/// The cases whose causes have one code.
#[derive(Clone, Debug)]
pub struct Group<'a> {
    /// The code of the deepest cause.
    pub code: Code,
    /// Whether the cases are suspicions.
    pub is_suspicion: bool,
    /// The most harmful first, and then the largest.
    pub cases: Vec<&'a Case>,
}

impl Group<'_> {
    /// The number of distinct affected objects.
    pub fn size(&self) -> usize {
        count(self.cases.iter().copied())
    }
}

fn count<'a>(cases: impl Iterator<Item = &'a Case>) -> usize {
    cases.flat_map(|case| &case.affected).map(|it| &it.object).collect::<BTreeSet<_>>().len()
}

/// The problems of many objects.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Keyed by suspicion, code, namespace, and the words of the cause.
    cases: BTreeMap<(bool, Code, String, String), Case>,
    /// The number of objects that were read.
    pub checked: usize,
    /// The objects and facts that were left out.
    pub unchecked: BTreeSet<String>,
    /// The namespaces that were read because of their warnings, in a cluster that is too large.
    pub warned: BTreeSet<String>,
}

/// Splits a finding into one for each of its causes, each under the object that has it.
fn branches(finding: &Finding) -> Vec<Finding> {
    let (details, causes): (Vec<_>, Vec<_>) =
        finding.causes.iter().partition(|it| it.code.role() == Role::Detail);
    let is_explained = causes.iter().any(|it| finding.is_suspicion || !it.is_suspicion);
    if finding.code.role() != Role::Symptom || !is_explained {
        return [finding.clone()].into();
    }

    let placed = causes.into_iter().flat_map(branches).map(|branch| {
        // A symptom that names its own object stands alone; other branches stay below this finding.
        // A budget does not name the Pod that it holds, or its namespace.
        let is_whole = branch.code.role() == Role::Symptom && !branch.objects.is_empty();
        if is_whole && finding.code != Code::EvictionBlocked {
            return branch;
        }
        let is_suspicion = branch.is_suspicion;
        let causes = [branch].into_iter().chain(details.iter().copied().cloned()).collect();
        Finding { causes, is_suspicion, ..finding.clone() }
    });
    placed.collect()
}

/// The part of a branch that the object at fault has as its own finding. A Service leads to its
/// workload, and a client to the Service that it needs.
fn origin(branch: &Finding) -> &Finding {
    let is_link = |code| matches!(code, Code::DependencyUnavailable | Code::SelectorMatchesNothing);
    let linked = branch.chain().skip_while(|it| !is_link(it.code));
    linked
        .filter(|it| it.code.role() == Role::Symptom && !it.objects.is_empty())
        .last()
        .unwrap_or(branch)
}

/// The name of a Pod's owner; for the Job of a CronJob, without its scheduled time in minutes.
fn series(owner: &Reference) -> &str {
    let is_time = |suffix: &str| suffix.len() == 8 && suffix.bytes().all(|it| it.is_ascii_digit());
    match owner.name.rsplit_once('-') {
        Some((cron_job, suffix)) if owner.kind == "job" && is_time(suffix) => cron_job,
        _ => &owner.name,
    }
}

/// The words that occurrences of one cause share, whichever object they are found through.
fn words(branch: &Finding) -> String {
    let first = branch.causes.first().unwrap_or(branch);
    let texts = [first, branch.cause()].map(|it| it.text.split(" (restarted ").next());
    let words = texts.into_iter().flatten().collect::<Vec<_>>().join("\n");
    match (branch.objects.first(), branch.objects.last()) {
        // Programs that exit with the same code have different causes, unless they are replicas.
        (Some(pod), Some(owner)) if words.contains("container ") => {
            words.replace(&pod.to_string(), "") + series(owner)
        }
        _ => words,
    }
}

fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

impl Survey {
    /// Diagnoses the first of some objects that share their symptom.
    fn add(&mut self, names: (&str, &str), same: &[&Value], cluster: &Snapshot) {
        if let Some(finding) = diagnose(names, same[0], cluster) {
            let objects = same.iter().map(|tree| Object::new(names.1, tree).reference());
            let mut since = same.iter().copied().filter_map(unhealthy_since).min();
            if names.0 == "pods" && since.is_some() {
                let back_off = first_back_off(&Object::new(names.1, same[0]), cluster);
                since = since.into_iter().chain(back_off).min();
            }
            self.add_finding(&finding, names.0, &objects.collect::<Vec<_>>(), since);
        }
    }

    fn add_finding(
        &mut self,
        finding: &Finding,
        resource: &str,
        objects: &[Reference],
        since: Option<Timestamp>,
    ) {
        // A terminating Namespace shares its case with the object that holds it.
        let namespace =
            if resource == "namespaces" { &objects[0].name } else { &objects[0].namespace };

        for branch in branches(finding) {
            let words = words(origin(&branch));
            let key = (branch.is_suspicion, branch.cause().code, namespace.clone(), words);
            let case = self.cases.entry(key).or_insert(Case {
                finding: branch,
                affected: Vec::new(),
                since: None,
            });
            if !case.finding.is_suspicion {
                case.since = case.since.into_iter().chain(since).min();
            }

            if !case.affected.iter().any(|it| it.object == objects[0]) {
                let affected =
                    |it: &Reference| Affected { resource: resource.into(), object: it.clone() };
                case.affected.extend(objects.iter().map(affected));
            }
        }
    }

    /// The established causes, the most harmful first and then the largest; then the suspicions.
    pub fn groups(&self) -> Vec<Group<'_>> {
        let mut groups: Vec<Group<'_>> = Vec::new();
        for (&(is_suspicion, code, ..), case) in &self.cases {
            match groups.last_mut().filter(|it| (it.is_suspicion, it.code) == (is_suspicion, code))
            {
                Some(group) => group.cases.push(case),
                None => groups.push(Group { code, is_suspicion, cases: [case].into() }),
            }
        }

        groups.iter_mut().for_each(|it| {
            it.cases.sort_by_key(|case| (Harm::of(case), Reverse(case.affected.len())))
        });
        groups
            .sort_by_cached_key(|it| (it.is_suspicion, Harm::of(it.cases[0]), Reverse(it.size())));
        groups
    }

    /// Whether it has no established problem.
    pub fn is_healthy(&self) -> bool {
        self.cases.keys().all(|(is_suspicion, ..)| *is_suspicion)
    }

    /// Whether it has a suspicion.
    pub fn has_suspicion(&self) -> bool {
        self.cases.keys().any(|(is_suspicion, ..)| *is_suspicion)
    }

    /// `3 problems affect 7 objects; 1 suspicion`.
    pub fn total(&self) -> String {
        let (suspicions, problems): (Vec<_>, Vec<_>) =
            self.cases.values().partition(|it| it.finding.is_suspicion);
        let objects = counted(count(problems.iter().copied()), "object", "objects");
        let start = match problems.len() {
            0 => format!("No known problems in {}", counted(self.checked, "object", "objects")),
            count => format!("{} {objects}", counted(count, "problem affects", "problems affect")),
        };
        match suspicions.len() {
            0 => start,
            count => format!("{start}; {}", counted(count, "suspicion", "suspicions")),
        }
    }

    /// The JSON output.
    pub fn to_json(&self) -> Value {
        let groups = self.groups().into_iter().map(|group| {
            let findings = group.cases.iter().map(|case| {
                let mut tree = case.finding.to_json();
                tree["affected"] = case.sorted().iter().map(|it| it.object.to_json()).collect();
                if let Some(since) = case.since {
                    tree["since"] = since.to_string().into();
                }
                tree
            });
            json!({"code": group.code.name(), "title": group.code.title(),
                "suspicion": group.is_suspicion, "findings": findings.collect::<Vec<_>>()})
        });
        json!({"text": self.total(), "healthy": self.is_healthy(), "checked": self.checked,
            "groups": groups.collect::<Vec<_>>(), "unchecked": self.unchecked})
    }
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = self.groups();

        writeln!(f, "{}", self.total())?;
        for case in groups.iter().flat_map(|group| &group.cases) {
            writeln!(f, "  {}", case.brief())?;
        }
        self.unchecked.iter().try_for_each(|it| writeln!(f, "  not checked: {}", visible(it)))?;

        for group in groups {
            let label = if group.is_suspicion { "Suspicion: " } else { "" };
            writeln!(f, "\n{label}{} ({})", group.code.title(), group.code.name())?;
            for case in group.cases {
                let objects = abbreviated_list(case.sorted().into_iter().map(|it| &it.object));
                let since =
                    case.since.map(|it| format!(", unhealthy since {it}")).unwrap_or_default();
                writeln!(f, "  {}", visible(&format!("{objects}{}{since}", case.place())))?;
                Explanation::of(&case.finding).write(f, 2)?;
            }
        }
        Ok(())
    }
}
