//! Explains a denied request from its error message, and suggests the smallest fix.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_api_core::quantity::Quantity;
use knarr_json_core::Value;
use knarr_views_core::{ValidatingAdmissionPolicy, ValidatingWebhook, WebhookClientConfig};

use crate::admission::{self, DEFINITIONS, POLICIES, WEBHOOKS};
use crate::finding::quoted;
use crate::grants::Request;
use crate::{Code, Finding, Object, Snapshot, Target, disruption, owners};

/// Explains one kind of rejection, if the message is of that kind.
type Refusal = fn(&str, &Snapshot) -> Option<Finding>;

const FAILS_CLOSED: &str = "could not be called and fails closed";

const AUTHORIZATION: [Refusal; 3] = [escalation, namespace_restriction, authorization];
const ADMISSION: [Refusal; 7] =
    [conversion, quota, unspecified, pod_security, webhook, policy, limit_range];

/// Explains a denied request, given the message as kubectl printed it.
pub fn denied(message: &str, cluster: &Snapshot) -> Option<Finding> {
    let known =
        AUTHORIZATION.iter().chain(&ADMISSION).find_map(|refusal| refusal(message, cluster));
    known.or_else(|| disruption::refused_eviction(message, cluster))
}

/// Explains a rejection that an Event reports. Tenants can forge Events, so this never suggests
/// granting a permission.
pub(crate) fn by_admission(message: &str, cluster: &Snapshot) -> Option<Finding> {
    ADMISSION.iter().find_map(|refusal| refusal(message, cluster))
}

/// The text between two markers.
pub(crate) fn between<'a>(message: &'a str, before: &str, after: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(before)?;
    rest.split_once(after).map(|(found, _)| found)
}

fn authorization(message: &str, cluster: &Snapshot) -> Option<Finding> {
    Some(Request::read(message)?.explain(cluster))
}

fn escalation(message: &str, _: &Snapshot) -> Option<Finding> {
    let marker = "is attempting to grant RBAC permissions not currently held";
    let (_, missing) = message.split_once(marker)?;
    let missing = missing.trim_start_matches(':').trim().lines().map(Finding::detail);
    let finding = Finding::new(
        Code::PrivilegeEscalation,
        "RBAC escalation: users cannot grant permissions they lack",
    );
    Some(finding.because(missing).remedy(
        "ask a user who has these permissions, or get the verb `escalate` or `bind` on roles",
    ))
}

fn namespace_restriction(message: &str, _: &Snapshot) -> Option<Finding> {
    let detail = between(message, "violates NamespaceRestriction: ", ": this reaches beyond")?;
    let (_, remedy) = message.split_once("the same in kube-system; ")?;

    let summary = "the request reaches beyond its namespace, and its author may not do the same in \
                   kube-system";
    let finding = Finding::new(Code::NamespaceRestriction, summary);
    Some(finding.because([Finding::detail(detail)]).remedy(remedy.lines().next()?))
}

/// `a=1,b=2`.
fn amounts(text: &str) -> BTreeMap<&str, Quantity> {
    let pairs = text.split(',').filter_map(|pair| pair.trim().split_once('='));
    pairs.filter_map(|(name, amount)| Some((name, amount.parse().ok()?))).collect()
}

fn quota(message: &str, _: &Snapshot) -> Option<Finding> {
    let name = between(message, "exceeded quota: ", ",")?;
    let requested = amounts(between(message, "requested: ", ", used:")?);
    let used = amounts(between(message, "used: ", ", limited:")?);
    let (_, limited) = message.split_once("limited: ")?;
    let limited = amounts(limited.lines().next().unwrap_or_default());

    let exceeded = requested.iter().filter_map(|(resource, wanted)| {
        let total = wanted + used.get(resource)?;
        let excess = &total - limited.get(resource)?;
        (excess.signum() > 0).then(|| (resource, excess.to_string()))
    });
    let exceeded: Vec<_> = exceeded.collect();

    let causes = exceeded
        .iter()
        .map(|(resource, excess)| Finding::detail(format!("{resource}: exceeded by {excess}")));
    let remedy = exceeded.iter().map(|(resource, excess)| format!("{excess} of {resource}"));
    let remedy = remedy.collect::<Vec<_>>().join(" and ");

    let finding =
        Finding::new(Code::QuotaExceeded, format!("resourcequota/{name} would be exceeded"))
            .because(causes);
    Some(finding.remedy(format!("free {remedy} in the namespace, or raise the quota")))
}

/// Explains a quota's rejection of a Pod that sets no request or limit for a limited resource.
fn unspecified(message: &str, _: &Snapshot) -> Option<Finding> {
    let name = between(message, "failed quota: ", ":")?;
    let (_, fields) = message.split_once("must specify ")?;
    let fields = fields.lines().next().unwrap_or_default();
    let why = format!("resourcequota/{name} rejects the Pod: it must specify {fields}");
    Some(
        Finding::new(Code::QuotaNeedsResources, why)
            .remedy("set these resources, or add a LimitRange with defaults"),
    )
}

fn pod_security(message: &str, _: &Snapshot) -> Option<Finding> {
    let level = between(message, "violates PodSecurity \"", "\"")?;
    let (_, violations) = message.split_once(&format!("\"{level}\": "))?;

    // Split at the commas outside parentheses.
    let mut depth = 0;
    let parts = violations.split(|character| {
        depth += match character {
            '(' => 1,
            ')' => -1,
            _ => 0,
        };
        character == ',' && depth == 0
    });
    let causes = parts.map(|part| Finding::detail(part.trim()));

    let finding = Finding::new(
        Code::PodSecurityViolation,
        format!("the namespace enforces Pod Security level {level}"),
    );
    let remedy = "change the fields listed above, or the namespace's label \
                  pod-security.kubernetes.io/enforce";
    Some(finding.because(causes).remedy(remedy))
}

fn webhook(message: &str, cluster: &Snapshot) -> Option<Finding> {
    let name = between(message, "webhook \"", "\"")?;
    let has_failed = message.contains("failed calling webhook");
    let outcome = if has_failed { FAILS_CLOSED } else { "denied the request" };

    let reason = message.split_once(&format!("\"{name}\"")).map_or("", |(_, rest)| rest);
    let reason = reason.trim_start_matches(" denied the request").trim_start_matches(':').trim();
    let reason = (!reason.is_empty()).then(|| Finding::detail(reason));

    let configurations = WEBHOOKS.iter().flat_map(|(kind, resource)| {
        cluster.list(*resource, "").map(move |tree| Object::new(kind, tree))
    });
    let mut backends = Vec::new();
    for configuration in configurations {
        for hook in
            configuration.as_webhook_configuration().webhooks().filter(|hook| hook.name() == name)
        {
            let client = hook.client_config();
            let cause =
                has_failed.then(|| admission::failed_call(client, message, cluster)).flatten();
            backends.push(webhook_backend(&configuration, hook, has_failed && cause.is_none()));
            backends.extend(cause);
        }
    }

    // Released scripts expect this code for a failed call too.
    let finding = Finding::new(Code::WebhookDenied, format!("webhook {name} {outcome}"));
    Some(finding.because(reason).because(backends))
}

/// Whether a finding is about a webhook that gave no verdict.
pub(crate) fn is_failed_call(finding: &Finding) -> bool {
    finding.code == Code::WebhookCallFailed
        || (finding.code == Code::WebhookDenied && finding.text.ends_with(FAILS_CLOSED))
}

/// Follows `conversion webhook for GROUP/VERSION, Kind=KIND failed` to the kind's definition.
fn conversion(message: &str, cluster: &Snapshot) -> Option<Finding> {
    let group = between(message, "conversion webhook for ", "/")?;
    let kind = format!("{}.{group}", between(message, ", Kind=", " ")?);

    let target = Target::find(&kind, "", "", cluster);
    let definition = target.and_then(|it| cluster.find(DEFINITIONS, "", &it.resource));
    let cause = definition.and_then(|it| {
        let client = it.as_definition().spec().conversion().webhook().client_config();
        owners::problem(&DEFINITIONS.to_string(), &it, cluster).or_else(|| {
            admission::failed_call(WebhookClientConfig(client.json()), message, cluster)
        })
    });
    let summary = format!("the conversion webhook of {kind} has failed");
    Some(Finding::new(Code::WebhookCallFailed, summary).because(cause))
}

/// Names the URL or the Service that a webhook calls.
fn webhook_backend(
    configuration: &Object<'_>,
    hook: ValidatingWebhook<'_>,
    is_unexplained: bool,
) -> Finding {
    let namespace = hook.client_config().service().namespace();
    let service = hook.client_config().service().name();
    if service.is_empty() {
        let url = hook.client_config().url().unwrap_or_default();
        return configuration.detail(&format!("sends requests to {url}"));
    }

    let message = format!("sends requests to service/{service} in namespace {namespace}");
    let backend = configuration.detail(&message);
    if !is_unexplained {
        return backend;
    }
    backend.remedy(format!("knarr why service/{} -n {}", quoted(service), quoted(namespace)))
}

fn policy(message: &str, cluster: &Snapshot) -> Option<Finding> {
    let name = between(message, "ValidatingAdmissionPolicy '", "'")?;
    let binding = between(message, "with binding '", "'")?;
    let finding = Finding::new(
        Code::AdmissionPolicyDenied,
        format!(
            "validatingadmissionpolicy/{name} denied the request through the binding {binding}"
        ),
    );
    let policy = cluster.object(POLICIES, &ObjectKey::new("", name)).unwrap_or(&Value::Null);
    let rules =
        ValidatingAdmissionPolicy(policy).spec().validations().map(|rule| rule.expression());
    let rules = rules.map(|rule| Finding::detail(format!("wanted: {rule}")));

    let reason = message.split_once("denied request: ").and_then(|(_, it)| it.lines().next());
    let reason = reason.map(|it| Finding::detail(format!("its message: {it}")));
    let remedy = "change the object to meet the policy, or have it exempted in the binding";
    Some(finding.because(reason).because(rules).remedy(remedy))
}

fn limit_range(message: &str, _: &Snapshot) -> Option<Finding> {
    let (_, rest) = message.split_once(" usage per ")?;
    let kind = rest.split(' ').next().unwrap_or_default();
    let why = format!("a LimitRange in the namespace limits the resources of a {kind}");
    Some(
        Finding::new(Code::LimitRangeViolation, why)
            .remedy("stay within the limits that `kubectl describe limitranges` shows")
            .because([Finding::detail(message.lines().next().unwrap_or_default().to_string())]),
    )
}
