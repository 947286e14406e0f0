//! Converts between a KubeletConfiguration and the node's flags.
//!
//! A field without a flag is rejected, as upstream rejects unknown fields, so that no setting is
//! silently ignored.

use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::{Map, Value};

use crate::base::parse::duration_or_zero;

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
    Text,
    Switch,
    /// A list of strings.
    Texts,
    /// A map of strings; the flag joins each key and value with this separator.
    Pairs(char),
    /// A duration; 0 means unset.
    Duration,
    /// Like `Duration`, but the flag takes seconds.
    Seconds,
    /// A list of core/v1 Taints.
    Taints,
    /// Limits by NUMA node.
    ReservedMemory,
    /// Seconds by priority.
    GracePeriods,
}

const FIELDS: [(&str, &str, Form); 40] = [
    ("allowedUnsafeSysctls", "allowed-unsafe-sysctls", Form::Texts),
    ("clusterDNS", "cluster-dns", Form::Texts),
    ("clusterDomain", "cluster-domain", Form::Text),
    ("containerRuntimeEndpoint", "container-runtime-endpoint", Form::Text),
    ("containerLogMaxFiles", "container-log-max-files", Form::Number),
    ("containerLogMaxSize", "container-log-max-size", Form::Text),
    ("cpuManagerPolicy", "cpu-manager-policy", Form::Text),
    ("cpuManagerPolicyOptions", "cpu-manager-policy-options", Form::Pairs('=')),
    ("enforceNodeAllocatable", "enforce-node-allocatable", Form::Texts),
    ("evictionHard", "eviction-hard", Form::Pairs('<')),
    ("evictionMaxPodGracePeriod", "eviction-max-pod-grace-period", Form::Number),
    ("evictionMinimumReclaim", "eviction-minimum-reclaim", Form::Pairs('=')),
    ("evictionPressureTransitionPeriod", "eviction-pressure-transition-period", Form::Duration),
    ("evictionSoft", "eviction-soft", Form::Pairs('<')),
    ("evictionSoftGracePeriod", "eviction-soft-grace-period", Form::Pairs('=')),
    ("imageServiceEndpoint", "image-service-endpoint", Form::Text),
    ("imageGCHighThresholdPercent", "image-gc-high-threshold", Form::Number),
    ("imageGCLowThresholdPercent", "image-gc-low-threshold", Form::Number),
    ("imageMinimumGCAge", "minimum-image-ttl-seconds", Form::Seconds),
    ("kubeReservedCgroup", "kube-reserved-cgroup", Form::Text),
    ("kubeReserved", "kube-reserved", Form::Pairs('=')),
    ("maxParallelImagePulls", "max-parallel-image-pulls", Form::Number),
    ("maxPods", "max-pods", Form::Count),
    ("memoryManagerPolicy", "memory-manager-policy", Form::Text),
    ("podPidsLimit", "pod-max-pids", Form::Number),
    ("port", "kubelet-port", Form::Count),
    ("registerWithTaints", "register-with-taints", Form::Taints),
    ("reservedMemory", "reserved-memory", Form::ReservedMemory),
    ("reservedSystemCPUs", "reserved-cpus", Form::Text),
    ("resolvConf", "resolv-conf", Form::Text),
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
    ("topologyManagerPolicy", "topology-manager-policy", Form::Text),
    ("topologyManagerPolicyOptions", "topology-manager-policy-options", Form::Pairs('=')),
    ("topologyManagerScope", "topology-manager-scope", Form::Text),
];

/// Converts a KubeletConfiguration to flags, and returns any other file unchanged.
///
/// Fails if a field is unknown or has the wrong type.
pub(crate) fn flags(file: Map<String, Value>) -> Result<Map<String, Value>, String> {
    if file.get("kind").is_none_or(|kind| kind != "KubeletConfiguration") {
        return Ok(file);
    }
    if file.get("apiVersion").is_none_or(|version| version != VERSION) {
        return Err(format!("apiVersion: must be {VERSION}"));
    }
    let fields = file.into_iter().filter(|(name, _)| !["kind", "apiVersion"].contains(&&**name));
    let fields = fields.map(|(name, value)| {
        let row = FIELDS.iter().find(|row| row.0 == name);
        let Some((_, flag, form)) = row else {
            return Err(format!("{name}: unknown or unsupported field"));
        };
        let typed = typed(*form, &value).ok_or_else(|| format!("{name}: {value} is not valid"))?;
        Ok(((*flag).to_owned(), typed))
    });
    fields.collect()
}

/// Converts a field's value to flag syntax; null if the default applies.
fn typed(form: Form, value: &Value) -> Option<Value> {
    match form {
        Form::Number => value.is_i64().then(|| value.clone()),
        Form::Count if *value == 0 => Some(Value::Null),
        Form::Count => typed(Form::Number, value),
        Form::Text => value.is_string().then(|| value.clone()),
        Form::Switch => value.is_boolean().then(|| value.clone()),
        Form::Texts => value.as_array()?.iter().all(Value::is_string).then(|| value.clone()),
        Form::Duration | Form::Seconds => match (duration_or_zero(value.as_str()?).ok()?, form) {
            (Duration::ZERO, _) => Some(Value::Null),
            (duration, Form::Seconds) => Some(duration.as_secs().into()),
            _ => Some(value.clone()),
        },
        Form::Pairs(separator) => {
            let pair = |(name, value): (&String, &Value)| {
                let value = value.as_str().filter(|value| !value.contains(','))?;
                Some(format!("{name}{separator}{value}"))
            };
            let pairs = value.as_object()?.iter().map(pair);
            Some(pairs.collect::<Option<Vec<_>>>()?.join(",").into())
        }
        Form::ReservedMemory => {
            let node = |own: &Value| {
                let limits = typed(Form::Pairs('='), &own["limits"])?;
                Some(format!("{}:{}", own["numaNode"].as_u64()?, limits.as_str()?).into())
            };
            value.as_array()?.iter().map(node).collect::<Option<Vec<Value>>>().map(Value::from)
        }
        Form::GracePeriods => {
            let period = |own: &Value| {
                let [priority, seconds] = [PRIORITY, GRACE_SECONDS].map(|name| own[name].as_i64());
                Some(format!("{}={}", priority?, seconds?))
            };
            let periods = value.as_array()?.iter().map(period);
            Some(periods.collect::<Option<Vec<_>>>()?.join(",").into())
        }
        Form::Taints => {
            let taint = |taint: &Value| {
                let word = |key: &str| taint[key].as_str();
                let value = word("value").map_or(String::new(), |value| format!("={value}"));
                Some(format!("{}{value}:{}", word("key")?, word("effect")?).into())
            };
            value.as_array()?.iter().map(taint).collect::<Option<Vec<Value>>>().map(Value::from)
        }
    }
}

/// The effective node flags, including defaults, as a KubeletConfiguration for `/configz`.
#[derive(Clone, Debug, Default)]
pub(crate) struct KubeletConfiguration(pub(crate) Value);

impl Args for KubeletConfiguration {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for KubeletConfiguration {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let field = |(name, flag, form): &(&str, &str, Form)| {
            let values = matches.try_get_raw(&flag.replace('-', "_")).ok()??;
            let values = values.map(|value| value.to_string_lossy().into_owned());
            Some(((*name).to_owned(), untyped(*form, &values.collect::<Vec<_>>())?))
        };
        let mut fields: Map<String, Value> = FIELDS.iter().filter_map(field).collect();
        fields.insert("kind".into(), "KubeletConfiguration".into());
        fields.insert("apiVersion".into(), VERSION.into());
        Ok(Self(fields.into()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The inverse of [`typed`].
fn untyped(form: Form, values: &[String]) -> Option<Value> {
    let first = values.first()?;
    Some(match form {
        Form::Number | Form::Count => first.parse::<i64>().ok()?.into(),
        Form::Text | Form::Duration => first.as_str().into(),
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
        Form::ReservedMemory => {
            let node = |value: &String| {
                let (node, limits) = value.split_once(':')?;
                let limits = untyped(Form::Pairs('='), &[limits.to_owned()])?;
                Some(serde_json::json!({"numaNode": node.parse::<u64>().ok()?, "limits": limits}))
            };
            values.iter().filter_map(node).collect()
        }
        Form::GracePeriods => {
            let period = |pair: &str| {
                let (priority, seconds) = pair.split_once('=')?;
                let (priority, seconds) = (priority.parse::<i64>(), seconds.parse::<i64>());
                Some(serde_json::json!({PRIORITY: priority.ok()?, GRACE_SECONDS: seconds.ok()?}))
            };
            first.split(',').filter_map(period).collect()
        }
        Form::Taints => {
            let taint = |text: &String| {
                let (name, effect) = text.rsplit_once(':')?;
                let (key, value) = name.split_once('=').unwrap_or((name, ""));
                Some(serde_json::json!({"key": key, "value": value, "effect": effect}))
            };
            values.iter().filter_map(taint).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::{self, Cli};

    fn read(fields: &str) -> Result<Value, String> {
        let text = format!("apiVersion: {VERSION}\nkind: KubeletConfiguration\n{fields}");
        flags(knarr_yaml_core::Document::strict(text.as_bytes())?.decode()?).map(Value::from)
    }

    #[test]
    fn fields_are_typed_as_flags() {
        let own = "maxPods: 50\nport: 0\nimageMinimumGCAge: 3m0s\nclusterDNS: [10.0.0.10]\n\
            evictionHard: {memory.available: 200Mi, nodefs.available: 5%}\n\
            evictionPressureTransitionPeriod: 0s\nsystemReserved: {cpu: 500m}\n\
            seccompDefault: true\ntopologyManagerPolicyOptions: {max-allowable-numa-nodes: '9'}\n\
            reservedMemory: [{numaNode: 1, limits: {hugepages-2Mi: 2Mi, memory: 1Gi}}]\n\
            registerWithTaints: [{key: a, value: b, effect: NoSchedule}, \
            {key: c, effect: NoExecute}]";
        let expected = json!({"max-pods": 50, "kubelet-port": null,
            "minimum-image-ttl-seconds": 180, "cluster-dns": ["10.0.0.10"],
            "eviction-hard": "memory.available<200Mi,nodefs.available<5%",
            "eviction-pressure-transition-period": null, "system-reserved": "cpu=500m",
            "topology-manager-policy-options": "max-allowable-numa-nodes=9",
            "reserved-memory": ["1:hugepages-2Mi=2Mi,memory=1Gi"],
            "seccomp-default": true, "register-with-taints": ["a=b:NoSchedule", "c:NoExecute"]});
        assert_eq!(read(own), Ok(expected));
    }

    #[test]
    fn what_nothing_keeps_is_refused() {
        for wrong in ["maxpods: 5", "cpuCFSQuota: false", "maxPods: many", "port: '5'"] {
            let why = read(wrong).expect_err(wrong);
            assert!(wrong.starts_with(why.split(':').next().unwrap_or_default()), "{why}");
        }
        let other = json!({"kind": "KubeletConfiguration", "apiVersion": "v1"});
        assert!(flags(other.as_object().cloned().unwrap_or_default()).is_err());
        let own = json!({"secure-port": 7443});
        assert_eq!(flags(own.as_object().cloned().unwrap_or_default()).map(Value::from), Ok(own));
    }

    #[test]
    fn flags_are_told_as_fields() {
        use clap::Parser as _;
        let line = "knarr agent --server https://s --token t --max-pods 50 --seccomp-default \
                    --eviction-hard memory.available<200Mi,nodefs.available<5% \
                    --reserved-memory 1:hugepages-2Mi=2Mi,memory=1Gi \
                    --register-with-taints a=b:NoSchedule,c:NoExecute";
        let cli = Cli::try_parse_from(line.split_whitespace()).expect("it is right");
        let cli::Command::Agent(flags) = cli.command else { panic!("another command") };
        let own = flags.node.configuration.0;
        assert_eq!((&own["maxPods"], &own["port"]), (&json!(50), &json!(10250)));
        assert_eq!(
            (&own["seccompDefault"], &own["imageMinimumGCAge"]),
            (&json!(true), &json!("120s"))
        );
        let hard = json!({"memory.available": "200Mi", "nodefs.available": "5%"});
        assert_eq!(own["evictionHard"], hard);
        let limits = json!({"hugepages-2Mi": "2Mi", "memory": "1Gi"});
        assert_eq!(own["reservedMemory"], json!([{"numaNode": 1, "limits": limits}]));
        assert_eq!(
            own["registerWithTaints"][1],
            json!({"key": "c", "value": "", "effect": "NoExecute"})
        );
        // Whoever writes that to a file gets the same node.
        let file = own.as_object().cloned().expect("an object");
        assert_eq!(flags_of(file)["max-pods"], 50);
    }

    fn flags_of(file: Map<String, Value>) -> Map<String, Value> {
        flags(file).expect("it is a KubeletConfiguration")
    }

    /// A row that names a flag which is gone would be found by whoever has such a file.
    #[test]
    fn all_flags_are_there() {
        use clap::CommandFactory as _;
        let root = Cli::command();
        let agent = root.find_subcommand("agent").expect("a role");
        for (field, flag, _) in FIELDS {
            assert!(agent.get_arguments().any(|own| own.get_long() == Some(flag)), "{field}");
        }
    }
}
