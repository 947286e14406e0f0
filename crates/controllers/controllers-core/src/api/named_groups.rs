//! Views of the API groups other than the core group.

use super::*;

views! {
    MatchResources in "admissionregistration.v1" {
        resource_rules "resourceRules": List<'a, NamedRuleWithOperations<'a>>,
    }

    NamedRuleWithOperations in "admissionregistration.v1" {
        api_groups "apiGroups": List<'a, &'a str>,
        api_versions "apiVersions": List<'a, &'a str>,
        resources "resources": List<'a, &'a str>,
    }

    ParamKind in "admissionregistration.v1" {
        api_version "apiVersion": &'a str,
        kind "kind": Option<&'a str>,
    }

    ValidatingAdmissionPolicy in "admissionregistration.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": ValidatingAdmissionPolicySpec<'a>,
        status "status": ValidatingAdmissionPolicyStatus<'a>,
    }

    ValidatingAdmissionPolicySpec in "admissionregistration.v1" {
        param_kind "paramKind": ParamKind<'a>,
        match_constraints "matchConstraints": MatchResources<'a>,
        validations "validations": List<'a, Validation<'a>>,
        variables "variables": List<'a, Variable<'a>>,
    }

    ValidatingAdmissionPolicyStatus in "admissionregistration.v1" {
        observed_generation "observedGeneration": Option<i64>,
    }

    Validation in "admissionregistration.v1" {
        expression "expression": &'a str,
        message_expression "messageExpression": &'a str,
    }

    Variable in "admissionregistration.v1" {
        name "name": &'a str,
        expression "expression": &'a str,
    }

    ControllerRevision in "apps.v1" {
        metadata "metadata": ObjectMeta<'a>,
        data "data": &'a Value,
        revision "revision": Option<i64>,
    }

    DaemonSet in "apps.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": DaemonSetSpec<'a>,
    }

    DaemonSetSpec in "apps.v1" {
        template "template": PodTemplateSpec<'a>,
        update_strategy "updateStrategy": DaemonSetUpdateStrategy<'a>,
        min_ready_seconds "minReadySeconds": Option<i64>,
        revision_history_limit "revisionHistoryLimit": Option<i64>,
    }

    DaemonSetUpdateStrategy in "apps.v1" {
        type_ "type": &'a str,
        rolling_update "rollingUpdate": RollingUpdateDaemonSet<'a>,
    }

    Deployment in "apps.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": DeploymentSpec<'a>,
        status "status": DeploymentStatus<'a>,
    }

    DeploymentCondition in "apps.v1" {
        status "status": &'a str,
        last_update_time "lastUpdateTime": Option<Timestamp>,
        reason "reason": &'a str,
        message "message": &'a str,
    }

    DeploymentSpec in "apps.v1" {
        replicas "replicas": Option<i64>,
        selector "selector": LabelSelector<'a>,
        template "template": PodTemplateSpec<'a>,
        strategy "strategy": DeploymentStrategy<'a>,
        min_ready_seconds "minReadySeconds": Option<i64>,
        revision_history_limit "revisionHistoryLimit": Option<i64>,
        paused "paused": bool,
        progress_deadline_seconds "progressDeadlineSeconds": Option<i64>,
    }

    DeploymentStatus in "apps.v1" {
        observed_generation "observedGeneration": i64,
        replicas "replicas": i64,
        updated_replicas "updatedReplicas": i64,
        ready_replicas "readyReplicas": i64,
        available_replicas "availableReplicas": i64,
        conditions "conditions": List<'a, DeploymentCondition<'a>>,
        collision_count "collisionCount": Option<i64>,
    }

    DeploymentStrategy in "apps.v1" {
        type_ "type": &'a str,
        rolling_update "rollingUpdate": RollingUpdateDeployment<'a>,
    }

    ReplicaSet in "apps.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": ReplicaSetSpec<'a>,
        status "status": ReplicaSetStatus<'a>,
    }

    ReplicaSetCondition in "apps.v1" {}

    ReplicaSetSpec in "apps.v1" {
        replicas "replicas": Option<i64>,
        min_ready_seconds "minReadySeconds": Option<i64>,
        template "template": PodTemplateSpec<'a>,
    }

    ReplicaSetStatus in "apps.v1" {
        replicas "replicas": i64,
        ready_replicas "readyReplicas": i64,
        available_replicas "availableReplicas": i64,
        terminating_replicas "terminatingReplicas": Option<i64>,
        observed_generation "observedGeneration": i64,
        conditions "conditions": List<'a, ReplicaSetCondition<'a>>,
    }

    RollingUpdateDaemonSet in "apps.v1" {
        max_unavailable "maxUnavailable": &'a Value,
        max_surge "maxSurge": &'a Value,
    }

    RollingUpdateDeployment in "apps.v1" {
        max_unavailable "maxUnavailable": &'a Value,
        max_surge "maxSurge": &'a Value,
    }

    RollingUpdateStatefulSetStrategy in "apps.v1" {
        partition "partition": Option<i64>,
        max_unavailable "maxUnavailable": &'a Value,
    }

    StatefulSet in "apps.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": StatefulSetSpec<'a>,
        status "status": StatefulSetStatus<'a>,
    }

    StatefulSetOrdinals in "apps.v1" {
        start "start": Option<i64>,
    }

    StatefulSetPersistentVolumeClaimRetentionPolicy in "apps.v1" {
        when_deleted "whenDeleted": &'a str,
        when_scaled "whenScaled": &'a str,
    }

    StatefulSetSpec in "apps.v1" {
        replicas "replicas": Option<i64>,
        template "template": PodTemplateSpec<'a>,
        volume_claim_templates "volumeClaimTemplates": List<'a, PersistentVolumeClaim<'a>>,
        service_name "serviceName": Option<&'a str>,
        pod_management_policy "podManagementPolicy": &'a str,
        update_strategy "updateStrategy": StatefulSetUpdateStrategy<'a>,
        revision_history_limit "revisionHistoryLimit": Option<i64>,
        min_ready_seconds "minReadySeconds": Option<i64>,
        persistent_volume_claim_retention_policy
            "persistentVolumeClaimRetentionPolicy":
            StatefulSetPersistentVolumeClaimRetentionPolicy<'a>,
        ordinals "ordinals": StatefulSetOrdinals<'a>,
    }

    StatefulSetStatus in "apps.v1" {
        current_replicas "currentReplicas": Option<i64>,
        current_revision "currentRevision": &'a str,
        collision_count "collisionCount": Option<i64>,
    }

    StatefulSetUpdateStrategy in "apps.v1" {
        type_ "type": &'a str,
        rolling_update "rollingUpdate": RollingUpdateStatefulSetStrategy<'a>,
    }

    SubjectAccessReviewStatus in "authorization.v1" {
        allowed "allowed": bool,
    }

    Scale in "autoscaling.v1" {
        kind "kind": &'a str,
        spec "spec": ScaleSpec<'a>,
        status "status": ScaleStatus<'a>,
    }

    ScaleSpec in "autoscaling.v1" {
        replicas "replicas": Option<i64>,
    }

    ScaleStatus in "autoscaling.v1" {
        replicas "replicas": Option<i64>,
        selector "selector": &'a str,
    }

    ContainerResourceMetricSource in "autoscaling.v2" {
        name "name": &'a str,
        container "container": &'a str,
    }

    CrossVersionObjectReference in "autoscaling.v2" {
        kind "kind": &'a str,
        name "name": &'a str,
        api_version "apiVersion": &'a str,
    }

    ExternalMetricSource in "autoscaling.v2" {}

    HPAScalingPolicy in "autoscaling.v2" {
        type_ "type": &'a str,
        value "value": Option<i64>,
        period_seconds "periodSeconds": Option<i64>,
    }

    HPAScalingRules in "autoscaling.v2" {
        stabilization_window_seconds "stabilizationWindowSeconds": Option<i64>,
        select_policy "selectPolicy": &'a str,
        policies "policies": List<'a, HPAScalingPolicy<'a>>,
        tolerance "tolerance": &'a Value,
    }

    HorizontalPodAutoscaler in "autoscaling.v2" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": HorizontalPodAutoscalerSpec<'a>,
        status "status": HorizontalPodAutoscalerStatus<'a>,
    }

    HorizontalPodAutoscalerBehavior in "autoscaling.v2" {
        scale_up "scaleUp": HPAScalingRules<'a>,
        scale_down "scaleDown": HPAScalingRules<'a>,
    }

    HorizontalPodAutoscalerCondition in "autoscaling.v2" {
        type_ "type": &'a str,
        status "status": &'a str,
    }

    HorizontalPodAutoscalerSpec in "autoscaling.v2" {
        scale_target_ref "scaleTargetRef": CrossVersionObjectReference<'a>,
        min_replicas "minReplicas": Option<i64>,
        max_replicas "maxReplicas": Option<i64>,
        metrics "metrics": List<'a, MetricSpec<'a>>,
        behavior "behavior": HorizontalPodAutoscalerBehavior<'a>,
    }

    HorizontalPodAutoscalerStatus in "autoscaling.v2" {
        conditions "conditions": List<'a, HorizontalPodAutoscalerCondition<'a>>,
    }

    MetricIdentifier in "autoscaling.v2" {
        name "name": &'a str,
        selector "selector": LabelSelector<'a>,
    }

    MetricSpec in "autoscaling.v2" {
        type_ "type": &'a str,
        object "object": ObjectMetricSource<'a>,
        pods "pods": PodsMetricSource<'a>,
        resource "resource": ResourceMetricSource<'a>,
        container_resource "containerResource": ContainerResourceMetricSource<'a>,
        external "external": ExternalMetricSource<'a>,
    }

    MetricTarget in "autoscaling.v2" {
        type_ "type": &'a str,
        value "value": &'a Value,
        average_value "averageValue": &'a Value,
        average_utilization "averageUtilization": Option<i64>,
    }

    ObjectMetricSource in "autoscaling.v2" {
        described_object "describedObject": CrossVersionObjectReference<'a>,
        target "target": MetricTarget<'a>,
        metric "metric": MetricIdentifier<'a>,
    }

    PodsMetricSource in "autoscaling.v2" {}

    ResourceMetricSource in "autoscaling.v2" {}

    CronJob in "batch.v1" {
        spec "spec": CronJobSpec<'a>,
        status "status": CronJobStatus<'a>,
    }

    CronJobSpec in "batch.v1" {
        schedule "schedule": &'a str,
        time_zone "timeZone": Option<&'a str>,
        starting_deadline_seconds "startingDeadlineSeconds": Option<i64>,
        concurrency_policy "concurrencyPolicy": &'a str,
        suspend "suspend": bool,
        job_template "jobTemplate": JobTemplateSpec<'a>,
        successful_jobs_history_limit "successfulJobsHistoryLimit": Option<i64>,
        failed_jobs_history_limit "failedJobsHistoryLimit": Option<i64>,
    }

    CronJobStatus in "batch.v1" {
        active "active": List<'a, ObjectReference<'a>>,
        last_schedule_time "lastScheduleTime": Option<Timestamp>,
        last_successful_time "lastSuccessfulTime": Option<Timestamp>,
    }

    Job in "batch.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": JobSpec<'a>,
        status "status": JobStatus<'a>,
    }

    JobCondition in "batch.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
        last_transition_time "lastTransitionTime": Option<Timestamp>,
        reason "reason": &'a str,
        message "message": &'a str,
    }

    JobSpec in "batch.v1" {
        parallelism "parallelism": Option<i64>,
        completions "completions": Option<i64>,
        active_deadline_seconds "activeDeadlineSeconds": Option<i64>,
        pod_failure_policy "podFailurePolicy": PodFailurePolicy<'a>,
        success_policy "successPolicy": SuccessPolicy<'a>,
        backoff_limit "backoffLimit": Option<i64>,
        backoff_limit_per_index "backoffLimitPerIndex": Option<i64>,
        max_failed_indexes "maxFailedIndexes": Option<i64>,
        template "template": PodTemplateSpec<'a>,
        ttl_seconds_after_finished "ttlSecondsAfterFinished": Option<i64>,
        completion_mode "completionMode": &'a str,
        suspend "suspend": bool,
        pod_replacement_policy "podReplacementPolicy": &'a str,
        managed_by "managedBy": &'a str,
    }

    JobStatus in "batch.v1" {
        conditions "conditions": List<'a, JobCondition<'a>>,
        start_time "startTime": Option<Timestamp>,
        completion_time "completionTime": Option<Timestamp>,
        succeeded "succeeded": i64,
        failed "failed": i64,
        completed_indexes "completedIndexes": &'a str,
        failed_indexes "failedIndexes": &'a str,
        uncounted_terminated_pods "uncountedTerminatedPods": UncountedTerminatedPods<'a>,
    }

    JobTemplateSpec in "batch.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": JobSpec<'a>,
    }

    PodFailurePolicy in "batch.v1" {
        rules "rules": List<'a, PodFailurePolicyRule<'a>>,
    }

    PodFailurePolicyOnExitCodesRequirement in "batch.v1" {
        container_name "containerName": Option<&'a str>,
        operator "operator": &'a str,
        values "values": List<'a, i64>,
    }

    PodFailurePolicyOnPodConditionsPattern in "batch.v1" {
        type_ "type": &'a str,
        status "status": Option<&'a str>,
    }

    PodFailurePolicyRule in "batch.v1" {
        action "action": &'a str,
        on_exit_codes "onExitCodes": PodFailurePolicyOnExitCodesRequirement<'a>,
        on_pod_conditions "onPodConditions": List<'a, PodFailurePolicyOnPodConditionsPattern<'a>>,
    }

    SuccessPolicy in "batch.v1" {
        rules "rules": List<'a, SuccessPolicyRule<'a>>,
    }

    SuccessPolicyRule in "batch.v1" {
        succeeded_indexes "succeededIndexes": Option<&'a str>,
        succeeded_count "succeededCount": Option<i64>,
    }

    UncountedTerminatedPods in "batch.v1" {
        succeeded "succeeded": List<'a, &'a str>,
        failed "failed": List<'a, &'a str>,
    }

    CertificateSigningRequest in "certificates.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": CertificateSigningRequestSpec<'a>,
        status "status": CertificateSigningRequestStatus<'a>,
    }

    CertificateSigningRequestCondition in "certificates.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
        last_update_time "lastUpdateTime": Option<Timestamp>,
    }

    CertificateSigningRequestSpec in "certificates.v1" {
        request "request": &'a str,
        signer_name "signerName": &'a str,
        expiration_seconds "expirationSeconds": Option<i64>,
        usages "usages": List<'a, &'a str>,
        username "username": &'a str,
        groups "groups": List<'a, &'a str>,
    }

    CertificateSigningRequestStatus in "certificates.v1" {
        conditions "conditions": List<'a, CertificateSigningRequestCondition<'a>>,
        certificate "certificate": &'a str,
    }

    ClusterTrustBundle in "certificates.v1alpha1" {
        spec "spec": ClusterTrustBundleSpec<'a>,
    }

    ClusterTrustBundleSpec in "certificates.v1alpha1" {}

    Lease in "coordination.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": LeaseSpec<'a>,
    }

    LeaseSpec in "coordination.v1" {
        renew_time "renewTime": Option<Timestamp>,
    }

    Endpoint in "discovery.v1" {
        addresses "addresses": List<'a, &'a str>,
        conditions "conditions": EndpointConditions<'a>,
        target_ref "targetRef": ObjectReference<'a>,
        node_name "nodeName": &'a str,
        zone "zone": Option<&'a str>,
    }

    EndpointConditions in "discovery.v1" {
        ready "ready": Option<bool>,
        serving "serving": bool,
    }

    EndpointSlice in "discovery.v1" {
        address_type "addressType": &'a str,
        endpoints "endpoints": List<'a, Endpoint<'a>>,
        ports "ports": List<'a, &'a Value>,
    }

    IPAddress in "networking.v1" {
        spec "spec": IPAddressSpec<'a>,
    }

    IPAddressSpec in "networking.v1" {
        parent_ref "parentRef": ParentReference<'a>,
    }

    Ingress in "networking.v1" {
        status "status": IngressStatus<'a>,
    }

    IngressLoadBalancerIngress in "networking.v1" {}

    IngressLoadBalancerStatus in "networking.v1" {
        ingress "ingress": List<'a, IngressLoadBalancerIngress<'a>>,
    }

    IngressStatus in "networking.v1" {
        load_balancer "loadBalancer": IngressLoadBalancerStatus<'a>,
    }

    ParentReference in "networking.v1" {
        resource "resource": &'a str,
        namespace "namespace": &'a str,
        name "name": &'a str,
    }

    ServiceCIDR in "networking.v1" {
        spec "spec": ServiceCIDRSpec<'a>,
        status "status": ServiceCIDRStatus<'a>,
    }

    ServiceCIDRSpec in "networking.v1" {
        cidrs "cidrs": List<'a, &'a str>,
    }

    ServiceCIDRStatus in "networking.v1" {
        conditions "conditions": List<'a, Condition<'a>>,
    }

    PodDisruptionBudget in "policy.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": PodDisruptionBudgetSpec<'a>,
        status "status": PodDisruptionBudgetStatus<'a>,
    }

    PodDisruptionBudgetSpec in "policy.v1" {
        min_available "minAvailable": &'a Value,
        max_unavailable "maxUnavailable": &'a Value,
    }

    PodDisruptionBudgetStatus in "policy.v1" {
        observed_generation "observedGeneration": Option<i64>,
        disrupted_pods "disruptedPods": &'a Value,
        conditions "conditions": List<'a, Condition<'a>>,
    }

    AggregationRule in "rbac.v1" {
        cluster_role_selectors "clusterRoleSelectors": List<'a, LabelSelector<'a>>,
    }

    ClusterRole in "rbac.v1" {
        rules "rules": List<'a, PolicyRule<'a>>,
        aggregation_rule "aggregationRule": AggregationRule<'a>,
    }

    PolicyRule in "rbac.v1" {}

    AllocationResult in "resource.v1" {
        devices "devices": DeviceAllocationResult<'a>,
    }

    Device in "resource.v1" {
        name "name": &'a str,
        taints "taints": List<'a, DeviceTaint<'a>>,
    }

    DeviceAllocationResult in "resource.v1" {
        results "results": List<'a, DeviceRequestAllocationResult<'a>>,
    }

    DeviceRequestAllocationResult in "resource.v1" {
        driver "driver": &'a str,
        pool "pool": &'a str,
        device "device": &'a str,
        tolerations "tolerations": List<'a, DeviceToleration<'a>>,
    }

    DeviceTaint in "resource.v1" {
        key "key": &'a str,
        value "value": &'a str,
        effect "effect": &'a str,
        time_added "timeAdded": Option<Timestamp>,
    }

    DeviceToleration in "resource.v1" {
        key "key": &'a str,
        operator "operator": &'a str,
        value "value": &'a str,
        effect "effect": &'a str,
        toleration_seconds "tolerationSeconds": Option<i64>,
    }

    ResourceClaim in "resource.v1" {
        status "status": ResourceClaimStatus<'a>,
    }

    ResourceClaimConsumerReference in "resource.v1" {
        api_group "apiGroup": &'a str,
        resource "resource": &'a str,
        name "name": &'a str,
        uid "uid": Option<&'a str>,
    }

    ResourceClaimSpec in "resource.v1" {}

    ResourceClaimStatus in "resource.v1" {
        allocation "allocation": AllocationResult<'a>,
        reserved_for "reservedFor": List<'a, ResourceClaimConsumerReference<'a>>,
    }

    ResourceClaimTemplate in "resource.v1" {
        spec "spec": ResourceClaimTemplateSpec<'a>,
    }

    ResourceClaimTemplateSpec in "resource.v1" {
        metadata "metadata": ObjectMeta<'a>,
        spec "spec": ResourceClaimSpec<'a>,
    }

    ResourcePool in "resource.v1" {
        name "name": &'a str,
    }

    ResourceSlice in "resource.v1" {
        spec "spec": ResourceSliceSpec<'a>,
    }

    ResourceSliceSpec in "resource.v1" {
        driver "driver": &'a str,
        pool "pool": ResourcePool<'a>,
        devices "devices": List<'a, Device<'a>>,
    }

    CSIStorageCapacity in "storage.v1" {
        storage_class_name "storageClassName": &'a str,
    }

    StorageClass in "storage.v1" {
        metadata "metadata": ObjectMeta<'a>,
        parameters "parameters": &'a Value,
    }

    VolumeAttachment in "storage.v1" {
        metadata "metadata": ObjectMeta<'a>,
    }

    StorageVersionMigration in "storagemigration.v1" {
        spec "spec": StorageVersionMigrationSpec<'a>,
    }

    StorageVersionMigrationSpec in "storagemigration.v1" {
        resource "resource": GroupResource<'a>,
    }

    CustomResourceDefinition in "apiextensions.v1" {
        spec "spec": CustomResourceDefinitionSpec<'a>,
        status "status": CustomResourceDefinitionStatus<'a>,
    }

    CustomResourceDefinitionCondition in "apiextensions.v1" {
        type_ "type": &'a str,
        status "status": &'a str,
    }

    CustomResourceDefinitionNames in "apiextensions.v1" {
        plural "plural": Option<&'a str>,
        singular "singular": Option<&'a str>,
        short_names "shortNames": List<'a, &'a str>,
        kind "kind": Option<&'a str>,
        list_kind "listKind": Option<&'a str>,
    }

    CustomResourceDefinitionSpec in "apiextensions.v1" {
        group "group": &'a str,
        names "names": CustomResourceDefinitionNames<'a>,
    }

    CustomResourceDefinitionStatus in "apiextensions.v1" {
        conditions "conditions": List<'a, CustomResourceDefinitionCondition<'a>>,
        accepted_names "acceptedNames": CustomResourceDefinitionNames<'a>,
    }
}
