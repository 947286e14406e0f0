//! `kubectl auth can-i` and `kubectl auth whoami`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, items, text};
use knarr_json_core::{Value, json};

use super::align;
use crate::cli::Invocation;
use crate::edit::rbac::{break_down, words};
use crate::resource::Mapper;
use crate::tree::qualified;
use crate::{Error, Result};

const RESOURCE_VERBS: &str = "get list watch create update patch delete deletecollection use bind \
                              impersonate approve sign escalate attest *";
const URL_VERBS: &str = "get put post head options delete patch *";

/// The `spec` of the SelfSubjectAccessReview that `can-i VERB TARGET` sends.
pub fn review_spec(
    flags: &Invocation<'_>,
    mapper: &Mapper,
    namespace: &str,
    warnings: &mut Vec<String>,
) -> Result<Value> {
    let [verb, target] = flags.args.as_slice() else {
        let problem =
            "you must specify two arguments: verb resource or verb resource/resourceName.";
        return Err(format!("{}.", flags.usage_error(problem).text()).into());
    };
    Error::when(flags.is_on("no-headers"), "--no-headers cannot be set without --list specified")?;

    let mut warn = |text: String| warnings.push(format!("Warning: {text}\n"));
    let is_known = |verbs: &str| verbs.split_whitespace().any(|it| it == verb);
    let unknown_verb = format!("verb '{verb}' is not a known verb");

    if target.starts_with('/') {
        Error::when(flags.has("subresource"), "--subresource can not be used with NonResourceURL")?;
        if !is_known(URL_VERBS) {
            warn(unknown_verb);
        }
        return Ok(json!({"nonResourceAttributes": {"verb": verb, "path": target}}));
    }

    let (kind, name) = target.split_once('/').unwrap_or((target, ""));
    let kind = kind.to_lowercase();
    let namespace = if flags.is_on("all-namespaces") { "" } else { namespace };

    let (resource, group) = resource_and_group(mapper, &kind, namespace, &mut warn);

    if !is_known(RESOURCE_VERBS) {
        warn(unknown_verb);
    }

    let attributes = json!({
        "namespace": namespace, "verb": verb, "group": group, "resource": resource,
        "subresource": flags.text("subresource"), "name": name,
    });
    Ok(json!({"resourceAttributes": attributes}))
}

/// Resolves a resource type. An unknown one is sent to the server as it was typed.
fn resource_and_group<'a>(
    mapper: &'a Mapper,
    kind: &'a str,
    namespace: &str,
    warn: &mut impl FnMut(String),
) -> (&'a str, &'a str) {
    let Ok(api_resource) = mapper.by_argument(kind, &mut Vec::new()) else {
        if !matches!(kind, "*" | "users" | "groups") {
            let (plural, group) = kind.split_once('.').unwrap_or((kind, ""));
            warn(format!("the server doesn't have a resource type '{plural}'{}", in_group(group)));
        }
        return (kind, "");
    };

    let plural = api_resource.plural.as_str();
    let group = api_resource.group.as_str();
    if !api_resource.is_namespaced && !namespace.is_empty() {
        warn(format!("resource '{plural}' is not namespace scoped{}", in_group(group)));
    }
    (plural, group)
}

fn in_group(group: &str) -> String {
    if group.is_empty() { String::new() } else { format!(" in group '{group}'") }
}

/// The table of `can-i --list`, from the status of a SelfSubjectRulesReview.
pub fn rules(flags: &Invocation<'_>, status: &Value) -> String {
    let mut rules = merged_rules(status);

    // Upstream sorts by the Go form of a rule, which lists the fields in this order.
    rules.sort_by_cached_key(|rule| {
        let fields = ["verbs", "apiGroups", "resources", "resourceNames", "nonResourceURLs"];
        fields.map(|field| format!("{}],", words(rule, field).join(" "))).concat()
    });

    let header = "Resources\tNon-Resource URLs\tResource Names\tVerbs\n";
    let mut table = String::from(if flags.is_on("no-headers") { "" } else { header });
    for rule in &rules {
        let resource = words(rule, "resources").concat();
        let group = words(rule, "apiGroups").concat();
        let (base, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
        let urls = words(rule, "nonResourceURLs").join(" ");
        let names = words(rule, "resourceNames").join(" ");
        let verbs = words(rule, "verbs").join(" ");
        table +=
            &format!("{}{subresource}\t[{urls}]\t[{names}]\t[{verbs}]\n", qualified(base, &group));
    }
    align(&table)
}

/// One rule per group, resource and name with all its verbs, and one per URL and verb.
fn merged_rules(status: &Value) -> Vec<Value> {
    let granted = items(status, "/resourceRules").chain(items(status, "/nonResourceRules"));
    let mut rules: Vec<Value> = Vec::new();
    for part in granted.flat_map(break_down) {
        let same_target = rules.iter_mut().find(|rule| has_same_resources(rule, &part));
        let Some(verbs) = same_target.and_then(|rule| rule["verbs"].as_array_mut()) else {
            rules.push(part);
            continue;
        };

        let verb = &part["verbs"][0];
        if !verbs.contains(verb) {
            verbs.push(verb.clone());
        }
    }
    rules
}

fn has_same_resources(rule: &Value, other: &Value) -> bool {
    let fields = ["apiGroups", "resources", "resourceNames"];
    other["resources"].is_array() && fields.iter().all(|field| rule[field] == other[field])
}

/// The table of `whoami`.
pub fn user(info: &Value) -> String {
    let list = |it: &Value| {
        format!("[{}]", elements(it).filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
    };

    let mut rows = vec![
        ("ATTRIBUTE".to_string(), "VALUE".to_string()),
        ("Username".to_string(), text(info, "/username").to_string()),
        ("UID".to_string(), text(info, "/uid").to_string()),
        ("Groups".to_string(), list(&info["groups"])),
    ];
    rows.retain(|(_, value)| !matches!(value.as_str(), "" | "[]"));

    let extra = info["extra"].as_object().into_iter().flatten();
    rows.extend(extra.map(|(key, values)| (format!("Extra: {key}"), list(values))));
    align(&rows.iter().map(|(name, value)| format!("{name}\t{value}\n")).collect::<String>())
}
