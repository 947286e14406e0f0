//! The table as a whole: its coverage, its reference page and the report.

use std::collections::BTreeSet;

use knarr_json_core::json;
use knarr_security_check_core::facts::Facts;
use knarr_security_check_core::{BENCHMARK, Report, Status, checks};
use knarr_test_runner::{golden, test_path};

use crate::{add, hardened, server};

/// The benchmark's sections and their numbers of controls, as in kube-bench's profile `cis-1.12`.
const SECTIONS: &str = "1.1=21 1.2=30 1.3=7 1.4=2 2=7 3.1=3 3.2=2 4.1=10 4.2=14 4.3=1 5.1=13 \
                        5.2=12 5.3=2 5.4=2 5.5=1 5.6=4";

#[test]
fn every_control_of_the_benchmark_has_a_check_and_ids_are_unique() {
    let sections = SECTIONS.split(' ').map(|section| section.split_once('=').unwrap());
    let expected = sections.flat_map(|(section, count)| {
        (1..=count.parse::<u8>().unwrap()).map(move |number| format!("{section}.{number}"))
    });
    let cited = checks().flat_map(|check| check.controls.split_whitespace().map(str::to_owned));
    assert_eq!(cited.collect::<BTreeSet<_>>(), expected.collect());
    assert_eq!(checks().map(|check| check.id).collect::<BTreeSet<_>>().len(), checks().count());
}

#[test]
fn reference_page_lists_every_check() {
    let mut page = format!(
        "# Security checks

The checks of [`knarr check security`](../operate/hardening.md). An ID keeps its
meaning in later releases, which may add checks. The numbers are those of the related controls in
version {BENCHMARK} of the CIS Kubernetes Benchmark. The checks are knarr's own, and the Center for
Internet Security has not reviewed them.

| ID | Desired state | Remedy | CIS controls |
| --- | --- | --- | --- |
"
    );
    for check in checks() {
        let remedy = match check.remedy {
            "" => format!("Not applicable. {}", check.evaluate(&Facts::default()).reason),
            remedy => remedy.to_owned(),
        };
        let controls = check.controls.replace(' ', ", ");
        page += &format!("| `{}` | {} | {remedy} | {controls} |\n", check.id, check.title);
    }
    golden::check(&test_path!("../../../../docs/reference/security-checks.md"), &page);
}

#[test]
fn hardened_facts_leave_only_reviews_that_no_fact_answers() {
    let report = Report::new(&hardened(), &[]);
    assert_eq!([Status::Fail, Status::Unknown].map(|it| report.blocking(it).len()), [0, 0]);
    let reviews = "api-users admission-event-rate rbac-masters secret-store image-provenance";
    assert_eq!(report.blocking(Status::Manual).join(" "), reviews);
}

#[test]
fn nothing_passes_without_its_facts() {
    let passed = |facts: &Facts| Report::new(facts, &[]).blocking(Status::Pass);
    assert_eq!(passed(&Facts::default()), ["command-line-secrets"]);

    let mut facts = hardened();
    facts.cluster.lists.values_mut().for_each(|list| *list = Err("refused".into()));
    let unreadable = server(&mut facts);
    (unreadable.access, unreadable.pod_security) = (Err("unread".into()), Err("unread".into()));
    (unreadable.audit.policy, unreadable.secrets_provider) =
        (Err("unread".into()), Err("unread".into()));

    let of_flags = "command-line-secrets api-token-lifetime admission-defaults \
        admission-external-ips admission-image-pulls audit-retention store-clients store-peers \
        component-ports controller-pod-gc node-seccomp node-pid-limit network-policy-enforcement";
    assert_eq!(passed(&facts).join(" "), of_flags);
    assert!(Report::new(&facts, &[]).blocking(Status::Fail).is_empty());
}

#[test]
fn ignored_check_keeps_its_status_and_does_not_block() {
    let mut facts = hardened();
    facts.has_secret_argument = true;
    assert_eq!(Report::new(&facts, &[]).blocking(Status::Fail), ["command-line-secrets"]);
    let report = Report::new(&facts, &["command-line-secrets"]);
    assert!(report.blocking(Status::Fail).is_empty());
    assert!(report.text().contains("\nfail     command-line-secrets (ignored): "));
    assert_eq!(report.json()["summary"]["fail"], 1);
}

#[test]
fn text_limits_items_and_drops_control_characters() {
    let mut facts = hardened();
    for number in 0..12 {
        let metadata = json!({"namespace": "default", "name": format!("\u{1b}[2J{number}")});
        add(&mut facts, "serviceaccounts", json!({"metadata": metadata}));
    }
    let report = Report::new(&facts, &[]);
    assert!(report.text().contains("and 2 more") && !report.text().contains('\u{1b}'));
    assert!(report.json().to_string().contains("[2J11"));
}
