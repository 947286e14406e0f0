//! The checks of Pod Security, network policies and Pods.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_apiserver_core::{Level, LevelVersion, Policy, namespace_restriction};
use knarr_views_core::Namespace;

use crate::Status::{Fail, Manual, Pass};
use crate::cluster::{Cluster, name, namespace};
use crate::facts::{Readable, Server};
use crate::{Check, Outcome, Test};

/// The namespace of privileged add-ons, such as CSI drivers.
const SYSTEM: &str = "kube-system";
/// The first minor version in which Pod Security admission was stable. Earlier levels are weaker.
const STABLE_POD_SECURITY: u32 = 25;
const PLUGIN_OFF: &str = "The admission plugin PodSecurity is disabled.";
const RAISE: &str = "Set `defaults.enforce` in the file of --admission-control-config-file, or the \
                     label pod-security.kubernetes.io/enforce on each namespace.";

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "namespace-restriction",
        controls: "",
        title: "The users of a namespace cannot reach beyond it",
        remedy: "Remove each label and annotation that the namespace's users do not need, and keep \
                 the admission plugin NamespaceRestriction enabled.",
        test: Test::Cluster(restriction),
    },
    Check {
        id: "pod-security-default",
        controls: "5.2.1",
        title: "Pod Security admission restricts new namespaces",
        remedy: "Set `defaults.enforce` to baseline or restricted in the file of \
                 --admission-control-config-file.",
        test: Test::Server(pod_security_default),
    },
    Check {
        id: "pod-security-baseline",
        controls: "5.2.2 5.2.3 5.2.4 5.2.5 5.2.10 5.2.11 5.2.12",
        title: "Namespaces refuse privileged Pods and the host's namespaces, paths and ports",
        remedy: RAISE,
        test: Test::Cluster(|cluster, server| pod_security(cluster, server, Level::Baseline)),
    },
    Check {
        id: "pod-security-restricted",
        controls: "5.2.6 5.2.7 5.2.8 5.2.9 5.6.2 5.6.3",
        title: "Namespaces refuse Pods that run as root, keep capabilities or lack seccomp",
        remedy: RAISE,
        test: Test::Cluster(|cluster, server| pod_security(cluster, server, Level::Restricted)),
    },
    Check {
        id: "network-policy-enforcement",
        controls: "5.3.1",
        title: "The built-in enforcement of network policies is on",
        remedy: "Remove network-policy from `disable`, and keep its controllers in `controllers`, \
                 unless a CNI provider enforces them.",
        test: Test::Server(|server| {
            let met = "The add-on and its controllers are enabled.";
            let unmet = "The add-on or a controller is disabled.";
            Ok(Manual.unless(server.enforces_network_policies, met, unmet))
        }),
    },
    Check {
        id: "network-policy-coverage",
        controls: "5.3.2",
        title: "Each namespace with Pods has a NetworkPolicy",
        remedy: "Add a NetworkPolicy to each, unless a ClusterNetworkPolicy covers it.",
        test: Test::Cluster(|cluster, _| {
            let namespaces = |plural| -> Readable<BTreeSet<&str>> {
                Ok(cluster.objects(plural)?.iter().map(namespace).collect())
            };
            let used = namespaces("pods")?;
            let covered = namespaces("networkpolicies")?;
            let open = used.difference(&covered).map(|name| (*name).into()).collect();
            Ok(review(open, "These namespaces have none:", "No such namespace lacks one."))
        }),
    },
    Check {
        id: "pod-tokens",
        controls: "5.1.6",
        title: "Only Pods that use the API have a token",
        remedy: "Set `automountServiceAccountToken: false` in the others.",
        test: Test::Cluster(|cluster, _| {
            let found = cluster.names("pods", &|pod| pod["hasToken"] == true)?;
            Ok(review(found, "These Pods have a token:", "No Pod has a token volume."))
        }),
    },
    Check {
        id: "pod-secret-variables",
        controls: "5.4.1",
        title: "Pods read Secrets from files, which do not leak into logs as variables do",
        remedy: "Mount the Secrets as volumes where the programs allow it.",
        test: Test::Cluster(|cluster, _| {
            let found = cluster.names("pods", &|pod| pod["hasSecretVariable"] == true)?;
            Ok(review(
                found,
                "These Pods have variables from Secrets:",
                "No Pod has such variables.",
            ))
        }),
    },
    Check {
        id: "namespaces",
        controls: "5.6.1 5.6.4",
        title: "Workloads have namespaces of their own",
        remedy: "Give each team or application a namespace.",
        test: Test::Cluster(|cluster, _| {
            let found = cluster.names("pods", &|pod| namespace(pod) == "default")?;
            Ok(review(found, "These Pods are in default:", "The namespace default has no Pods."))
        }),
    },
    Check {
        id: "secret-store",
        controls: "5.4.2",
        title: "Valuable secrets are kept in a dedicated store",
        remedy: "Use a KMS provider, or a CSI driver for a secret store.",
        test: Test::Review("The need depends on the secrets."),
    },
    Check {
        id: "image-provenance",
        controls: "5.5.1",
        title: "Only approved images run",
        remedy: "Restrict images with a ValidatingAdmissionPolicy or a validating webhook.",
        test: Test::Review("knarr lacks ImagePolicyWebhook, and other policies were not examined."),
    },
];

/// Lists objects for review, or passes if there are none.
pub(crate) fn review(found: Vec<String>, some: &str, none: &str) -> Outcome {
    Manual.for_any(some, found).unwrap_or_else(|| Pass.because(none))
}

fn meets(enforced: LevelVersion, level: Level) -> bool {
    enforced.level >= level && enforced.version.0.is_none_or(|minor| minor >= STABLE_POD_SECURITY)
}

/// Lists the settings that open a namespace, among them those that an upgrade has recorded.
fn restriction(cluster: &Cluster, server: &Server) -> Readable<Outcome> {
    if !server.has_plugin(namespace_restriction::NAME)? {
        return Ok(Fail.because("The admission plugin NamespaceRestriction is disabled."));
    }
    let (system, others): (Vec<_>, Vec<_>) =
        cluster.objects("namespaces")?.iter().partition(|it| name(it) == SYSTEM);
    if !system.into_iter().any(namespace_restriction::is_migrated) {
        return Ok(Fail.because("The restriction starts once all servers are upgraded."));
    }

    let config = server.pod_security.as_ref()?;
    let mut found = Vec::new();
    if config.has_default_level && config.defaults.enforce.level == Level::Privileged {
        found.push("namespaces without a label: defaults.enforce is privileged".into());
    }
    for object in others {
        let settings = namespace_restriction::settings(object).into_iter();
        found.extend(settings.map(|setting| format!("{}: {setting}", name(object))));
    }
    Ok(review(found, "These settings allow it:", "No namespace has a setting that allows it."))
}

fn pod_security_default(server: &Server) -> Readable<Outcome> {
    if !server.has_plugin("PodSecurity")? {
        return Ok(Fail.because(PLUGIN_OFF));
    }
    let config = server.pod_security.as_ref()?;
    let reason = format!("Namespaces without a label enforce {}.", config.defaults.enforce);
    if !meets(config.defaults.enforce, Level::Baseline) {
        return Ok(Fail.because(&reason));
    }
    let users = config.exempt_usernames.iter().map(|name| format!("User {name}"));
    let classes = config.exempt_runtime_classes.iter().map(|name| format!("RuntimeClass {name}"));
    Ok(review(users.chain(classes).collect(), "These are exempt in every namespace:", &reason))
}

/// Fails for a namespace that is weak by default. A label or an exemption counts as deliberate.
fn pod_security(cluster: &Cluster, server: &Server, level: Level) -> Readable<Outcome> {
    if !server.has_plugin("PodSecurity")? {
        return Ok(Fail.because(PLUGIN_OFF));
    }

    let config = server.pod_security.as_ref()?;
    let mut by_default = Vec::new();
    let mut by_choice = Vec::new();
    for object in cluster.objects("namespaces")?.iter().filter(|it| name(it) != SYSTEM) {
        let name = name(object);
        let labels = Namespace(object).metadata().labels();
        let enforced = Policy::of(labels, config.defaults).0.enforce;
        let is_labeled = enforced != config.defaults.enforce
            || labels.get("pod-security.kubernetes.io/enforce").is_some();

        if config.exempt_namespaces.iter().any(|exempt| exempt == name) {
            by_choice.push(format!("{name}: exempt"));
        } else if !meets(enforced, level) {
            let list = if is_labeled { &mut by_choice } else { &mut by_default };
            list.push(format!("{name}: {enforced}"));
        }
    }

    let review_reason = "These have a weaker label or are exempt:";
    let pass_reason = "The level is enforced everywhere outside kube-system.";
    let weak = Fail.for_any("These have a weaker default:", by_default);
    Ok(weak.unwrap_or_else(|| review(by_choice, review_reason, pass_reason)))
}
