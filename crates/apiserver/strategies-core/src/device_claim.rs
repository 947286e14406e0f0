//! Validation of DeviceClasses, ResourceClaims, their templates and device names (resource.k8s.io).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_dra_core::{CheckError, Selector};
use knarr_json_core::Value;

use crate::formats;
use crate::part::Part;

/// `DeviceSelectorsMaxSize`, `DeviceRequestsMaxSize`, `DeviceConstraintsMaxSize` and
/// `DeviceConfigMaxSize`
const MAX_ENTRIES: usize = 32;
const MAX_ALTERNATIVES: usize = 8;
const MAX_EXPRESSION: usize = 10 * 1024;
const MAX_PARAMETERS: usize = 10 * 1024;
const MAX_DRIVER_NAME: usize = 63;
const MAX_POOL_NAME: usize = 253;
const MAX_ID: usize = 32;
const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];
const WRONG_REQUEST: &str = "must be the name of a request in the claim or the name of a request \
                             and a subrequest separated by '/'";
const C_IDENTIFIER: &str = "a valid C identifier must start with alphabetic character or '_', \
                            followed by a string of alphanumeric characters or '_' (e.g. \
                            'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is \
                            '[A-Za-z_][A-Za-z0-9_]*')";

type Rule<'r, 'v> = &'r mut dyn FnMut(&Part<'v>, &mut Vec<Cause>);

/// Validates each entry of a list. Returns false if there are too many.
pub(crate) fn validate_list<'v>(
    part: &Part<'v>,
    max: usize,
    out: &mut Vec<Cause>,
    rule: Rule<'_, 'v>,
) -> bool {
    let count = part.items().count();
    if count > max {
        part.too_many(count, max, out);
        return false;
    }
    part.items().for_each(|item| rule(&item, out));
    true
}

/// Like [`validate_list`], and keys must be unique.
pub(crate) fn validate_set<'v>(
    part: &Part<'v>,
    max: usize,
    key: fn(&Part<'v>) -> Value,
    out: &mut Vec<Cause>,
    rule: Rule<'_, 'v>,
) {
    if !validate_list(part, max, out, rule) {
        return;
    }

    let mut seen = Vec::new();
    for item in part.items() {
        let key = key(&item);
        if seen.contains(&key) {
            item.duplicate(&key, out);
        } else {
            seen.push(key);
        }
    }
}

pub(crate) fn name_of(part: &Part<'_>) -> Value {
    part.get("name").text().into()
}

pub(crate) fn itself(part: &Part<'_>) -> Value {
    part.value.clone()
}

/// Validates a DeviceClass.
pub(crate) fn validate_class(tree: &Value, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    validate_selectors(&spec.get("selectors"), out);
    validate_list(&spec.get("config"), MAX_ENTRIES, out, &mut validate_configuration);
    let resource = spec.get("extendedResourceName");
    if resource.is_set() && !formats::is_extended(resource.text()) {
        resource.invalid("must be a valid extended resource name", out);
    }
}

/// Validates a ResourceClaim, except for its status.
pub(crate) fn validate_claim(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    match live {
        Some(live) => spec.immutable(&live["spec"], out),
        None => validate_devices(&spec.get("devices"), out),
    }
}

/// Validates a ResourceClaimTemplate.
pub(crate) fn validate_template(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    spec.get("metadata").template_metadata(out);
    validate_devices(&spec.get("spec").get("devices"), out);
    if let Some(live) = live {
        spec.immutable(&live["spec"], out);
    }
}

/// Names of requests, with those of their subrequests.
pub(crate) struct RequestNames<'v>(BTreeMap<&'v str, BTreeSet<&'v str>>);

impl<'v> RequestNames<'v> {
    pub(crate) fn of(devices: &Part<'v>) -> Self {
        let name = |part: &Part<'v>| part.get("name").text();
        let requests = devices.get("requests");
        let requests = requests.items().map(|request| {
            let alternatives = request.get("firstAvailable");
            (name(&request), alternatives.items().map(|one| name(&one)).collect())
        });
        Self(requests.collect())
    }

    /// Validates a reference to a request or a subrequest.
    pub(crate) fn check(&self, part: &Part<'_>, out: &mut Vec<Cause>) {
        let segments: Vec<&str> = part.text().split('/').collect();
        if segments.len() > 2 {
            return part.invalid(WRONG_REQUEST, out);
        }

        for segment in &segments {
            if let Err(detail) = names::dns1123_label(segment) {
                part.invalid_as(&(*segment).into(), &detail, out);
            }
        }

        let exists = match part.text().split_once('/') {
            Some((request, subrequest)) => {
                self.0.get(request).is_some_and(|subrequests| subrequests.contains(&subrequest))
            }
            None => self.0.contains_key(part.text()),
        };
        if !exists {
            part.invalid(WRONG_REQUEST, out);
        }
    }

    /// Validates a list of request references.
    pub(crate) fn check_all(&self, part: &Part<'_>, out: &mut Vec<Cause>) {
        validate_set(part, MAX_ENTRIES, itself, out, &mut |name, out| self.check(name, out));
    }
}

fn validate_devices(devices: &Part<'_>, out: &mut Vec<Cause>) {
    let names = RequestNames::of(devices);
    validate_set(&devices.get("requests"), MAX_ENTRIES, name_of, out, &mut validate_request);

    validate_list(&devices.get("constraints"), MAX_ENTRIES, out, &mut |constraint, out| {
        names.check_all(&constraint.get("requests"), out);
        let [matching, distinct] =
            ["matchAttribute", "distinctAttribute"].map(|field| constraint.get(field));
        match (matching.is_set(), distinct.is_set()) {
            (true, _) => validate_full_name(&matching, out),
            (_, true) => validate_full_name(&distinct, out),
            _ => constraint.required(
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but \
                 multiple fields are set",
                out,
            ),
        }
    });

    validate_list(&devices.get("config"), MAX_ENTRIES, out, &mut |config, out| {
        names.check_all(&config.get("requests"), out);
        validate_configuration(config, out);
    });
}

fn validate_request(request: &Part<'_>, out: &mut Vec<Cause>) {
    request.get("name").validate_with(names::dns1123_label, out);

    let exactly = request.get("exactly");
    let alternatives = request.get("firstAvailable");
    let detail = "exactly one of `exactly` or `firstAvailable` is required";
    match (exactly.is_set(), !alternatives.is_empty()) {
        (false, false) => request.required(detail, out),
        (true, true) => {
            let detail = format!("{detail}, but multiple fields are set");
            request.invalid_as(&Value::Null, &detail, out);
        }
        (true, false) => validate_exact_request(&exactly, out),
        (false, true) => {
            validate_set(&alternatives, MAX_ALTERNATIVES, name_of, out, &mut |alternative, out| {
                alternative.get("name").validate_with(names::dns1123_label, out);
                validate_exact_request(alternative, out);
            })
        }
    }
}

fn validate_exact_request(request: &Part<'_>, out: &mut Vec<Cause>) {
    request.get("deviceClassName").require_valid(names::dns1123_subdomain, out);
    validate_selectors(&request.get("selectors"), out);

    let mode = request.get("allocationMode");
    let count = request.get("count");
    let number = count.int().unwrap_or_default();
    match mode.text() {
        "All" if number != 0 => {
            count.invalid("must not be specified when allocationMode is 'All'", out);
        }
        "ExactCount" if number <= 0 => {
            count.invalid_as(&number.into(), "must be greater than zero", out);
        }
        "All" | "ExactCount" => {}
        _ => mode.not_supported(&["All", "ExactCount"], out),
    }

    request.get("tolerations").items().for_each(|entry| validate_toleration(&entry, out));
}

fn validate_selectors(part: &Part<'_>, out: &mut Vec<Cause>) {
    validate_list(part, MAX_ENTRIES, out, &mut |selector, out| {
        let cel = selector.get("cel");
        if !cel.is_set() {
            return cel.required("", out);
        }

        let expression = cel.get("expression");
        if expression.text().len() > MAX_EXPRESSION {
            return expression.too_long(MAX_EXPRESSION, out);
        }

        match Selector::check(expression.text()) {
            Ok(()) => {}
            Err(CheckError::Invalid(detail)) => {
                let shown = expression.text().into();
                out.push(Cause::invalid(expression.path(), &shown, &detail));
            }
            Err(CheckError::TooComplex) => {
                expression.forbidden("too complex, exceeds cost limit", out);
            }
        }
    });
}

/// Validates opaque driver configuration.
pub(crate) fn validate_configuration(part: &Part<'_>, out: &mut Vec<Cause>) {
    let opaque = part.get("opaque");
    if !opaque.is_set() {
        return opaque.required("", out);
    }
    validate_driver_name(&opaque.get("driver"), out);
    let parameters = opaque.get("parameters");
    if !parameters.is_set() {
        parameters.required("", out);
    }
    validate_json_object(&parameters, out);
}

/// Validates an optional opaque JSON object.
pub(crate) fn validate_json_object(part: &Part<'_>, out: &mut Vec<Cause>) {
    match part.value {
        Value::Null => {}
        value if value.to_string().len() > MAX_PARAMETERS => part.too_long(MAX_PARAMETERS, out),
        Value::Object(_) => {}
        _ => part.invalid_as(&"<value omitted>".into(), "must be a valid JSON object", out),
    }
}

/// Validates a driver name; upper case is allowed.
pub(crate) fn validate_driver_name(part: &Part<'_>, out: &mut Vec<Cause>) {
    let name = part.text();
    if !part.require(out) {
        return;
    }
    if name.len() > MAX_DRIVER_NAME {
        part.too_long(MAX_DRIVER_NAME, out);
    }
    if let Err(why) = names::dns1123_subdomain(&name.to_ascii_lowercase()) {
        part.invalid_as(part.value, &why, out);
    }
}

/// Validates a pool name: DNS subdomains separated by slashes.
pub(crate) fn validate_pool_name(part: &Part<'_>, out: &mut Vec<Cause>) {
    if !part.require(out) {
        return;
    }
    if part.text().len() > MAX_POOL_NAME {
        part.too_long(MAX_POOL_NAME, out);
    }
    for segment in part.text().split('/') {
        if let Err(why) = names::dns1123_subdomain(segment) {
            part.invalid_as(&segment.into(), &why, out);
        }
    }
}

/// Validates the name of an attribute or a capacity: `DOMAIN/ID` or `ID`.
pub(crate) fn validate_qualified_name(part: &Part<'_>, name: &str, out: &mut Vec<Cause>) {
    match name.split('/').collect::<Vec<_>>()[..] {
        [id] => validate_identifier(part, id, out),
        [domain, id] => {
            match domain {
                "" => part.invalid_as(&"".into(), "the domain must not be empty", out),
                _ => validate_driver_name(&Part::root(&domain.into()).shown_at(part.path()), out),
            }
            match id {
                "" => part.invalid_as(&"".into(), "the name must not be empty", out),
                _ => validate_identifier(part, id, out),
            }
        }
        // Upstream accepts names with more slashes.
        _ => {}
    }
}

fn validate_full_name(part: &Part<'_>, out: &mut Vec<Cause>) {
    validate_qualified_name(part, part.text(), out);
    if !part.text().contains('/') {
        let why = "a fully qualified name must be a domain and a name separated by a slash";
        part.invalid(why, out);
    }
}

fn validate_identifier(at: &Part<'_>, id: &str, out: &mut Vec<Cause>) {
    if id.len() > MAX_ID {
        at.too_long(MAX_ID, out);
    }
    let fits = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if id.is_empty() || !id.chars().all(fits) || id.starts_with(|c: char| c.is_ascii_digit()) {
        at.invalid_as(&id.into(), C_IDENTIFIER, out);
    }
}

pub(crate) fn validate_taint(taint: &Part<'_>, out: &mut Vec<Cause>) {
    taint.get("key").validate_with(names::qualified_name, out);
    taint.get("value").validate_unless_empty(names::label_value, out);
    taint.get("effect").one_of(&TAINT_EFFECTS, out);
}

fn validate_toleration(toleration: &Part<'_>, out: &mut Vec<Cause>) {
    let [key, operator, value, effect] =
        ["key", "operator", "value", "effect"].map(|field| toleration.get(field));
    key.validate_unless_empty(names::qualified_name, out);

    match operator.text() {
        "Exists" if !value.is_empty() => {
            value.invalid("must be empty for operator `Exists`", out);
        }
        "Exists" => {}
        "Equal" => value.validate_with(names::label_value, out),
        _ => operator.one_of(&["Equal", "Exists"], out),
    }

    if !effect.is_empty() {
        effect.one_of(&TAINT_EFFECTS, out);
    }
}
