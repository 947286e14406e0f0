//! Decides whether an edit touches what a finding rests on. Being the last edit before a problem
//! is no evidence by itself.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::object::metadata;
use crate::{Code, Edit, Finding, Role, configuration, text};

/// The fields that matter only to the causes whose [`basis`] names them.
const SPECIFIC: [&str; 14] = [
    "affinity",
    "labels",
    "minReadySeconds",
    "nodeName",
    "nodeSelector",
    "progressDeadlineSeconds",
    "replicas",
    "requests",
    "revisionHistoryLimit",
    "strategy",
    "terminationGracePeriodSeconds",
    "tolerations",
    "topologySpreadConstraints",
    "updateStrategy",
];

/// A shorter value, such as `1` or `true`, occurs in messages by chance.
const MIN_VALUE_LENGTH: usize = 6;

/// Parts of the names of variables that hold credentials, or select the server that checks them.
const LOGIN_WORDS: [&str; 14] = [
    "addr", "auth", "conn", "cred", "dsn", "host", "key", "pass", "pwd", "secret", "token", "uri",
    "url", "user",
];

/// The fields from which a cause follows; `None` if most settings could lead to it, as to a crash.
fn basis(code: Code) -> Option<&'static [&'static str]> {
    use Code::*;
    let fields: &[&str] = match code {
        NodeUnreachable | NodeNotReady | NodePressure | NoRoute | NoNodes | LeaseNotRenewed
        | GatewayUnavailable | GatewayOverloaded | DriverMissing | PodTerminated | Terminating
        | FinalizerPending | ContainerNotStopped | ContainersNotStarted => &[],
        BgpSessionDown | OutsidePodCidr => &[],
        // Its Event dates a client's request, not the start of the problem.
        RedirectLoop => &[],
        // No edit of the template replaces the Pod.
        UpdateHeld => &["updateStrategy"],
        ImageNotFound
        | ImageUnavailable
        | ImagePulling
        | ImagePullPolicyAlways
        | RegistryDenied
        | RegistryUnreachable => &["image", "imagePullPolicy", "imagePullSecrets"],
        InsufficientResources
        | QuotaExceeded
        | QuotaNeedsResources
        | LimitRangeViolation
        | MissingResourceRequest
        | WrongUnit => &["resources", "replicas", "hard", "limits"],
        NodeCordoned => &["unschedulable"],
        UntoleratedTaint => &["taints", "tolerations"],
        NodeLabelsMismatch => &["labels", "nodeSelector", "affinity"],
        PlacementRule => &["labels", "affinity", "topologySpreadConstraints", "replicas"],
        HostPortInUse => &["ports", "hostNetwork", "replicas"],
        SelectorMatchesNothing | SelectorTooBroad => {
            &["labels", "selector", "podSelector", "namespaceSelector"]
        }
        PolicyDenies | DnsBlocked => {
            &["labels", "podSelector", "policyTypes", "ingress", "egress", "ports", "subject"]
        }
        BudgetExhausted => &["minAvailable", "maxUnavailable", "replicas", "unschedulable"],
        ScaledToZero => &["replicas"],
        WakeBypassed => &["minReplicas"],
        AtMaxReplicas => &["maxReplicas", "metrics"],
        Suspended => &["suspend", "parallelism"],
        // Any edit would have started the rollout.
        RolloutBlockedByOldPods => &["strategy", "resources", "ports", "affinity", "volumes"],
        RolloutPaused => &["paused"],
        ConfigurationChanged => &["data"],
        _ => return None,
    };
    Some(fields)
}

/// A value that an edit has set or removed.
struct ChangedField<'a> {
    /// The keys that lead to it, without list indexes. The key of a variable is its name.
    path: Vec<&'a str>,
    new: &'a Value,
}

fn changed_fields<'a>(old: &'a Value, new: &'a Value, path: &[&'a str]) -> Vec<ChangedField<'a>> {
    if old == new {
        return Vec::new();
    }

    if path.last() == Some(&"env") && (old.is_array() || new.is_array()) {
        return changed_variables(old, new, path);
    }

    let maps = [old, new].into_iter().filter_map(Value::as_object);
    let keys: BTreeSet<&str> = maps.flatten().map(|(key, _)| key.as_str()).collect();
    let length = [old, new].into_iter().filter_map(Value::as_array).map(|it| it.len()).max();

    let mut fields = Vec::new();
    for key in keys {
        let mut inner = path.to_vec();
        inner.push(key);
        fields.extend(changed_fields(&old[key], &new[key], &inner));
    }
    for index in 0..length.unwrap_or(0) {
        fields.extend(changed_fields(&old[index], &new[index], path));
    }

    if fields.is_empty() {
        fields.push(ChangedField { path: path.to_vec(), new });
    }
    fields
}

/// Compares two `env` lists by name, so that an insertion does not change the items after it.
fn changed_variables<'a>(
    old: &'a Value,
    new: &'a Value,
    path: &[&'a str],
) -> Vec<ChangedField<'a>> {
    let by_name = |list: &'a Value| -> BTreeMap<&'a str, &'a Value> {
        list.as_array().into_iter().flatten().map(|it| (text(it, "/name"), it)).collect()
    };
    let versions = [old, new].map(by_name);
    let names: BTreeSet<&str> = versions.iter().flat_map(BTreeMap::keys).copied().collect();

    let mut fields = Vec::new();
    for name in names {
        let [old, new] =
            versions.each_ref().map(|it| it.get(name).copied().unwrap_or(&Value::Null));
        let mut inner = path.to_vec();
        inner.push(name);
        fields.extend(changed_fields(old, new, &inner));
    }

    // The order decides which `$(NAME)` references expand, and which duplicate wins.
    if fields.is_empty() {
        fields.push(ChangedField { path: path.to_vec(), new });
    }
    fields
}

/// Whether a field sets a variable that has nothing to do with a cause which names its subject.
/// Such an edit only restarted the Pods.
fn is_unrelated_variable(cause: &Finding, field: &ChangedField<'_>) -> bool {
    use Code::*;
    let mut keys = field.path.iter().skip_while(|key| **key != "env");
    // The effect of a removed variable, a default, bears no trace of it.
    let Some(name) = keys.nth(1).filter(|_| !field.new.is_null()) else { return false };

    let value = field.new.as_str().filter(|it| !it.is_empty()).unwrap_or(name);
    if cause.flattened().iter().any(|it| it.text.contains(name) || quotes_value(&it.text, value)) {
        return false;
    }

    match cause.code {
        AuthenticationFailed => !LOGIN_WORDS.iter().any(|it| name.to_lowercase().contains(it)),
        CarriageReturn | HostNotFound | KeyNotFound | MountHidesFile | MountIsDirectory
        | NoSpaceLeft | NotExecutable | ServiceLinkCollision | VolumeLocked
        | WebhookBlocksItself | WrongArchitecture => true,
        _ => false,
    }
}

/// Whether a message contains a value. A short one must be a whole word, and not a number.
fn quotes_value(message: &str, value: &str) -> bool {
    if value.len() >= MIN_VALUE_LENGTH {
        return message.contains(value);
    }

    let mut words = message.split(|c: char| !c.is_alphanumeric() && !"-_/".contains(c));
    value.contains(char::is_alphabetic) && words.any(|word| word == value)
}

/// The deepest established finding of each branch.
fn root_causes(finding: &Finding) -> Vec<&Finding> {
    let causes = finding.causes.iter().filter(|it| it.code.role() != Role::Detail);
    let roots: Vec<&Finding> = causes.filter(|it| !it.is_suspicion).flat_map(root_causes).collect();
    if roots.is_empty() { [finding].into() } else { roots }
}

fn rests_on(cause: &Finding, kind: &str, field: &ChangedField<'_>) -> bool {
    let mentions = |word: &str| cause.flattened().iter().any(|it| it.text.contains(word));
    let is_among = |names: &[&str]| field.path.iter().any(|key| names.contains(key));

    if cause.text.starts_with("init container ") && is_among(&["containers"]) {
        return false;
    }
    if cause.code == Code::ObjectNotFound {
        return cause.objects.iter().any(|missing| *field.new == missing.name.as_str());
    }
    match (field.path.as_slice(), basis(cause.code)) {
        // The keys of a ConfigMap or Secret are not field names.
        (["data" | "binaryData", key], Some(names)) => {
            names.contains(&"data")
                || (cause.code == Code::RegistryDenied && *key == ".dockerconfigjson")
        }
        (["data" | "binaryData", _], None) => true,
        // Only a qualified key is distinct enough to be recognized in a message.
        ([.., "annotations", key], _) => key.split_once('/').is_some_and(|(_, name)| {
            mentions(key) || (cause.code == Code::InvalidAnnotation && mentions(name))
        }),
        (["metadata", "labels", _], _) if !matches!(kind, "Pod" | "Node" | "Namespace") => false,
        ([.., "labels", key], Some(names)) => is_among(names) && mentions(&(key.to_string() + "=")),
        (_, Some(names)) => is_among(names),
        (_, None) => kind != "Node" && !is_among(&SPECIFIC) && !is_unrelated_variable(cause, field),
    }
}

impl Edit {
    /// Whether it changed a field or an object from which one of a finding's causes follows.
    pub fn touches(&self, finding: &Finding) -> bool {
        let causes = root_causes(finding);
        let object = if self.new.is_null() { &self.old } else { &self.new };
        let kind = text(object, "/kind");

        if self.old.is_null() || self.new.is_null() {
            let name = metadata(object).name();
            let evidence = causes.iter().flat_map(|it| it.flattened());
            let mut named = evidence.filter(|it| it.code != Code::Hint).flat_map(|it| &it.objects);
            return named.any(|it| it.name == name && it.kind.eq_ignore_ascii_case(kind));
        }

        let old = configuration(&self.old);
        let new = configuration(&self.new);
        let fields = changed_fields(&old, &new, &[]);
        fields.iter().any(|field| causes.iter().any(|cause| rests_on(cause, kind, field)))
    }
}
