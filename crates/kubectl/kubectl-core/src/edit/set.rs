//! `kubectl set image`, `resources`, `selector`, `serviceaccount` and `subject`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::{Map, Value};

use super::{Change, NO_OBJECTS, Report};
use crate::cli::Invocation;
use crate::syntax::{Changes, is_change, quantities, selector_object, split_changes};
use crate::tree::{group_kind, map_at, pod_spec_path};
use crate::{Error, Result, generate};

/// The containers and init containers whose names match a pattern with `*`.
pub(super) fn containers<'v>(object: &'v mut Value, pattern: &str) -> Result<Vec<&'v mut Value>> {
    let path = pod_spec_path(object)?;
    let spec = map_at(object, path).iter_mut();
    let lists = spec.filter(|(key, _)| matches!(key.as_str(), "containers" | "initContainers"));
    let containers = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
    Ok(containers.filter(|it| it.is_object() && matches(text(it, "/name"), pattern)).collect())
}

fn matches(name: &str, pattern: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return name == pattern };
    let Some(name) = name.strip_prefix(prefix) else { return false };
    (0..=name.len()).filter_map(|at| name.get(at..)).any(|tail| matches(tail, rest))
}

pub(super) fn parse_images<'a>(flags: &'a Invocation<'_>) -> Result<(&'a [String], Change)> {
    let (objects, specs) = split_changes(&flags.args, "image", is_change)?;
    let images = Changes::parse_pairs(specs, "image")?;

    let problems = [
        (objects.is_empty() && !flags.has_files(), NO_OBJECTS),
        (images.is_empty(), "at least one image update is required"),
        (
            images.len() > 1 && images.contains_key("*"),
            "all containers are already specified by *, but saw more than one \
             container_name=container_image pairs",
        ),
    ];
    let problems = problems.into_iter().filter(|(applies, _)| *applies);
    Error::any(problems.map(|(_, message)| message.to_string()).collect())?;

    Ok((objects, Change::Images(images)))
}

pub(super) fn images(
    images: &BTreeMap<String, String>,
    object: &mut Value,
    report: &mut Report,
) -> Result<&'static str> {
    for (name, image) in images {
        let mut matching = containers(object, "*")?;
        matching.retain(|container| name == "*" || container["name"] == *name);
        if matching.is_empty() {
            report.errors.push(format!("error: unable to find container named {name:?}"));
        }
        matching.into_iter().for_each(|container| container["image"] = image.as_str().into());
    }
    Ok("image updated")
}

pub(super) fn parse_resources(flags: &Invocation<'_>) -> Result<Change> {
    Error::when(
        !flags.has("limits") && !flags.has("requests"),
        "you must specify an update to requests or limits (in the form of --requests/--limits)",
    )?;
    let limits = quantities(flags.text("limits"))?;
    let requests = quantities(flags.text("requests"))?;
    Ok(Change::Resources([("limits", limits), ("requests", requests)]))
}

pub(super) fn resources(
    flags: &Invocation<'_>,
    amounts: &[(&str, Map)],
    object: &mut Value,
    report: &mut Report,
) -> Result<&'static str> {
    let pattern = flags.text("containers");
    let matching = containers(object, pattern)?;
    if matching.is_empty() {
        report.errors.push(format!("error: unable to find container named {pattern}"));
    }

    for container in matching {
        for (field, amounts) in amounts {
            map_at(container, &format!("/resources/{field}")).extend(amounts.clone());
        }
    }
    Ok("resource requirements updated")
}

pub(super) fn parse_selector<'a>(flags: &'a Invocation<'_>) -> Result<(&'a [String], Change)> {
    let (spec, objects) = flags.args.split_last().ok_or("one selector is required")?;
    Ok((objects, Change::Selector(selector_object(spec)?)))
}

pub(super) fn selector(selector: &Value, service: &mut Value) -> Result<&'static str> {
    let problem = "setting a selector is only supported for Services";
    Error::when(group_kind(service) != ("", "Service"), problem)?;
    let shown = |it: &Value| {
        let values: Vec<_> = items(it, "/values").filter_map(Value::as_str).collect();
        format!("{{{} {} [{}]}}", text(it, "/key"), text(it, "/operator"), values.join(" "))
    };
    let expressions = items(selector, "/matchExpressions").map(shown).collect::<Vec<_>>().join(" ");
    let problem = format!("match expression [{expressions}] not supported on this object");
    Error::when(!expressions.is_empty(), &problem)?;
    map_at(service, "/spec").insert("selector".to_string(), selector["matchLabels"].clone());
    Ok("selector updated")
}

pub(super) fn service_account(name: &str, object: &mut Value) -> Result<&'static str> {
    let path = pod_spec_path(object)?;
    map_at(object, path).insert("serviceAccountName".to_string(), name.into());
    Ok("serviceaccount updated")
}

pub(super) fn parse_subjects(flags: &Invocation<'_>, namespace: &str) -> Result<Change> {
    let mut subjects = generate::subjects(flags, namespace)?;
    let problem = "you must specify at least one value of user, group or serviceaccount";
    Error::when(subjects.is_empty(), problem)?;
    subjects.sort_by_cached_key(|it| {
        let rank = ["User", "Group", "ServiceAccount"].iter().position(|kind| it["kind"] == *kind);
        (rank, format!("{}:{}", text(it, "/namespace"), text(it, "/name")))
    });
    Ok(Change::Subjects(subjects))
}

pub(super) fn subjects(
    flags: &Invocation<'_>,
    added: &[Value],
    binding: &mut Value,
) -> Result<&'static str> {
    match group_kind(binding).1 {
        "RoleBinding" => {}
        "ClusterRoleBinding" => Error::when(
            flags.list("serviceaccount").iter().any(|account| account.starts_with(':')),
            "serviceaccount must be <namespace>:<name>, namespace must be specified",
        )?,
        _ => {
            return Err(
                "setting subjects is only supported for RoleBinding/ClusterRoleBinding".into()
            );
        }
    }

    let mut subjects: Vec<Value> = items(binding, "/subjects").cloned().collect();
    for subject in added {
        if !subjects.contains(subject) {
            subjects.push(subject.clone());
        }
    }
    binding["subjects"] = subjects.into();
    Ok("subjects updated")
}
