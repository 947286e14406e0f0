# The objects that `generate` creates: at least one of every stored kind. A `status` is written
# through the status subresource. RUN is the number of the server's run.
core/v1:
- {kind: Namespace, metadata: {name: shop, labels: {a: b}}}
- {kind: ConfigMap, data: {a: ü, b: ""}, binaryData: {c: AAEC}, immutable: true}
- {kind: Secret, stringData: {password: x}}
- {kind: ServiceAccount, automountServiceAccountToken: false, imagePullSecrets: [{name: pull}]}
- {kind: Endpoints, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]}
- {kind: Event, reason: R, type: Normal, count: 2, message: m, firstTimestamp: "2024-01-02T03:04:05Z",
   involvedObject: {kind: Pod, namespace: default, name: p}}
- {kind: LimitRange, spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 9Gi}}]}}
- kind: Node
  spec: {podCIDR: 10.42.0.0/24, taints: [{key: a, effect: NoSchedule}]}
  status: {capacity: {cpu: "2", memory: 1Gi}, addresses: [{type: InternalIP, address: 192.0.2.1}]}
- kind: PersistentVolume
  spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: d, volumeHandle: h}}
- kind: PersistentVolumeClaim
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: ""}
- kind: Pod
  spec:
    securityContext: {runAsUser: 0, runAsNonRoot: false}
    volumes: [{name: v, emptyDir: {}}]
    containers:
    - {name: c, image: i, env: [{name: A}], resources: {limits: {cpu: 1500m, memory: 1Gi}},
       livenessProbe: {httpGet: {port: web}}, volumeMounts: [{name: v, mountPath: /v}]}
  status: {phase: Running, podIPs: [{ip: 10.42.0.2}], podIP: 10.42.0.2}
- kind: PodTemplate
  template: &pod {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}
- {kind: ReplicationController, spec: {replicas: 0, template: *pod}}
- {kind: ResourceQuota, metadata: {namespace: shop}, spec: {hard: {pods: "0"}}}
- {kind: Service, spec: {type: NodePort, ports: [{port: 80, targetPort: web, nodePort: 30123}]}}
apps/v1:
- {kind: ControllerRevision, revision: 3, data: {spec: {a: 1}}}
- {kind: DaemonSet, spec: {selector: &selector {matchLabels: {a: b}}, template: *pod}}
- {kind: Deployment, spec: {selector: *selector, template: *pod}, status: {replicas: 1}}
- {kind: ReplicaSet, spec: {selector: *selector, template: *pod}}
- kind: StatefulSet
  spec:
    selector: *selector
    template: *pod
    volumeClaimTemplates:
    - {metadata: {name: d}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
autoscaling/v2:
- kind: HorizontalPodAutoscaler
  spec:
    maxReplicas: 3
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}
    metrics: [{type: Pods, pods: {metric: {name: m}, target: {type: AverageValue, averageValue: 1k}}}]
    behavior: {scaleDown: {stabilizationWindowSeconds: 0}}
batch/v1:
- kind: Job
  spec: &job {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}
- {kind: CronJob, spec: {schedule: "@daily", timeZone: UTC, jobTemplate: {spec: *job}}}
certificates.k8s.io/v1:
- {kind: CertificateSigningRequest, spec: {request: REQUEST, signerName: example.com/s, usages: [client auth]}}
certificates.k8s.io/v1beta1:
- {kind: ClusterTrustBundle, spec: {trustBundle: CERTIFICATE}}
coordination.k8s.io/v1:
- {kind: Lease, spec: {holderIdentity: me, renewTime: "2024-01-02T03:04:05.000006Z"}}
discovery.k8s.io/v1:
- {kind: EndpointSlice, addressType: IPv4, ports: [{port: 80}],
   endpoints: [{addresses: [192.0.2.1], conditions: {ready: false}}]}
flowcontrol.apiserver.k8s.io/v1:
- kind: FlowSchema
  spec:
    priorityLevelConfiguration: {name: exempt}
    rules:
    - subjects: [{kind: User, user: {name: u}}]
      nonResourceRules: [{verbs: [get], nonResourceURLs: [/x]}]
- kind: PriorityLevelConfiguration
  spec: {type: Limited, limited: {nominalConcurrencyShares: 0, limitResponse: {type: Reject}}}
networking.k8s.io/v1:
- {kind: Ingress, spec: {defaultBackend: {service: {name: s, port: {number: 80}}}}}
- {kind: IngressClass, spec: {controller: example.com/c}}
- {kind: NetworkPolicy, spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}, {}]}}
- {kind: IPAddress, metadata: {name: 192.0.2.RUN}, spec: {parentRef: {group: g, resource: r, name: x}}}
- {kind: ServiceCIDR, spec: {cidrs: [10.1.RUN.0/24]}}
node.k8s.io/v1:
- {kind: RuntimeClass, handler: h, overhead: {podFixed: {cpu: 10m}}}
policy/v1:
- {kind: PodDisruptionBudget, spec: {maxUnavailable: 0, selector: {}}}
rbac.authorization.k8s.io/v1:
- {kind: Role, rules: &rules [{apiGroups: [""], resources: [pods], verbs: [get]}]}
- {kind: ClusterRole, rules: *rules}
- {kind: RoleBinding, roleRef: &role {kind: ClusterRole, name: view}, subjects: [{kind: User, name: u}]}
- {kind: ClusterRoleBinding, roleRef: *role, subjects: [{kind: Group, name: g}]}
resource.k8s.io/v1:
- {kind: DeviceClass, spec: {selectors: [{cel: {expression: "true"}}],
   config: [{opaque: {driver: d.example.com, parameters: {a: 1}}}]}}
- kind: ResourceClaim
  spec: &claim {devices: {requests: [{name: r, exactly: {deviceClassName: c, count: 2}}]}}
- {kind: ResourceClaimTemplate, spec: {spec: *claim}}
- kind: ResourceSlice
  spec:
    driver: d.example.com
    nodeName: x
    pool: {name: p, resourceSliceCount: 1}
    devices: [{name: d, attributes: {a: {int: 0}}, capacity: {memory: {value: 1Gi}}}]
scheduling.k8s.io/v1:
- {kind: PriorityClass, value: -1}
storage.k8s.io/v1:
- {kind: CSIDriver, spec: {attachRequired: false}}
- {kind: CSINode, spec: {drivers: [{name: d, nodeID: x, topologyKeys: [zone], allocatable: {count: 0}}]}}
- {kind: CSIStorageCapacity, storageClassName: c, capacity: 1Gi, nodeTopology: {}}
- {kind: StorageClass, provisioner: example.com/p, parameters: {a: b}}
- {kind: VolumeAttachment, spec: {attacher: d, nodeName: x, source: {persistentVolumeName: v}}}
- {kind: VolumeAttributesClass, driverName: d, parameters: {iops: "1"}}
admissionregistration.k8s.io/v1:
- kind: ValidatingWebhookConfiguration
  webhooks: &webhooks
  - name: w.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: w}}
    rules: &matches [{apiGroups: [example.org], apiVersions: [v1], operations: [CREATE], resources: [x]}]
- {kind: MutatingWebhookConfiguration, webhooks: *webhooks}
- kind: ValidatingAdmissionPolicy
  spec: {matchConstraints: {resourceRules: *matches}, validations: [{expression: "true"}]}
- {kind: ValidatingAdmissionPolicyBinding, spec: {policyName: p, validationActions: [Deny]}}
- kind: MutatingAdmissionPolicy
  spec:
    matchConstraints: {resourceRules: *matches}
    paramKind: {apiVersion: v1, kind: ConfigMap}
    variables: [{name: v, expression: "1"}]
    matchConditions: [{name: c, expression: "true"}]
    reinvocationPolicy: IfNeeded
    mutations:
    - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'remove', path: '/a'}]"}}
    - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}
- kind: MutatingAdmissionPolicyBinding
  spec:
    policyName: p
    paramRef: {name: x, parameterNotFoundAction: Allow}
    matchResources: {resourceRules: *matches}
apiregistration.k8s.io/v1:
- kind: APIService
  metadata: {name: v1.runRUN.example.org}
  spec: {group: runRUN.example.org, version: v1, groupPriorityMinimum: 1, versionPriority: 1,
         insecureSkipTLSVerify: true, service: {namespace: default, name: missing}}
apiextensions.k8s.io/v1:
# What all versions have in common is stored once, in `spec`.
- kind: CustomResourceDefinition
  metadata: {name: widgets.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {plural: widgets, kind: Widget, shortNames: [wd]}
    versions:
    - &widget
      name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}
      additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size, priority: 1}]
      selectableFields: [{jsonPath: .spec.color}]
      schema:
        openAPIV3Schema:
          type: object
          properties:
            status: {type: object, properties: {size: {type: integer}}}
            spec:
              type: object
              x-kubernetes-validations: [{rule: self.size != 7}]
              properties:
                size: {type: integer, maximum: 9, default: 1}
                color: {type: string, enum: [red, blue]}
                JSONPath: {type: number, minimum: 0.5, nullable: true}
    - {<<: *widget, name: v1beta1, storage: false, deprecated: true, deprecationWarning: old}
# What differs is stored in each version.
- kind: CustomResourceDefinition
  metadata: {name: gadgets.example.com}
  spec:
    group: example.com
    scope: Cluster
    names: {plural: gadgets, kind: Gadget}
    conversion:
      strategy: Webhook
      webhook:
        conversionReviewVersions: [v1, v1beta1]
        clientConfig: {service: {namespace: default, name: convert, path: /convert}}
    versions:
    - *widget
    - name: v2
      served: false
      storage: false
      additionalPrinterColumns: [{name: Age, type: date, jsonPath: .metadata.creationTimestamp}]
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
example.com/v1:
- {kind: Widget, spec: {color: red}}
