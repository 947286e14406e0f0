//! Preparation and validation of Jobs and CronJobs.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, LabelSelector, names};
use knarr_apiserver_context_core::object::{set, text};
use knarr_apiserver_context_core::workloads::{JOB_NAME, JOB_UID, select_job_pods};
use knarr_cron_core::{Schedule, time_zone};
use knarr_json_core::{Map, Value};

use crate::formats;
use crate::part::Part;
use crate::workload::validate_pod_template;

/// The warning for deleting a Job without a propagation policy.
pub(crate) const ORPHANS_PODS: &str = "child pods are preserved by default when jobs are deleted; \
     set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress \
     this warning";
/// The maximum parallelism of an Indexed Job, whose status lists its indexes.
const MAX_PARALLELISM: i64 = 100_000;
const MAX_FAILED_INDEXES: i64 = 100_000;
/// Above this many completions, parallelism and failures have lower limits.
const MANY_COMPLETIONS: i64 = 100_000;
const MAX_OF_MANY: i64 = 10_000;
const MAX_MANAGED_BY: usize = 63;
/// The maximum number of a policy's rules, and of a rule's conditions.
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_INDEXES_TEXT: usize = 64 << 10;
const NEEDS_INDEXES: &str = "requires indexed completion mode";
const NO_MATCH: &str = "`selector` does not match template `labels`";
/// The maximum length of a CronJob's name. Its Jobs' names are 11 characters longer.
const MAX_CRON_JOB_NAME: usize = 52;

/// Prepares a new Job. Without labels of its own, it inherits its template's, including the
/// generated ones.
pub(crate) fn prepare_create(tree: &mut Value) {
    let template_labels = |tree: &Value| tree["spec"]["template"]["metadata"]["labels"].clone();
    let inherits = tree["metadata"]["labels"] == template_labels(tree);
    select_job_pods(tree);
    let labels = template_labels(tree);
    if inherits && labels.is_object() {
        set(tree, &["metadata", "labels"], labels);
    }
}

pub(crate) fn validate_job(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");

    // Jobs created before the prefixed labels existed do not have them.
    let had_prefixed_labels = |live: &Value| {
        let labels = &live["spec"]["template"]["metadata"]["labels"];
        [JOB_UID[0], JOB_NAME[0]].iter().all(|key| labels[key].is_string())
    };
    validate_generated_selector(&root, live.is_none_or(had_prefixed_labels), out);
    validate_selecting_spec(&spec, out);

    let name = root.get("metadata").get("name");
    let completions = spec.get("completions").int();
    let indexed_count =
        completions.filter(|count| *count > 0 && spec.get("completionMode").text() == "Indexed");
    if let Some(count) = indexed_count {
        let host = format!("{}-{}", name.text(), count - 1);
        if names::dns1123_label(&host).is_err() {
            let detail = format!("will not able to create pod with invalid DNS label: {host}");
            name.invalid(&detail, out);
        }
    }

    if let Some(live) = live {
        // Upstream reports spec errors twice.
        validate_selecting_spec(&spec, out);
        validate_job_update(&spec, live, out);
    }
}

/// Checks that the generated selector and labels are unchanged.
fn validate_generated_selector(root: &Part<'_>, prefixed: bool, out: &mut Vec<Cause>) {
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let selector = spec.get("selector");
    if spec.get("manualSelector").value == true || !selector.is_set() {
        return;
    }

    let labels = spec.get("template").get("metadata").get("labels");
    let uid = metadata.get("uid").value;
    let name = metadata.get("name").value;

    let mut expected = Map::new();
    let [uid_key, legacy_uid_key] = JOB_UID;
    let [name_key, legacy_name_key] = JOB_NAME;
    let mut required = Vec::from([(legacy_uid_key, uid), (legacy_name_key, name)]);
    if prefixed {
        required.extend([(uid_key, uid), (name_key, name)]);
    }

    for (key, value) in required {
        expected.insert(key.to_owned(), value.clone());
        let detail = format!("must be '{}'", value.as_str().unwrap_or_default());
        let label = labels.key(key);
        if !label.is_set() {
            label.required(&detail, out);
        } else if label.value != value {
            label.invalid_as(labels.value, &detail, out);
        }
    }

    let matcher = LabelSelector::from_object(selector.value);
    if matcher.is_some_and(|matcher| !matcher.matches(&expected.into())) {
        selector.invalid_struct(&selector.go_selector(), "`selector` not auto-generated", out);
    }
}

/// Validates a Job's spec, and that its selector matches its template.
fn validate_selecting_spec(spec: &Part<'_>, out: &mut Vec<Cause>) {
    validate_job_spec(spec, out);
    let labels = spec.get("template").get("metadata").get("labels");
    let selector = spec.get("selector");
    match selector.is_set() {
        true => selector.label_selector(out),
        false => selector.required("", out),
    }
    let matcher = LabelSelector::from_object(selector.value);
    if !selector.is_set() || matcher.is_some_and(|matcher| !matcher.matches(labels.value)) {
        labels.invalid(NO_MATCH, out);
    }
}

/// Whether a Job is suspended and has no Pods.
fn is_at_rest(job: &Value) -> bool {
    let status = &job["status"];
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let is_suspended = conditions.any(|one| one["type"] == "Suspended" && one["status"] == "True");
    job["spec"]["suspend"] == true
        && (status["startTime"].is_null() || is_suspended)
        && status["active"].as_i64().unwrap_or_default() == 0
}

/// Checks immutable fields. The template's scheduling fields and resources may change while the Job
/// has no Pods.
fn validate_job_update(spec: &Part<'_>, job: &Value, out: &mut Vec<Cause>) {
    let live = &job["spec"];
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    if spec.get("completionMode").text() != "Indexed" {
        completions.immutable(&live["completions"], out);
    } else if completions.value != &live["completions"] && completions.value != parallelism.value {
        completions.invalid("can only be modified in tandem with spec.parallelism", out);
    }

    spec.get("selector").immutable(&live["selector"], out);
    validate_template_update(spec, job, out);
    for field in
        ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        spec.get(field).immutable(&live[field], out);
    }
}

fn validate_template_update(spec: &Part<'_>, job: &Value, out: &mut Vec<Cause>) {
    let template = spec.get("template");
    if !is_at_rest(job) {
        return template.immutable(&job["spec"]["template"], out);
    }

    // Copy the mutable fields into the old template, so that only forbidden changes differ.
    let new = template.get("spec");
    let mut old = job["spec"]["template"]["spec"].clone();
    copy_scheduling_directives(&new, &mut old);
    copy_container_resources(&new, &mut old);

    new.immutable(&old, out);
}

fn copy_scheduling_directives(from: &Part<'_>, to: &mut Value) {
    use knarr_apiserver_context_core::object::remove;

    const PATHS: [&[&str]; 4] =
        [&["nodeSelector"], &["tolerations"], &["schedulingGates"], &["affinity", "nodeAffinity"]];

    for path in PATHS {
        if let Some(value) = path.iter().try_fold(from.value, |parent, step| parent.get(step)) {
            set(to, path, value.clone());
        } else {
            remove(to, path);
        }
    }

    let has_empty_affinity = to["affinity"].as_object().is_some_and(Map::is_empty);
    if has_empty_affinity && !from.get("affinity").is_set() {
        remove(to, &["affinity"]);
    }
}

fn copy_container_resources(from: &Part<'_>, to: &mut Value) {
    for list in ["containers", "initContainers"] {
        let sources = from.get(list);
        let Some(targets) = to.get_mut(list).and_then(Value::as_array_mut) else { continue };
        for (target, source) in targets.iter_mut().zip(sources.items()) {
            if &target["name"] == source.get("name").value {
                target["resources"] = source.get("resources").value.clone();
            }
        }
    }
}

fn validate_job_spec(spec: &Part<'_>, out: &mut Vec<Cause>) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.get(field).nonnegative(out);
    }

    let per_index = spec.get("backoffLimitPerIndex");
    let max_failed = spec.get("maxFailedIndexes");
    if max_failed.is_set() && !per_index.is_set() {
        per_index.required("when maxFailedIndexes is specified", out);
    }

    let managed_by = spec.get("managedBy");
    if managed_by.is_set() {
        formats::validate_domain_prefixed_path(&managed_by, out);
        if managed_by.text().len() > MAX_MANAGED_BY {
            managed_by.too_long(MAX_MANAGED_BY, out);
        }
    }

    validate_completion_mode(spec, out);
    validate_failure_policy(spec, out);
    validate_success_policy(spec, out);

    validate_replacement_policy(spec, out);
    validate_job_pod_template(spec, out);
}

fn validate_replacement_policy(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let replacement = spec.get("podReplacementPolicy");
    if replacement.is_set() {
        let has_policy = spec.get("podFailurePolicy").is_set();
        let allowed = if has_policy { &["Failed"][..] } else { &["Failed", "TerminatingOrFailed"] };
        replacement.one_of(allowed, out);
    }
}

fn validate_job_pod_template(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let template = spec.get("template");
    validate_pod_template(&template, out);

    let restart = template.get("spec").get("restartPolicy");
    match restart.text() {
        "Never" => {}
        "OnFailure" if !spec.get("podFailurePolicy").is_set() => {}
        "OnFailure" => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            restart.invalid(detail, out);
        }
        "" | "Always" => restart.required("valid values: \"OnFailure\", \"Never\"", out),
        _ => restart.not_supported(&["OnFailure", "Never"], out),
    }
}

fn validate_completion_mode(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let mode = spec.get("completionMode");
    match mode.text() {
        "Indexed" => validate_indexed(spec, out),
        word if word == "NonIndexed" || !mode.is_set() => {
            for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
                if spec.get(field).is_set() {
                    spec.get(field).invalid(NEEDS_INDEXES, out);
                }
            }
        }
        _ => mode.not_supported(&["NonIndexed", "Indexed"], out),
    }
}

fn validate_indexed(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let max_failed = spec.get("maxFailedIndexes");

    if !completions.is_set() {
        completions.required("when completion mode is Indexed", out);
    }
    at_most(&parallelism, MAX_PARALLELISM, " when completion mode is Indexed", out);
    if max_failed.int() > completions.int() && completions.is_set() {
        max_failed.invalid("must be less than or equal to completions", out);
    }
    at_most(&max_failed, MAX_FAILED_INDEXES, "", out);

    let has_many_completions = completions.int().is_some_and(|count| count > MANY_COMPLETIONS);
    if has_many_completions && spec.get("backoffLimitPerIndex").is_set() {
        if !max_failed.is_set() {
            let detail = format!("must be specified when completions is above {MANY_COMPLETIONS}");
            max_failed.required(&detail, out);
        }
        let when = format!(
            " when completions are above {MANY_COMPLETIONS} and used with backoff limit per index"
        );
        at_most(&parallelism, MAX_OF_MANY, &when, out);
        at_most(&max_failed, MAX_OF_MANY, &when, out);
    }
}

fn at_most(field: &Part<'_>, limit: i64, when: &str, out: &mut Vec<Cause>) {
    if field.int().is_some_and(|number| number > limit) {
        field.invalid(&format!("must be less than or equal to {limit}{when}"), out);
    }
}

fn validate_success_policy(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let policy = spec.get("successPolicy");
    let rules = policy.get("rules");
    if !policy.is_set() {
        return;
    }

    if spec.get("completionMode").text() != "Indexed" {
        let fields =
            [("SucceededIndexes", "succeededIndexes"), ("SucceededCount", "succeededCount")];
        let rules = rules.items().map(|rule| rule.go_struct(&fields)).collect::<Vec<_>>();
        let shown = format!("{{\"Rules\":[{}]}}", rules.join(","));
        return policy.invalid_struct(&shown, NEEDS_INDEXES, out);
    }

    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        rules.required(detail, out);
    }
    validate_max_items(&rules, MAX_RULES, out);
    let completions = spec.get("completions").int().unwrap_or(0);
    rules.items().for_each(|rule| validate_success_rule(&rule, completions, out));
}

fn validate_max_items(list: &Part<'_>, most: usize, out: &mut Vec<Cause>) {
    let count = list.items().count();
    if count > most {
        list.too_many(count, most, out);
    }
}

fn validate_success_rule(rule: &Part<'_>, completions: i64, out: &mut Vec<Cause>) {
    let count = rule.get("succeededCount");
    let indexes = rule.get("succeededIndexes");
    if !count.is_set() && !indexes.is_set() {
        let detail = "at least one of succeededCount or succeededIndexes must be specified";
        rule.required(detail, out);
    }

    if indexes.text().len() > MAX_INDEXES_TEXT {
        indexes.too_long(MAX_INDEXES_TEXT, out);
    }
    let index_count = count_indexes(indexes.text(), completions);
    if let Err(detail) = &index_count {
        indexes.invalid(&format!("error parsing succeededIndexes: {detail}"), out);
    }

    count.nonnegative(out);
    let at_most = |max: i64, meaning: &str, out: &mut Vec<Cause>| {
        if count.int().is_some_and(|count| count > max) {
            count.invalid(&format!("must be less than or equal to {max} ({meaning})"), out);
        }
    };
    at_most(completions, "the number of specified completions", out);
    if indexes.is_set() {
        let meaning = "the number of indexes in the specified succeededIndexes field";
        at_most(index_count.unwrap_or(0), meaning, out);
    }
}

/// Validates a list of indexes such as `1,3-5`, and counts them.
pub(crate) fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let mut last = None;
    let mut total = 0;
    for interval in text.split(',').filter(|_| !text.is_empty()) {
        let (from, to) = index_interval(interval, completions)?;
        if let Some(last) = last.filter(|last| *last >= from) {
            return Err(format!("non-increasing order, previous: {last}, current: {from}"));
        }
        total += to - from + 1;
        last = Some(to);
    }
    Ok(total)
}

/// The first and the last index of `3-5` or `1`.
pub(crate) fn index_interval(interval: &str, completions: i64) -> Result<(i64, i64), String> {
    let number = |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(index) if index >= completions => Err(format!("too large index: {text:?}")),
        Ok(index) => Ok(index),
    };

    let Some((from, to)) = interval.split_once('-') else {
        let index = number(interval)?;
        return Ok((index, index));
    };
    if to.contains('-') {
        return Err(format!(
            "the fragment {interval:?} violates the requirement that an index interval can have at \
             most two parts separated by '-'"
        ));
    }

    match (number(from)?, number(to)?) {
        (from, to) if from >= to => {
            Err(format!("non-increasing order, previous: {from}, current: {to}"))
        }
        interval => Ok(interval),
    }
}

fn validate_failure_policy(spec: &Part<'_>, out: &mut Vec<Cause>) {
    let pod = spec.get("template").get("spec");
    let container_names = ["containers", "initContainers"].map(|list| {
        pod.get(list).items().map(|container| container.get("name").text()).collect::<Vec<_>>()
    });
    let container_names = container_names.concat();

    validate_max_items(&spec.get("podFailurePolicy").get("rules"), MAX_RULES, out);
    for rule in spec.get("podFailurePolicy").get("rules").items() {
        let action = rule.get("action");
        let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
        match action.text() {
            "" => validate_enum_value(&action, &actions, out),
            "FailIndex" if !spec.get("backoffLimitPerIndex").is_set() => {
                action.invalid("requires the backoffLimitPerIndex to be set", out);
            }
            word if actions.contains(&word) => {}
            _ => action.not_supported(&actions, out),
        }

        let codes = rule.get("onExitCodes");
        let conditions = rule.get("onPodConditions");
        if codes.is_set() {
            validate_exit_codes(&codes, &container_names, out);
        }
        validate_max_items(&conditions, MAX_RULES, out);
        for condition in conditions.items() {
            condition.get("type").validate_with(names::qualified_name, out);
            validate_enum_value(&condition.get("status"), &["False", "True", "Unknown"], out);
        }

        let has_conditions = !conditions.is_empty();
        if codes.is_set() && has_conditions {
            let detail = "specifying both OnExitCodes and OnPodConditions is not supported";
            rule.invalid_struct("", detail, out);
        } else if !codes.is_set() && !has_conditions {
            let detail = "specifying one of OnExitCodes and OnPodConditions is required";
            rule.invalid_struct("", detail, out);
        }
    }
}

/// Requires one of `allowed`; the error for an empty value lists them.
fn validate_enum_value(part: &Part<'_>, allowed: &[&str], out: &mut Vec<Cause>) {
    match part.is_empty() {
        true => {
            let words: Vec<String> = allowed.iter().map(|word| format!("{word:?}")).collect();
            part.required(&format!("valid values: [{}]", words.join(" ")), out);
        }
        false => part.one_of(allowed, out),
    }
}

fn validate_exit_codes(codes: &Part<'_>, containers: &[&str], out: &mut Vec<Cause>) {
    let operator = codes.get("operator");
    let name = codes.get("containerName");
    let values = codes.get("values");

    validate_enum_value(&operator, &["In", "NotIn"], out);
    if name.is_set() && !containers.contains(&name.text()) {
        let detail = "must be one of the container or initContainer names in the pod template";
        name.invalid(detail, out);
    }

    if values.is_empty() {
        values.invalid("at least one value is required", out);
    }
    validate_max_items(&values, MAX_EXIT_CODES, out);
    let mut seen = BTreeSet::new();
    for value in values.items() {
        if operator.text() == "In" && value.int() == Some(0) {
            value.invalid("must not be 0 for the In operator", out);
        }
        if !seen.insert(value.int()) {
            value.duplicate(value.value, out);
        }
    }

    let numbers: Vec<Option<i64>> = values.items().map(|value| value.int()).collect();
    if !numbers.is_sorted() {
        values.invalid("must be ordered", out);
    }
}

pub(crate) fn validate_cron_job(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    validate_schedule(&spec, live, out);

    spec.get("startingDeadlineSeconds").nonnegative(out);
    if live.is_none_or(|live| &live["spec"]["timeZone"] != spec.get("timeZone").value) {
        validate_time_zone(&spec.get("timeZone"), out);
    }
    spec.get("concurrencyPolicy").one_of(&["Allow", "Forbid", "Replace"], out);

    let job = spec.get("jobTemplate").get("spec");
    validate_job_spec(&job, out);
    let selector = job.get("selector");
    if selector.is_set() {
        selector.invalid_struct(&selector.go_selector(), "`selector` will be auto-generated", out);
    }
    if job.get("manualSelector").value == true {
        job.get("manualSelector").not_supported(&["nil", "false"], out);
    }

    spec.get("successfulJobsHistoryLimit").nonnegative(out);
    spec.get("failedJobsHistoryLimit").nonnegative(out);
    let name = root.get("metadata").get("name");
    if live.is_none() && name.text().len() > MAX_CRON_JOB_NAME {
        name.invalid("must be no more than 52 characters", out);
    }
}

fn validate_schedule(spec: &Part<'_>, live: Option<&Value>, out: &mut Vec<Cause>) {
    let schedule = spec.get("schedule");
    if !schedule.require(out) {
        return;
    }

    let after_prefix = schedule.text().trim_start_matches("CRON_").strip_prefix("TZ=");
    let fields = after_prefix.and_then(|rest| rest.split_once(' ')).map(|(_, fields)| fields);
    if let Err(error) = Schedule::parse(fields.unwrap_or(schedule.text())) {
        schedule.invalid(&error, out);
    }

    let has_zone = schedule.text().contains("TZ");
    let had_zone = live.is_some_and(|live| text(live, "/spec/schedule").contains("TZ"));
    if has_zone && !had_zone {
        schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead", out);
    } else if has_zone && spec.get("timeZone").is_set() {
        schedule.invalid("cannot use both timeZone field and TZ or CRON_TZ in schedule", out);
    }
}

fn validate_time_zone(zone: &Part<'_>, out: &mut Vec<Cause>) {
    let name = zone.text();
    match name {
        _ if !zone.is_set() => {}
        "" => zone.invalid("timeZone must be nil or non-empty string", out),
        _ if name.eq_ignore_ascii_case("local") => {
            let detail = "timeZone must be an explicit time zone as defined in \
                          https://www.iana.org/time-zones";
            zone.invalid(detail, out);
            // Go's time zone lookup accepts `Local`.
            if name != "Local" {
                zone.invalid(&format!("unknown time zone {name}"), out);
            }
        }
        // Our time zone lookup ignores case, but Go's does not.
        _ if time_zone(name).is_none_or(|zone| zone.iana_name().is_some_and(|it| it != name)) => {
            zone.invalid(&format!("unknown time zone {name}"), out);
        }
        _ => {}
    }
}
