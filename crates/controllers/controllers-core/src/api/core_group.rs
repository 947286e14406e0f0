//! Views of the core API group, and of metadata. `Object` has the fields of all kinds.

use super::*;

views! {
    Affinity in "core.v1" {
        node_affinity "nodeAffinity": NodeAffinity<'a>,
    }

    CSIPersistentVolumeSource in "core.v1" {
        volume_handle "volumeHandle": &'a str,
    }

    ConfigMap in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        data "data": &'a Value,
    }

    Container in "core.v1" {
        name "name": &'a str,
        env "env": List<'a, EnvVar<'a>>,
        resources "resources": ResourceRequirements<'a>,
        restart_policy "restartPolicy": &'a str,
    }

    ContainerState in "core.v1" {
        terminated "terminated": ContainerStateTerminated<'a>,
    }

    ContainerStateTerminated in "core.v1" {
        exit_code "exitCode": Option<i64>,
        finished_at "finishedAt": Option<Timestamp>,
    }

    ContainerStatus in "core.v1" {
        name "name": &'a str,
        state "state": ContainerState<'a>,
        container_id "containerID": &'a str,
    }

    EndpointAddress in "core.v1" {
        ip "ip": &'a str,
        target_ref "targetRef": ObjectReference<'a>,
    }

    EndpointPort in "core.v1" {
        port "port": Option<i64>,
    }

    EndpointSubset in "core.v1" {
        addresses "addresses": List<'a, EndpointAddress<'a>>,
        not_ready_addresses "notReadyAddresses": List<'a, EndpointAddress<'a>>,
        ports "ports": List<'a, EndpointPort<'a>>,
    }

    Endpoints in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        subsets "subsets": List<'a, EndpointSubset<'a>>,
    }

    EnvVar in "core.v1" {
        name "name": &'a str,
    }

    EphemeralVolumeSource in "core.v1" {
        volume_claim_template "volumeClaimTemplate": PersistentVolumeClaimTemplate<'a>,
    }

    LoadBalancerIngress in "core.v1" {
        ip "ip": &'a str,
    }

    LoadBalancerStatus in "core.v1" {
        ingress "ingress": List<'a, LoadBalancerIngress<'a>>,
    }

    ModifyVolumeStatus in "core.v1" {
        target_volume_attributes_class_name "targetVolumeAttributesClassName": &'a str,
    }

    Namespace in "core.v1" {
        spec "spec": NamespaceSpec<'a>,
        status "status": NamespaceStatus<'a>,
    }

    NamespaceCondition in "core.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
    }

    NamespaceSpec in "core.v1" {
        finalizers "finalizers": List<'a, &'a str>,
    }

    NamespaceStatus in "core.v1" {
        phase "phase": &'a str,
        conditions "conditions": List<'a, NamespaceCondition<'a>>,
    }

    Node in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": NodeSpec<'a>,
        status "status": NodeStatus<'a>,
    }

    NodeAffinity in "core.v1" {
        required_during_scheduling_ignored_during_execution
            "requiredDuringSchedulingIgnoredDuringExecution": NodeSelector<'a>,
    }

    NodeCondition in "core.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
        last_heartbeat_time "lastHeartbeatTime": Option<Timestamp>,
    }

    NodeSelector in "core.v1" {
        node_selector_terms "nodeSelectorTerms": List<'a, NodeSelectorTerm<'a>>,
    }

    NodeSelectorRequirement in "core.v1" {
        key "key": &'a str,
        operator "operator": &'a str,
        values "values": List<'a, &'a str>,
    }

    NodeSelectorTerm in "core.v1" {
        match_expressions "matchExpressions": List<'a, NodeSelectorRequirement<'a>>,
        match_fields "matchFields": List<'a, NodeSelectorRequirement<'a>>,
    }

    NodeSpec in "core.v1" {
        unschedulable "unschedulable": bool,
        taints "taints": List<'a, Taint<'a>>,
    }

    NodeStatus in "core.v1" {
        conditions "conditions": List<'a, NodeCondition<'a>>,
    }

    ObjectReference in "core.v1" {
        namespace "namespace": &'a str,
        name "name": &'a str,
        uid "uid": Option<&'a str>,
    }

    PersistentVolume in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PersistentVolumeSpec<'a>,
    }

    PersistentVolumeClaim in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PersistentVolumeClaimSpec<'a>,
        status "status": PersistentVolumeClaimStatus<'a>,
    }

    PersistentVolumeClaimSpec in "core.v1" {
        resources "resources": VolumeResourceRequirements<'a>,
        data_source "dataSource": TypedLocalObjectReference<'a>,
        data_source_ref "dataSourceRef": TypedObjectReference<'a>,
        volume_attributes_class_name "volumeAttributesClassName": &'a str,
    }

    PersistentVolumeClaimStatus in "core.v1" {
        current_volume_attributes_class_name "currentVolumeAttributesClassName": &'a str,
        modify_volume_status "modifyVolumeStatus": ModifyVolumeStatus<'a>,
    }

    PersistentVolumeClaimTemplate in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PersistentVolumeClaimSpec<'a>,
    }

    PersistentVolumeSpec in "core.v1" {
        csi "csi": CSIPersistentVolumeSource<'a>,
        claim_ref "claimRef": ObjectReference<'a>,
        persistent_volume_reclaim_policy "persistentVolumeReclaimPolicy": &'a str,
        node_affinity "nodeAffinity": VolumeNodeAffinity<'a>,
    }

    Pod in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PodSpec<'a>,
        status "status": PodStatus<'a>,
    }

    PodCondition in "core.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
        last_transition_time "lastTransitionTime": Option<Timestamp>,
        reason "reason": &'a str,
    }

    PodResourceClaim in "core.v1" {
        name "name": &'a str,
        resource_claim_template_name "resourceClaimTemplateName": &'a str,
    }

    PodSpec in "core.v1" {
        volumes "volumes": List<'a, Volume<'a>>,
        init_containers "initContainers": List<'a, Container<'a>>,
        containers "containers": List<'a, Container<'a>>,
        restart_policy "restartPolicy": &'a str,
        active_deadline_seconds "activeDeadlineSeconds": Option<i64>,
        node_selector "nodeSelector": &'a Value,
        node_name "nodeName": &'a str,
        host_network "hostNetwork": bool,
        affinity "affinity": Affinity<'a>,
        tolerations "tolerations": List<'a, Toleration<'a>>,
        overhead "overhead": &'a Value,
        resource_claims "resourceClaims": List<'a, PodResourceClaim<'a>>,
    }

    PodStatus in "core.v1" {
        conditions "conditions": List<'a, PodCondition<'a>>,
        start_time "startTime": Option<Timestamp>,
        init_container_statuses "initContainerStatuses": List<'a, ContainerStatus<'a>>,
        container_statuses "containerStatuses": List<'a, ContainerStatus<'a>>,
    }

    PodTemplateSpec in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PodSpec<'a>,
    }

    ResourceQuota in "core.v1" {
        spec "spec": ResourceQuotaSpec<'a>,
        status "status": ResourceQuotaStatus<'a>,
    }

    ResourceQuotaSpec in "core.v1" {
        hard "hard": &'a Value,
    }

    ResourceQuotaStatus in "core.v1" {
        hard "hard": &'a Value,
        used "used": &'a Value,
    }

    ResourceRequirements in "core.v1" {
        requests "requests": &'a Value,
    }

    Secret in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        data "data": &'a Value,
        type_ "type": &'a str,
    }

    Service in "core.v1" {
        spec "spec": ServiceSpec<'a>,
        status "status": ServiceStatus<'a>,
    }

    ServiceAccount in "core.v1" {
        metadata "metadata": ObjectMeta<'a>,
        secrets "secrets": List<'a, ObjectReference<'a>>,
    }

    ServicePort in "core.v1" {
        name "name": &'a str,
        protocol "protocol": Option<&'a str>,
        app_protocol "appProtocol": Option<&'a str>,
        port "port": Option<i64>,
        target_port "targetPort": &'a Value,
    }

    ServiceSpec in "core.v1" {
        ports "ports": List<'a, ServicePort<'a>>,
        cluster_ip "clusterIP": &'a str,
        cluster_ips "clusterIPs": List<'a, &'a str>,
        publish_not_ready_addresses "publishNotReadyAddresses": bool,
        ip_families "ipFamilies": List<'a, &'a str>,
        traffic_distribution "trafficDistribution": &'a str,
    }

    ServiceStatus in "core.v1" {
        load_balancer "loadBalancer": LoadBalancerStatus<'a>,
    }

    Taint in "core.v1" {
        key "key": &'a str,
        effect "effect": &'a str,
    }

    Toleration in "core.v1" {
        key "key": &'a str,
        operator "operator": &'a str,
        effect "effect": &'a str,
        toleration_seconds "tolerationSeconds": Option<i64>,
    }

    TypedLocalObjectReference in "core.v1" {
        kind "kind": &'a str,
        name "name": &'a str,
    }

    TypedObjectReference in "core.v1" {
        kind "kind": &'a str,
    }

    Volume in "core.v1" {
        name "name": &'a str,
        ephemeral "ephemeral": EphemeralVolumeSource<'a>,
    }

    VolumeNodeAffinity in "core.v1" {
        required "required": NodeSelector<'a>,
    }

    VolumeResourceRequirements in "core.v1" {
        requests "requests": &'a Value,
    }

    Condition in "meta.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
    }

    GroupResource in "meta.v1" {
        group "group": &'a str,
        resource "resource": &'a str,
    }

    LabelSelector in "meta.v1" {}

    ManagedFieldsEntry in "meta.v1" {
        manager "manager": &'a str,
        time "time": Option<Timestamp>,
        fields_v1 "fieldsV1": &'a Value,
    }

    Object in "meta.v1" {
        kind "kind": &'a str,
        api_version "apiVersion": &'a str,
        metadata "metadata": ObjectMeta<'a>,
    }

    ObjectMeta in "meta.v1" {
        name "name": &'a str,
        uid "uid": Option<&'a str>,
        generation "generation": Option<i64>,
        creation_timestamp "creationTimestamp": Option<Timestamp>,
        deletion_timestamp "deletionTimestamp": &'a Value,
        deletion_grace_period_seconds "deletionGracePeriodSeconds": Option<i64>,
        labels "labels": &'a Value,
        annotations "annotations": &'a Value,
        owner_references "ownerReferences": List<'a, OwnerReference<'a>>,
        finalizers "finalizers": List<'a, &'a str>,
        managed_fields "managedFields": List<'a, ManagedFieldsEntry<'a>>,
    }

    OwnerReference in "meta.v1" {
        kind "kind": &'a str,
        name "name": &'a str,
        uid "uid": Option<&'a str>,
        controller "controller": bool,
    }

    Status in "meta.v1" {
        kind "kind": &'a str,
        message "message": &'a str,
        code "code": Option<i64>,
    }
}
