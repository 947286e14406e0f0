//! ResourceQuotas and LimitRanges, alone and in the description of their Namespace.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_api_core::Reason;
use knarr_api_core::json::{elements, items, text};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Str, Value};

use crate::fields::{is_set, members, name, or, quantity, sorted, string, strings};
use crate::page::{CONDITIONS, NAME, NAMESPACE, Page};
use crate::request::Collection;
use crate::{Error, Outcome};

/// The members of a LimitRange's item, in the order of their columns.
const LIMITS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
const LIMITS_HEAD: [&str; 2] = [
    "Type\tResource\tMin\tMax\tDefault Request\tDefault Limit\tMax Limit/Request Ratio",
    "----\t--------\t---\t---\t---------------\t-------------\t-----------------------",
];

const SCOPES: [(&str, &str); 4] = [
    (
        "BestEffort",
        "do not have resource requirements set. These pods have a best effort quality of service.",
    ),
    (
        "NotBestEffort",
        "have at least one resource requirement set. These pods have a burstable or guaranteed \
         quality of service.",
    ),
    (
        "NotTerminating",
        "do not have an active deadline. These pods usually include long running pods whose \
         container command is not expected to terminate.",
    ),
    (
        "Terminating",
        "have an active deadline. These pods have a limited lifespan on a node before being \
         actively terminated by the system.",
    ),
];

pub(crate) fn namespace(page: &mut Page<'_>, namespace: &Value) -> Outcome {
    page.header(namespace, &[NAME]);
    page.lines(namespace, &["Status:\t{status.phase}"]);
    page.table(&namespace["status"]["conditions"], &CONDITIONS);

    if let Some(quotas) = contents(page, namespace, "resourcequotas")? {
        page.line(if is_set(quotas) { "\nResource Quotas" } else { "\nNo resource quota." });
        for quota in sorted(quotas, name) {
            page.line(format!("  Name:\t{}", name(quota)));
            scopes(page, quota, "  ", "  ");
            page.line("  Resource\tUsed\tHard\n  --------\t---\t---");
            for (resource, hard) in members(&quota["status"]["hard"]) {
                let used = quantity(&quota["status"]["used"][resource]);
                page.line(format!("  {resource}\t{used}\t{}", quantity(hard)));
            }
        }
    }

    if let Some(ranges) = contents(page, namespace, "limitranges")? {
        if is_set(ranges) {
            page.line(format!("\nResource Limits\n {}", LIMITS_HEAD.join("\n ")));
        } else {
            page.line("\nNo LimitRange resource.");
        }
        elements(ranges).for_each(|range| limits(page, range, " "));
    }
    Ok(())
}

/// `None` if the server does not have the resource.
fn contents<'a>(
    page: &mut Page<'a>,
    namespace: &Value,
    resource: &'static str,
) -> Result<Option<&'a Value>, Error> {
    match page.list(Collection::new("v1", resource, name(namespace)).all()) {
        Ok(objects) => Ok(Some(objects)),
        Err(error) if error.is(Reason::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn resource_quota(page: &mut Page<'_>, quota: &Value) -> Outcome {
    page.lines(quota, &[NAME, NAMESPACE]);
    scopes(page, quota, "", " ");
    page.line("Resource\tUsed\tHard\n--------\t----\t----");
    for (resource, hard) in members(&quota["status"]["hard"]) {
        let used = in_format_of(&quota["status"]["used"][resource], hard);
        page.line(format!("{resource}\t{used}\t{}", quantity(hard)));
    }
    Ok(())
}

/// The usage with binary suffixes if the limit has them, and otherwise with decimal ones.
fn in_format_of(used: &Value, hard: &Value) -> String {
    let amount = quantity(used);
    match (string(used).ends_with('i'), string(hard).ends_with('i')) {
        (false, true) => Quantity::from_bytes(amount.value()).to_string(),
        (true, false) => Quantity::from_units(amount.value()).to_string(),
        _ => amount.to_string(),
    }
}

fn scopes(page: &mut Page<'_>, quota: &Value, indent: &str, help_indent: &str) {
    let mut scopes = strings(&quota["spec"]["scopes"]);
    scopes.sort_unstable();
    if !scopes.is_empty() {
        page.line(format!("{indent}Scopes:\t{}", scopes.join(", ")));
    }
    for (_, help) in SCOPES.into_iter().filter(|scope| scopes.contains(&scope.0)) {
        page.line(format!("{help_indent}* Matches all pods that {help}"));
    }
}

pub(crate) fn limit_range(page: &mut Page<'_>, range: &Value) -> Outcome {
    page.lines(range, &[NAME, NAMESPACE]);
    page.lines(range, &LIMITS_HEAD);
    limits(page, range, "");
    Ok(())
}

fn limits(page: &mut Page<'_>, range: &Value, indent: &str) {
    for item in items(range, "/spec/limits") {
        let amounts = LIMITS.into_iter().flat_map(|field| members(&item[field]));
        let resources: BTreeSet<&Str> = amounts.map(|amount| amount.0).collect();
        for resource in resources {
            let cells = LIMITS.map(|field| or(string(&item[field][resource]), "-")).join("\t");
            page.line(format!("{indent}{}\t{resource}\t{cells}", text(item, "/type")));
        }
    }
}
