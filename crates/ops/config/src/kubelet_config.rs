//! Converts between a KubeletConfiguration and the node's flags.
//!
//! A field without a flag is rejected unless it has its default, so that no setting is silently
//! ignored.

mod fixed_fields;

use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use knarr_json_core::{Str, Value, json};
use knarr_process::parse::duration_or_zero;
use knarr_yaml_core::{Error, Node, Position};

use crate::feature_gates;

pub const KIND: &str = "KubeletConfiguration";
const MAX_ERRORS: usize = 100;
const VERSION: &str = "kubelet.config.k8s.io/v1beta1";
/// The fields of an entry of `shutdownGracePeriodByPodPriority`.
const PRIORITY: &str = "priority";
const GRACE_SECONDS: &str = "shutdownGracePeriodSeconds";

/// How a field's value maps to its flag's.
#[derive(Clone, Copy)]
enum Form {
    Number,
    /// A number; 0 means unset.
    Count,
    /// A string; empty means unset.
    Text,
    /// A string, and the flag's value for the empty one.
    TextOr(&'static str),
    Switch,
    /// A list of strings.
    Texts,
    /// A map of strings; the flag joins each key and value with this separator.
    Pairs(char),
    /// A map of booleans.
    Gates,
    /// A duration; 0 means unset.
    Duration,
    /// A duration; 0 is a value like any other.
    ExactDuration,
    /// Like `Duration`, but the flag takes seconds.
    Seconds,
    /// A list of core/v1 Taints.
    Taints,
    /// Limits by NUMA node.
    ReservedMemory,
    /// Seconds by priority.
    GracePeriods,
}

impl Form {
    fn expected(self) -> &'static str {
        match self {
            Self::Number | Self::Count => "an integer",
            Self::Text | Self::TextOr(_) => "a string; quote a number",
            Self::Switch => "true or false",
            Self::Texts => "a list of strings",
            Self::Pairs(_) => "a mapping to strings without commas; quote numbers",
            Self::Gates => "a mapping to true or false",
            Self::Duration | Self::ExactDuration | Self::Seconds => "a duration such as 1m30s",
            Self::Taints => "a list of taints with key and effect",
            Self::ReservedMemory => "a list with numaNode and limits",
            Self::GracePeriods => "a list with priority and shutdownGracePeriodSeconds",
        }
    }
}

const FIELDS: [(&str, &str, Form); 46] = [
    ("allowedUnsafeSysctls", "allowed-unsafe-sysctls", Form::Texts),
    ("clusterDNS", "cluster-dns", Form::Texts),
    ("clusterDomain", "cluster-domain", Form::TextOr("")),
    ("containerRuntimeEndpoint", "container-runtime-endpoint", Form::Text),
    ("containerLogMaxFiles", "container-log-max-files", Form::Number),
    ("containerLogMaxSize", "container-log-max-size", Form::Text),
    ("cpuManagerPolicy", "cpu-manager-policy", Form::Text),
    ("cpuManagerPolicyOptions", "cpu-manager-policy-options", Form::Pairs('=')),
    (
        "crashLoopBackOff.maxContainerRestartPeriod",
        "max-container-restart-period",
        Form::ExactDuration,
    ),
    ("enforceNodeAllocatable", "enforce-node-allocatable", Form::Texts),
    ("evictionHard", "eviction-hard", Form::Pairs('<')),
    ("evictionMaxPodGracePeriod", "eviction-max-pod-grace-period", Form::Number),
    ("evictionMinimumReclaim", "eviction-minimum-reclaim", Form::Pairs('=')),
    ("evictionPressureTransitionPeriod", "eviction-pressure-transition-period", Form::Duration),
    ("evictionSoft", "eviction-soft", Form::Pairs('<')),
    ("evictionSoftGracePeriod", "eviction-soft-grace-period", Form::Pairs('=')),
    ("featureGates", "feature-gates", Form::Gates),
    ("imageServiceEndpoint", "image-service-endpoint", Form::Text),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold", Form::Number),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold", Form::Number),
    ("imageMaximumGCAge", "image-maximum-gc-age", Form::Duration),
    ("imageMinimumGCAge", "minimum-image-ttl-seconds", Form::Seconds),
    ("kubeReservedCgroup", "kube-reserved-cgroup", Form::Text),
    ("kubeReserved", "kube-reserved", Form::Pairs('=')),
    ("maxParallelImagePulls", "max-parallel-image-pulls", Form::Number),
    ("maxPods", "max-pods", Form::Count),
    ("memoryManagerPolicy", "memory-manager-policy", Form::Text),
    ("memorySwap.swapBehavior", "swap-behavior", Form::Text),
    ("podPidsLimit", "pod-max-pids", Form::Number),
    ("port", "kubelet-port", Form::Count),
    ("providerID", "provider-id", Form::Text),
    ("registerWithTaints", "register-with-taints", Form::Taints),
    ("reservedMemory", "reserved-memory", Form::ReservedMemory),
    ("reservedSystemCPUs", "reserved-cpus", Form::Text),
    ("resolvConf", "resolv-conf", Form::TextOr("/dev/null")),
    ("seccompDefault", "seccomp-default", Form::Switch),
    (
        "shutdownGracePeriodByPodPriority",
        "shutdown-grace-period-by-pod-priority",
        Form::GracePeriods,
    ),
    ("shutdownGracePeriodCriticalPods", "shutdown-grace-period-critical-pods", Form::Duration),
    ("shutdownGracePeriod", "shutdown-grace-period", Form::Duration),
    ("staticPodPath", "pod-manifest-path", Form::Text),
    ("systemReservedCgroup", "system-reserved-cgroup", Form::Text),
    ("systemReserved", "system-reserved", Form::Pairs('=')),
    ("tlsMinVersion", "tls-min-version", Form::Text),
    ("topologyManagerPolicy", "topology-manager-policy", Form::Text),
    ("topologyManagerPolicyOptions", "topology-manager-policy-options", Form::Pairs('=')),
    ("topologyManagerScope", "topology-manager-scope", Form::Text),
];

/// A field's path, its flag, and their mapping.
type Field = (&'static str, &'static str, Form);

/// The fields that only `knarr kubelet` has flags for.
const KUBELET_FIELDS: [Field; 11] = [
    ("address", "address", Form::Text),
    ("authentication.x509.clientCAFile", "client-ca-file", Form::Text),
    ("cgroupDriver", "cgroup-driver", Form::Text),
    ("cgroupRoot", "cgroup-root", Form::Text),
    ("healthzBindAddress", "healthz-bind-address", Form::Text),
    ("healthzPort", "healthz-port", Form::Number),
    ("podLogsDir", "pod-logs-dir", Form::Text),
    ("rotateCertificates", "rotate-certificates", Form::Switch),
    ("serverTLSBootstrap", "rotate-server-certificates", Form::Switch),
    ("tlsCertFile", "tls-cert-file", Form::Text),
    ("tlsPrivateKeyFile", "tls-private-key-file", Form::Text),
];

/// A KubeletConfiguration as flags.
#[derive(Default)]
pub struct Converted {
    /// Each flag, the position of its field, and its values; none if the default applies.
    pub flags: Vec<(&'static str, Position, Vec<String>)>,
    /// The fields that are unknown or unsupported, or have the wrong type.
    pub errors: Vec<Error>,
    /// The fields that are accepted although knarr does not follow them.
    pub unused: Vec<String>,
    /// The fields that have a flag besides [`FIELDS`].
    more_fields: &'static [Field],
}

impl Converted {
    fn add(&mut self, &(name, flag, form): &Field, key: &Node, value: &Node) {
        match value.to_json().ok().and_then(|it| to_flag_value(form, &it)) {
            Some(typed) => self.flags.push((flag, key.position(), words(&typed))),
            None => self.refuse(|| {
                Error::new(value.position(), format!("{name}: expected {}", form.expected()))
            }),
        }
    }

    fn refuse(&mut self, error: impl FnOnce() -> Error) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(error());
        }
    }
}

/// Converts a mapping whose kind is [`KIND`].
pub fn convert(root: &Node) -> Converted {
    convert_with(root, &[])
}

/// The same for `knarr kubelet`.
pub(crate) fn convert_for_kubelet(root: &Node) -> Converted {
    convert_with(root, &KUBELET_FIELDS)
}

fn convert_with(root: &Node, more_fields: &'static [Field]) -> Converted {
    let mut out = Converted { more_fields, ..Converted::default() };
    let version = root.get("apiVersion");
    if version.and_then(Node::text) != Some(VERSION) {
        let position = version.unwrap_or(root).position();
        out.refuse(|| Error::new(position, format!("apiVersion: must be {VERSION}")));
    }

    for (key, value) in root.entries().into_iter().flatten() {
        let name = key.text().unwrap_or_default();
        match FIELDS.iter().find(|field| field.0 == name && !name.contains('.')) {
            None if ["kind", "apiVersion"].contains(&name) => {}
            None => fixed_fields::check("", key, value, &mut out),
            Some(field) => out.add(field, key, value),
        }
    }
    out
}

fn words(typed: &Value) -> Vec<String> {
    match typed {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text.to_string()],
        Value::Array(items) => items.iter().flat_map(words).collect(),
        other => vec![other.to_string()],
    }
}

/// Converts a field's value to flag syntax; null if the default applies.
fn to_flag_value(form: Form, value: &Value) -> Option<Value> {
    match form {
        _ if value.is_null() => Some(Value::Null),
        Form::Number => value.is_i64().then(|| value.clone()),
        Form::Count if *value == 0 => Some(Value::Null),
        Form::Count => to_flag_value(Form::Number, value),
        Form::Text if *value == "" => Some(Value::Null),
        Form::TextOr(empty) if *value == "" => Some(empty.into()),
        Form::Text | Form::TextOr(_) => value.is_string().then(|| value.clone()),
        Form::Switch => value.is_boolean().then(|| value.clone()),
        Form::Texts => value.as_array()?.iter().all(Value::is_string).then(|| value.clone()),
        Form::Duration | Form::Seconds => match (duration_or_zero(value.as_str()?).ok()?, form) {
            (Duration::ZERO, _) => Some(Value::Null),
            (duration, Form::Seconds) => Some(duration.as_secs().into()),
            _ => Some(value.clone()),
        },
        Form::ExactDuration => duration_or_zero(value.as_str()?).is_ok().then(|| value.clone()),
        Form::Pairs(separator) => {
            let mut pairs = Vec::new();
            for (name, value) in value.as_object()?.iter() {
                let value = value.as_str().filter(|value| !value.contains(','))?;
                pairs.push(format!("{name}{separator}{value}"));
            }
            Some(pairs.join(",").into())
        }
        Form::Gates => {
            let gate = |(name, on): (&Str, &Value)| Some(format!("{name}={}", on.as_bool()?));
            value.as_object()?.iter().map(gate).collect::<Option<Vec<_>>>().map(Value::from)
        }
        Form::ReservedMemory => format_items(value, format_reserved_memory).map(Value::from),
        Form::GracePeriods => Some(format_items(value, format_grace_period)?.join(",").into()),
        Form::Taints => format_items(value, format_taint).map(Value::from),
    }
}

/// `None` if the value is not a list, or an item is invalid.
fn format_items(list: &Value, format_item: fn(&Value) -> Option<String>) -> Option<Vec<String>> {
    list.as_array()?.iter().map(format_item).collect()
}

fn format_reserved_memory(reservation: &Value) -> Option<String> {
    let limits = to_flag_value(Form::Pairs('='), &reservation["limits"])?;
    Some(format!("{}:{}", reservation["numaNode"].as_u64()?, limits.as_str()?))
}

fn format_grace_period(period: &Value) -> Option<String> {
    let priority = period[PRIORITY].as_i64()?;
    let seconds = period[GRACE_SECONDS].as_i64()?;
    Some(format!("{priority}={seconds}"))
}

fn format_taint(taint: &Value) -> Option<String> {
    let key = taint["key"].as_str()?;
    let effect = taint["effect"].as_str()?;
    let value = taint["value"].as_str().map_or(String::new(), |value| format!("={value}"));
    Some(format!("{key}{value}:{effect}"))
}

/// The effective node flags, including defaults, as a KubeletConfiguration for `/configz`.
#[derive(Clone, Debug, Default)]
pub struct KubeletConfiguration(pub Value);

impl Args for KubeletConfiguration {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// The loopback health port, or 0 for none. A kubelet on another port than the default may share
/// its host with one that needs 10248.
pub fn healthz_port(kubelet_port: u16) -> u16 {
    if kubelet_port == 10250 { 10248 } else { 0 }
}

impl FromArgMatches for KubeletConfiguration {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut fields = fixed_fields::effective();
        for (path, flag, form) in FIELDS.iter() {
            let Ok(Some(values)) = matches.try_get_raw(&flag.replace('-', "_")) else { continue };
            let values: Vec<_> = values.map(|value| value.to_string_lossy().into_owned()).collect();
            if let Some(value) = to_field_value(*form, &values) {
                *path.split('.').fold(&mut fields, |parent, name| &mut parent[name]) = value;
            }
        }

        let port = fields["port"].as_u64().and_then(|port| port.try_into().ok());
        fields["healthzPort"] = healthz_port(port.unwrap_or_default()).into();
        fields["kind"] = KIND.into();
        fields["apiVersion"] = VERSION.into();
        Ok(Self(fields))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The inverse of [`to_flag_value`].
fn to_field_value(form: Form, values: &[String]) -> Option<Value> {
    let first = values.first()?;
    Some(match form {
        Form::Number | Form::Count => first.parse::<i64>().ok()?.into(),
        Form::Text | Form::TextOr(_) | Form::Duration | Form::ExactDuration => {
            first.as_str().into()
        }
        Form::Switch => (first == "true").into(),
        Form::Texts => values.into(),
        Form::Seconds => format!("{first}s").into(),
        Form::Pairs(separator) => {
            let pairs = values.iter().flat_map(|value| value.split(','));
            pairs
                .filter_map(|pair| pair.split_once(separator))
                .map(|(k, v)| (k, Value::from(v)))
                .collect()
        }
        Form::Gates => {
            let gates = values.iter().filter_map(|entry| feature_gates::split(entry).ok());
            gates.map(|(name, is_enabled)| (name, Value::from(is_enabled))).collect()
        }
        Form::ReservedMemory => values.iter().filter_map(|it| parse_reserved_memory(it)).collect(),
        Form::GracePeriods => first.split(',').filter_map(parse_grace_period).collect(),
        Form::Taints => values.iter().filter_map(|it| parse_taint(it)).collect(),
    })
}

fn parse_reserved_memory(text: &str) -> Option<Value> {
    let (node, limits) = text.split_once(':')?;
    let limits = to_field_value(Form::Pairs('='), &[limits.to_owned()])?;
    Some(json!({"numaNode": node.parse::<u64>().ok()?, "limits": limits}))
}

fn parse_grace_period(text: &str) -> Option<Value> {
    let (priority, seconds) = text.split_once('=')?;
    let priority: i64 = priority.parse().ok()?;
    let seconds: i64 = seconds.parse().ok()?;
    Some(json!({PRIORITY: priority, GRACE_SECONDS: seconds}))
}

fn parse_taint(text: &str) -> Option<Value> {
    let (name, effect) = text.rsplit_once(':')?;
    let (key, value) = name.split_once('=').unwrap_or((name, ""));
    Some(json!({"key": key, "value": value, "effect": effect}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(text: &str) -> Converted {
        convert(&knarr_yaml_core::Document::strict(text.as_bytes()).unwrap().root)
    }

    /// The flags, with a list's values joined by spaces, or the errors.
    fn read(fields: &str) -> Result<Value, Vec<String>> {
        let Converted { flags, mut errors, .. } =
            converted(&format!("apiVersion: {VERSION}\nkind: {KIND}\n{fields}"));
        errors.sort();
        let value = |values: Vec<String>| json!((!values.is_empty()).then(|| values.join(" ")));
        match errors.is_empty() {
            true => Ok(flags.into_iter().map(|(flag, _, values)| (flag, value(values))).collect()),
            false => Err(errors.into_iter().map(String::from).collect()),
        }
    }

    #[test]
    fn kubelet_configuration_fields_are_converted_to_flags() {
        let fields = "maxPods: 50\nport: 0\nimageMinimumGCAge: 3m0s\nclusterDNS: [10.0.0.10]\n\
            evictionHard: {memory.available: 200Mi, nodefs.available: 5%}\n\
            imageMaximumGCAge: 12h\nmemorySwap: {swapBehavior: LimitedSwap}\n\
            evictionPressureTransitionPeriod: 0s\nsystemReserved: {cpu: 500m}\n\
            featureGates: {ClusterTrustBundle: true, KMSv1: false}\n\
            seccompDefault: true\ntopologyManagerPolicyOptions: {max-allowable-numa-nodes: '9'}\n\
            reservedMemory: [{numaNode: 1, limits: {hugepages-2Mi: 2Mi, memory: 1Gi}}]\n\
            registerWithTaints: [{key: a, value: b, effect: NoSchedule}, \
            {key: c, effect: NoExecute}]";

        let expected = json!({"max-pods": "50", "kubelet-port": null,
            "image-maximum-gc-age": "12h", "swap-behavior": "LimitedSwap",
            "minimum-image-ttl-seconds": "180", "cluster-dns": "10.0.0.10",
            "eviction-hard": "memory.available<200Mi,nodefs.available<5%",
            "eviction-pressure-transition-period": null, "system-reserved": "cpu=500m",
            "topology-manager-policy-options": "max-allowable-numa-nodes=9",
            "feature-gates": "ClusterTrustBundle=true KMSv1=false",
            "reserved-memory": "1:hugepages-2Mi=2Mi,memory=1Gi",
            "seccomp-default": "true", "register-with-taints": "a=b:NoSchedule c:NoExecute"});
        assert_eq!(read(fields), Ok(expected));
    }

    #[test]
    fn empty_kubelet_configuration_values_match_upstream() {
        let fields = "evictionHard:\nresolvConf: ''\nstaticPodPath: ''\nimageMinimumGCAge: 1.5m\n\
            failSwapOn: false\nsyncFrequency: 1m0s\nfeatureGates: {}\nmemorySwap:";
        let expected = json!({"eviction-hard": null, "resolv-conf": "/dev/null",
            "pod-manifest-path": null, "minimum-image-ttl-seconds": "90", "feature-gates": null});
        assert_eq!(read(fields), Ok(expected));
    }

    #[test]
    fn max_container_restart_period_is_validated_and_shown_in_configz() {
        let fields = "crashLoopBackOff: {maxContainerRestartPeriod: 0s}";
        assert_eq!(read(fields), Ok(json!({"max-container-restart-period": "0s"})));

        let shown = |period: &str| {
            let line = format!("knarr up --max-container-restart-period={period}");
            let flags: crate::local::UpFlags = crate::test_support::parse(line.split(' ')).ok()?;
            Some(flags.node.configuration.0["crashLoopBackOff"].clone())
        };
        assert_eq!(shown("30s"), Some(json!({"maxContainerRestartPeriod": "30s"})));
        assert_eq!(["0s", "999ms", "301s"].map(shown), [None, None, None]);
    }

    #[test]
    fn only_a_limited_event_rate_is_reported_as_unused() {
        let unused =
            |qps: u32| converted(&format!("apiVersion: {VERSION}\neventRecordQPS: {qps}")).unused;
        assert_eq!(unused(50), ["eventRecordQPS"]);
        assert!(unused(0).is_empty());
    }

    #[test]
    fn all_rejected_kubelet_configuration_fields_are_listed() {
        let fields = "maxpods: 5\ncpuCFSQuota: false\nport: '5'\nauthentication:\n  \
            anonymous: {enabled: true}\n  webhok: {}\nlogging: 1\nfeatureGates: {A: 1234}\n\
            syncFrequency: 0\nlogging.verbosity: 0";

        let refused = "knarr does not support this value; remove the field";
        let expected = [
            "line 3, column 1: unknown field `maxpods`; did you mean `maxPods`?".to_owned(),
            format!("line 4, column 1: cpuCFSQuota: {refused}"),
            "line 5, column 7: port: expected an integer".to_owned(),
            format!("line 7, column 15: authentication.anonymous.enabled: {refused}"),
            "line 8, column 3: unknown field `webhok`; did you mean `webhook`?".to_owned(),
            "line 9, column 1: logging: expected a mapping".to_owned(),
            "line 10, column 15: featureGates: expected a mapping to true or false".to_owned(),
            format!("line 11, column 1: syncFrequency: {refused}"),
            "line 12, column 1: unknown field `logging.verbosity`; remove it".to_owned(),
        ];

        assert_eq!(read(fields).unwrap_err(), expected);
        assert_eq!(converted("apiVersion: v1").errors.len(), 1);
    }

    #[test]
    fn flags_are_converted_to_kubelet_configuration_fields() {
        let line = "knarr up --max-pods 50 --seccomp-default \
                    --eviction-hard memory.available<200Mi,nodefs.available<5% \
                    --reserved-memory 1:hugepages-2Mi=2Mi,memory=1Gi \
                    --register-with-taints a=b:NoSchedule,c:NoExecute";
        let flags: crate::local::UpFlags =
            crate::test_support::parse(line.split_whitespace()).expect("it is right");

        let fields = flags.node.configuration.0;
        assert_eq!((&fields["maxPods"], &fields["port"]), (&json!(50), &json!(10250)));
        assert_eq!(
            (&fields["seccompDefault"], &fields["imageMinimumGCAge"]),
            (&json!(true), &json!("120s"))
        );

        let hard = json!({"memory.available": "200Mi", "nodefs.available": "5%"});
        assert_eq!(fields["evictionHard"], hard);
        let limits = json!({"hugepages-2Mi": "2Mi", "memory": "1Gi"});
        assert_eq!(fields["reservedMemory"], json!([{"numaNode": 1, "limits": limits}]));
        assert_eq!(
            fields["registerWithTaints"][1],
            json!({"key": "c", "value": "", "effect": "NoExecute"})
        );

        let authentication = json!({"anonymous": {"enabled": false}, "webhook": {"enabled": true}});
        assert_eq!(fields["authentication"], authentication);
        assert_eq!(fields["memorySwap"], json!({"swapBehavior": "NoSwap"}));
        assert_eq!(fields["authorization"], json!({"mode": "Webhook"}));

        // Read back as a file, the output configures the same node.
        let Converted { flags, errors, .. } = converted(&fields.to_string());
        assert_eq!(errors, []);
        assert!(flags.iter().any(|(flag, _, values)| *flag == "max-pods" && *values == ["50"]));
    }

    /// Otherwise only a user with such a file would notice a row for a removed flag.
    #[test]
    fn every_kubelet_configuration_field_maps_to_an_existing_flag() {
        let root = knarr::command();
        let agent = root.find_subcommand("agent").expect("a role");
        for (field, flag, _) in FIELDS {
            assert!(agent.get_arguments().any(|arg| arg.get_long() == Some(flag)), "{field}");
        }
    }
}
