describe:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: shop, uid: d-1, creationTimestamp: "2026-01-02T03:04:05Z"}
  spec:
    replicas: 3
    selector:
      matchLabels: {app: web}
      matchExpressions: [{key: zone, operator: NotIn, values: [west, east]}, {key: absent, operator: DoesNotExist}, {key: app, operator: In, values: [web]}, {key: app, operator: Exists}]
    strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 25%, maxSurge: 1}}
    template: {metadata: {labels: {app: web}}, spec: {containers: [{name: app, image: web:2}]}}
  status: {replicas: 3, updatedReplicas: 2, availableReplicas: 2, unavailableReplicas: 1, conditions: [{type: Available, status: "True", reason: MinimumReplicasAvailable}]}
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: web-new, namespace: shop, uid: rs-1, labels: {app: web}, creationTimestamp: "2026-02-01T00:00:00Z", ownerReferences: [{kind: Deployment, name: web, uid: d-1, controller: true}]}
  spec:
    replicas: 3
    selector: {matchLabels: {app: web}}
    template: {metadata: {labels: {app: web, pod-template-hash: new}}, spec: {containers: [{name: app, image: web:2}]}}
  status: {replicas: 2, conditions: [{type: ReplicaFailure, status: "True", reason: FailedCreate}]}
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: hidden, namespace: locked, uid: rs-3}
  spec: {replicas: 1, selector: {}, template: {}}
- apiVersion: v1
  kind: ReplicationController
  metadata: {name: old, namespace: shop, uid: rc-1}
  spec:
    replicas: 0
    selector: {app: old, app.tier: back}
    template:
      metadata: {annotations: {a: b}}
      spec:
        serviceAccountName: old
        priorityClassName: low
        nodeSelector: {a: "1", b: "2"}
        schedulingGroup: {podGroupName: gang}
        tolerations: [{key: a}, {key: b}]
        topologySpreadConstraints: [{topologyKey: a, maxSkew: 1}, {topologyKey: b, maxSkew: 1}]
        initContainers: [{name: init, image: busybox}]
        containers: [{name: app, image: old, env: [{name: POD, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}]}]
        volumes: [{name: tmp, emptyDir: {}}]
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: agent, namespace: shop, uid: ds-1}
  spec: {selector: {matchLabels: {app: agent}}, template: {spec: {nodeSelector: {os: linux}}}}
  status: {desiredNumberScheduled: 5, currentNumberScheduled: 4, updatedNumberScheduled: 3, numberAvailable: 2, numberMisscheduled: 1}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: db, namespace: shop, uid: ss-1, creationTimestamp: "2026-01-02T03:04:05Z"}
  spec:
    replicas: 2
    selector: {matchLabels: {app: db}}
    updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0, maxUnavailable: 1}}
    template: {}
    volumeClaimTemplates:
    - {metadata: {name: data, labels: {a: "1", b: "2"}, annotations: {c: "3"}}, spec: {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    - {metadata: {name: logs}}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: import, namespace: shop, uid: j-1, ownerReferences: [{kind: CronJob, name: nightly, uid: cj-1, controller: true}]}
  spec: {selector: {matchLabels: {job: import}}, parallelism: 2, completions: 60, completionMode: Indexed, suspend: false, backoffLimit: 6, ttlSecondsAfterFinished: 0, activeDeadlineSeconds: 600, template: {}}
  status: {startTime: "2026-01-02T03:04:05Z", completionTime: "2026-01-02T03:07:25Z", active: 1, ready: 0, succeeded: 20, completedIndexes: "1,3,5,7,9,11,13,15,17,19,21,23,25,27,29,31,33,35,37,39"}
- {apiVersion: batch/v1, kind: Job, metadata: {name: bare, namespace: shop, uid: j-2}, spec: {template: {}}}
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: nightly, namespace: shop, uid: cj-1}
  spec: {schedule: "0 3 * * *", concurrencyPolicy: Forbid, suspend: false, timeZone: Europe/Oslo, successfulJobsHistoryLimit: 3, startingDeadlineSeconds: 60, jobTemplate: {spec: {parallelism: 1, activeDeadlineSeconds: 5, template: {}}}}
  status: {lastScheduleTime: "2026-01-02T03:00:00Z", active: [{name: a}, {name: b}]}
- {apiVersion: batch/v1, kind: CronJob, metadata: {name: bare, namespace: shop, uid: cj-2}, spec: {jobTemplate: {}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: web, namespace: shop, uid: h-1, creationTimestamp: "2026-01-02T03:04:05Z"}
  spec:
    scaleTargetRef: {kind: Deployment, name: web}
    minReplicas: 1
    maxReplicas: 9
    metrics:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 80}}}
    - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}
    - {type: Pods, pods: {metric: {name: packets}, target: {type: AverageValue, averageValue: 1k}}}
    - {type: External, external: {metric: {name: queue}, target: {type: Value, value: "30"}}}
    - {type: External, external: {metric: {name: lag}, target: {type: AverageValue, averageValue: "5"}}}
    - {type: Object, object: {metric: {name: hits}, describedObject: {kind: Ingress, name: web}, target: {type: Value, value: 2k}}}
    - {type: Object, object: {metric: {name: hits}, describedObject: {kind: Service, name: web}, target: {type: AverageValue, averageValue: "7"}}}
    - {type: ContainerResource, containerResource: {name: cpu, container: app, target: {type: Utilization}}}
    - {type: Future}
    behavior:
      scaleUp: {stabilizationWindowSeconds: 0, policies: [{type: Pods, value: 4, periodSeconds: 15}, {type: Percent, value: 100, periodSeconds: 15}]}
      scaleDown: {selectPolicy: Disabled}
  status:
    currentReplicas: 3
    desiredReplicas: 4
    currentMetrics:
    - {type: Resource, resource: {name: cpu, current: {averageUtilization: 90, averageValue: 225m}}}
    - {type: ""}
    - {type: Pods, pods: {metric: {name: packets}, current: {averageValue: "900"}}}
    - {type: External, external: {metric: {name: queue}, current: {averageValue: "1"}}}
    - {type: External, external: {metric: {name: lag}, current: {value: "1"}}}
    conditions: [{type: AbleToScale, status: "True", reason: ReadyForNewScale, message: fine}]
- apiVersion: autoscaling/v1
  kind: HorizontalPodAutoscaler
  metadata: {name: legacy, namespace: shop, uid: h-2, creationTimestamp: "2026-01-02T03:04:05Z"}
  spec: {scaleTargetRef: {kind: StatefulSet, name: db}, maxReplicas: 3, targetCPUUtilizationPercentage: 70}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web, namespace: shop, uid: b-1}, spec: {maxUnavailable: 10%, selector: {}}, status: {disruptionsAllowed: 1, currentHealthy: 3, desiredHealthy: 2, expectedPods: 4}}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: db, namespace: shop, uid: b-2}, spec: {minAvailable: 1}}
related:
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: web-old, namespace: shop, uid: rs-2, labels: {app: web}, creationTimestamp: "2026-01-03T00:00:00Z", ownerReferences: [{kind: Deployment, name: web, uid: d-1, controller: true}]}, spec: {replicas: 0, template: {}}}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: stranger, namespace: shop, uid: rs-4, labels: {app: web}}, spec: {replicas: 0, template: {}}}
- {apiVersion: v1, kind: Pod, metadata: {name: a, namespace: shop, labels: {app: web}, ownerReferences: [{kind: ReplicaSet, name: web-new, uid: rs-1, controller: true}]}, status: {phase: Running}}
- {apiVersion: v1, kind: Pod, metadata: {name: b, namespace: shop, labels: {app: web}, ownerReferences: [{kind: ReplicaSet, name: web-new, uid: rs-1, controller: true}]}, status: {phase: Pending}}
- {apiVersion: v1, kind: Pod, metadata: {name: c, namespace: shop, labels: {app: web}, ownerReferences: [{kind: ReplicaSet, name: web-new, uid: rs-1}]}, status: {phase: Failed}}
- {apiVersion: v1, kind: Event, metadata: {name: a, namespace: shop}, involvedObject: {kind: Deployment, name: web, namespace: shop, uid: d-1}, type: Normal, reason: Scaled, message: up}
forbidden: [/api/v1/namespaces/locked/pods, /api/v1/namespaces/locked/events]
