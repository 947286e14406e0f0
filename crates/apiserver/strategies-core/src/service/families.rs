//! Dual-stack Services: derives the IP families from the policy, the requested addresses and the
//! cluster's families (KEP-563).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Cause;
use knarr_api_core::ip::{Family, parse};
use knarr_apiserver_context_core::object::{set, strings, text};
use knarr_json_core::{Value, json};

use crate::service::intent::{is_headless, needs_cluster_ip};

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";

fn policy(service: &Value) -> &str {
    text(service, "/spec/ipFamilyPolicy")
}

fn addresses(service: &Value) -> Vec<String> {
    strings(service, "/spec/clusterIPs")
}

fn families(service: &Value) -> Vec<String> {
    strings(service, "/spec/ipFamilies")
}

fn selects(service: &Value) -> bool {
    service["spec"]["selector"].as_object().is_some_and(|selector| !selector.is_empty())
}

/// An unchanged PreferDualStack Service keeps its families, even if the cluster's have changed.
pub(super) fn is_settled(service: &Value, live: Option<&Value>) -> bool {
    let Some(live) = live else { return false };
    needs_cluster_ip(service)
        && text(live, "/spec/type") == text(service, "/spec/type")
        && policy(service) == PREFER
        && matches!(policy(live), PREFER | "")
        && addresses(live) == addresses(service)
        && families(live) == families(service)
}

/// Sets the IP family policy and families. `offered` are the cluster's families, primary first.
pub(super) fn set_families(
    service: &mut Value,
    live: Option<&Value>,
    offered: &[Family],
) -> Result<(), Vec<Cause>> {
    if !needs_cluster_ip(service) || is_settled(service, live) {
        return Ok(());
    }

    infer_policy(service, live);
    let ip_errors = super::cluster_ip_errors(service);
    if !ip_errors.is_empty() {
        return Err(ip_errors);
    }

    let mut causes = Vec::new();
    if let Some(live) = live {
        shrink(service, live, &mut causes);
    }
    too_many_for_one(service, &mut causes);
    infer_families(service, offered, &mut causes);
    if !causes.is_empty() {
        return Err(causes);
    }

    complete(service, offered)
}

fn infer_policy(service: &mut Value, live: Option<&Value>) {
    if service["spec"]["ipFamilyPolicy"].is_string() {
        return;
    }
    let before = live.map(policy).unwrap_or_default();
    let inferred = match before {
        "" if text(service, "/spec/clusterIP") == "None" && !selects(service) => REQUIRE,
        "" => SINGLE,
        before => before,
    };
    set(service, &["spec", "ipFamilyPolicy"], inferred.into());
}

/// Changing to SingleStack releases the second address; otherwise it may not be removed.
fn shrink(service: &mut Value, live: &Value, causes: &mut Vec<Cause>) {
    for (field, what) in [("clusterIPs", "cluster IP"), ("ipFamilies", "IP family")] {
        let path = format!("/spec/{field}");
        let old = strings(live, &path);
        let new = strings(service, &path);

        if policy(service) == SINGLE {
            if old == new && new.len() > 1 {
                set(service, &["spec", field], json!([new[0]]));
            }
        } else if !new.is_empty() && new.len() < old.len() {
            let detail = format!("must be 'SingleStack' to release the secondary {what}");
            causes.push(wrong_policy(service, &detail));
        }
    }
}

fn wrong_policy(service: &Value, why: &str) -> Cause {
    Cause::invalid("spec.ipFamilyPolicy", &policy(service).into(), why)
}

fn too_many_for_one(service: &Value, causes: &mut Vec<Cause>) {
    if policy(service) != SINGLE {
        return;
    }
    let lists = [
        (addresses(service), "cluster IPs are specified"),
        (families(service), "IP families are specified"),
    ];
    for (_, what) in lists.iter().filter(|(list, _)| list.len() == 2) {
        let why = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what}");
        causes.push(wrong_policy(service, &why));
    }
}

/// A requested address implies its family.
fn infer_families(service: &mut Value, offered: &[Family], causes: &mut Vec<Cause>) {
    let mut family_names = families(service);
    let requested = addresses(service);
    for (index, address) in requested.iter().enumerate().skip(family_names.len()) {
        let Ok(address) = parse(address) else { break };
        let family = Family::of(address);
        if offered.contains(&family) {
            family_names.push(family.word().to_owned());
        } else {
            let detail = format!("{} is not configured on this cluster", family.word());
            causes.push(Cause::invalid(
                format!("spec.clusterIPs[{index}]"),
                &json!(requested),
                &detail,
            ));
        }
    }

    if !family_names.is_empty() {
        set(service, &["spec", "ipFamilies"], json!(family_names));
    }
}

/// Adds the families that the policy implies.
fn complete(service: &mut Value, offered: &[Family]) -> Result<(), Vec<Cause>> {
    let primary = offered.first().copied().unwrap_or(Family::V4);
    let mut family_names = families(service);

    // A headless Service without a selector may have endpoints of any family.
    let allows_any_family = is_headless(service) && !selects(service);
    if !allows_any_family {
        check_offered(service, offered, &family_names)?;
    }

    if family_names.is_empty() {
        family_names.push(primary.word().to_owned());
    }
    let wants_second_family = family_names.len() == 1 && policy(service) != SINGLE;
    let allows_both_families = allows_any_family || offered.len() == 2;
    if wants_second_family
        && allows_both_families
        && let Some(family) = Family::parse(&family_names[0])
    {
        family_names.push(family.other().word().to_owned());
    }
    set(service, &["spec", "ipFamilies"], json!(family_names));
    Ok(())
}

fn check_offered(
    service: &Value,
    offered: &[Family],
    family_names: &[String],
) -> Result<(), Vec<Cause>> {
    let mut causes = Vec::new();
    if policy(service) == REQUIRE && offered.len() < 2 {
        causes
            .push(wrong_policy(service, "this cluster is not configured for dual-stack services"));
    }

    for (index, family) in family_names.iter().enumerate() {
        if !Family::parse(family).is_some_and(|family| offered.contains(&family)) {
            let field = format!("spec.ipFamilies[{index}]");
            let detail = "not configured on this cluster";
            causes.push(Cause::invalid(field, &family.as_str().into(), detail));
        }
    }

    if causes.is_empty() { Ok(()) } else { Err(causes) }
}
