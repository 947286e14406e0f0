//! Chooses controllers by upstream's `--controllers`: `*`, `NAME` and `-NAME`.

use alloc::string::String;

/// The process that runs a controller in an upstream cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// kube-controller-manager.
    ControllerManager,
    /// kube-apiserver.
    ApiServer,
    /// An add-on, or none.
    AddOn,
}

const OF_API_SERVER: &str =
    "custom-resource-definition-controller event-ttl-controller service-ip-repair";
const ADD_ONS: &str = "cluster-network-policy-controller csi-attacher csi-capacity csi-modifier \
    csi-provisioner csi-resizer helm-controller ingress-annotations-controller \
    kubelet-serving-approver local-path-provisioner local-snapshot-controller \
    local-volume-transfer-controller network-policy-controller service-lb-controller";

/// Each line has a controller's name, followed by upstream's and its former names.
const ALIASES: &str = "\
bootstrap-signer-controller bootstrapsigner
certificate-cleaner-controller certificatesigningrequest-cleaner-controller csrcleaner
certificatesigningrequest-approving-controller csrapproving certificate-controller
certificatesigningrequest-signing-controller csrsigning certificate-controller
clusterrole-aggregation-controller clusterrole-aggregation
cronjob-controller cronjob
daemonset-controller daemonset
deployment-controller deployment
disruption-controller disruption
endpoints-controller endpoint
endpointslice-controller endpointslice
endpointslice-mirroring-controller endpointslicemirroring
ephemeral-volume-controller ephemeral-volume
garbage-collector-controller garbagecollector
horizontal-pod-autoscaler horizontal-pod-autoscaler-controller horizontalpodautoscaling
job-controller job
kubelet-serving-approver certificate-controller
legacy-serviceaccount-token-cleaner-controller legacy-service-account-token-cleaner
namespace-controller namespace
node-ipam-controller nodeipam
node-lifecycle-controller nodelifecycle
node-lifecycle-pods-controller node-lifecycle-controller nodelifecycle
persistentvolume-attach-detach-controller attachdetach
persistentvolume-binder-controller persistentvolume-binder
persistentvolume-expander-controller persistentvolume-expander
persistentvolume-protection-controller pv-protection
persistentvolumeclaim-protection-controller pvc-protection
pod-garbage-collector-controller podgc
replicaset-controller replicaset
replication-controller replicationcontroller-controller replicationcontroller
resourceclaim-controller resource-claim-controller
resourcequota-controller resourcequota
root-ca-certificate-publisher-controller root-ca-cert-publisher
service-lb-controller service
serviceaccount-controller serviceaccount
serviceaccount-token-controller serviceaccount-token
statefulset-controller statefulset
storage-version-migrator-controller svm
token-cleaner-controller tokencleaner
ttl-after-finished-controller ttl-after-finished
ttl-controller ttl";

/// Upstream's controllers that knarr does not have. They can only be disabled.
const ABSENT: &str = "cloud-node-lifecycle cloud-node-lifecycle-controller node-route-controller \
    podgroup-protection-controller resourcepoolstatusrequest-controller route \
    selinux-warning-controller storage-version-gc storageversion-garbage-collector-controller";

fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|entry| entry == word)
}

impl Origin {
    /// The origin of a controller.
    pub fn of(name: &str) -> Self {
        match (lists(OF_API_SERVER, name), lists(ADD_ONS, name)) {
            (true, _) => Self::ApiServer,
            (_, true) => Self::AddOn,
            _ => Self::ControllerManager,
        }
    }
}

/// Whether `word` names a controller.
pub fn is_name_of(word: &str, controller: &str) -> bool {
    let is_its = |line: &&str| line.split(' ').next() == Some(controller);
    word == controller || ALIASES.lines().find(is_its).is_some_and(|line| lists(line, word))
}

/// Whether only upstream has a controller of this name.
pub fn is_absent(word: &str) -> bool {
    lists(ABSENT, word)
}

/// An explicit name overrides `*`. An empty list enables all.
pub fn is_enabled(controller: &str, chosen: &[String]) -> bool {
    let is_off =
        |word: &String| word.strip_prefix('-').is_some_and(|name| is_name_of(name, controller));
    chosen.is_empty()
        || chosen.iter().any(|word| is_name_of(word, controller))
        || chosen.iter().any(|word| word == "*") && !chosen.iter().any(is_off)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_tables_name_existing_controllers() {
        let features = knarr_api_core::Features::ALL;
        let config = knarr_reconcile_core::Config { features, ..Default::default() };
        let controllers = crate::enabled_controllers(&config);
        let aliased = ALIASES.lines().filter_map(|line| line.split(' ').next());
        for name in aliased.chain(OF_API_SERVER.split(' ')).chain(ADD_ONS.split(' ')) {
            assert!(controllers.iter().any(|controller| controller.name == name), "{name}");
        }
    }

    #[test]
    fn controllers_are_enabled_by_name_or_alias() {
        let signer = "certificatesigningrequest-signing-controller";
        for (chosen, expected) in [
            ("*", true),
            ("*,-csrsigning", false),
            ("*,-csrapproving", true),
            ("*,-certificate-controller", false),
            ("csrsigning", true),
            ("tokencleaner", false),
        ] {
            let words: alloc::vec::Vec<_> = chosen.split(',').map(String::from).collect();
            assert_eq!(is_enabled(signer, &words), expected, "{chosen}");
        }
    }
}
