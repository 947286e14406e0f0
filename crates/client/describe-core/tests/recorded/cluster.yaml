describe:
- apiVersion: v1
  kind: Node
  metadata: {name: n1, uid: n-1, creationTimestamp: "2026-01-02T03:04:05Z", labels: {node-role.kubernetes.io/worker: "", kubernetes.io/role: edge}}
  spec: {unschedulable: true, podCIDR: 10.0.0.0/24, podCIDRs: [10.0.0.0/24, "fd00::/64"], providerID: "metal://1", taints: [{key: b, value: c, effect: NoSchedule}, {key: z, effect: NoExecute}]}
  status:
    conditions: [{type: Ready, status: "True", lastHeartbeatTime: "2026-01-02T03:04:05Z", lastTransitionTime: "2026-01-02T03:04:05Z", reason: KubeletReady, message: ready}]
    addresses: [{type: InternalIP, address: 192.0.2.1}, {type: Hostname, address: n1}]
    capacity: {cpu: "4", memory: 8Gi}
    allocatable: {cpu: 3500m, memory: 7Gi, pods: "110", hugepages-2Mi: 8Mi, example.com/gpu: "2"}
    nodeInfo: {machineID: m, systemUUID: s, bootID: b, kernelVersion: 6.18.0, osImage: Debian, operatingSystem: linux, architecture: amd64, containerRuntimeVersion: "knarr://0.2", kubeletVersion: v1.36.0}
- {apiVersion: v1, kind: Node, metadata: {name: bare, uid: n-2}}
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}, status: {phase: Active}}
- {apiVersion: v1, kind: Namespace, metadata: {name: empty}, status: {phase: Terminating, conditions: [{type: NamespaceContentRemaining, status: "True", lastTransitionTime: "2026-01-02T03:04:05Z", reason: SomeResourcesRemain, message: pods}]}}
- apiVersion: v1
  kind: ResourceQuota
  metadata: {name: compute, namespace: shop}
  spec: {scopes: [Terminating, PriorityClass, NotTerminating, BestEffort, NotBestEffort]}
  status: {hard: {cpu: "2", memory: 1Gi, pods: "10"}, used: {cpu: 250m, memory: "1048576"}}
- apiVersion: v1
  kind: LimitRange
  metadata: {name: limits, namespace: shop}
  spec: {limits: [{type: Container, min: {cpu: 10m}, max: {cpu: "2"}, defaultRequest: {cpu: 100m}, default: {cpu: "1"}, maxLimitRequestRatio: {cpu: "10"}}, {type: Pod, max: {memory: 1Gi}}]}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: shop, uid: m-1}, data: {a: "x\ty\nlonger\tz\r\n", b: ""}, binaryData: {c: AAEC}}
- {apiVersion: v1, kind: Secret, metadata: {name: token, namespace: shop}, type: kubernetes.io/service-account-token, data: {token: bm90LWEtdG9rZW4=, ca.crt: YQ==}}
- {apiVersion: v1, kind: Secret, metadata: {name: opaque, namespace: shop}, type: Opaque, data: {token: bm90LWEtdG9rZW4=}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: shop, uid: a-1}, imagePullSecrets: [{name: a}, {name: b}]}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high, uid: p-1}, value: 1000000, preemptionPolicy: Never, description: urgent work}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRole
  metadata: {name: reader}
  rules:
  - {apiGroups: ["", apps], resources: [pods/log, deployments], verbs: [list, get]}
  - {apiGroups: [apps], resources: [deployments], verbs: [get, watch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [b, a], verbs: [get]}
  - {nonResourceURLs: [/healthz], verbs: [get, post]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: none, namespace: shop}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: readers, namespace: shop}, roleRef: {kind: ClusterRole, name: reader}, subjects: [{kind: User, name: ida}, {kind: ServiceAccount, name: web, namespace: shop}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: nobody}, roleRef: {kind: ClusterRole, name: reader}}
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: ida, uid: r-1, creationTimestamp: "2026-01-02T03:04:05Z", labels: {a: b}}
  spec: {username: admin, signerName: example.com/signer, expirationSeconds: 86400, request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlJQmtEQ0NBVUlDQVFBd2daRXhDekFKQmdOVkJBWVRBazVQTVE0d0RBWURWUVFJREFWV2FXdGxiakVOTUFzRwpBMVVFQnd3RVQzTnNiekVPTUF3R0ExVUVDUXdGUzJGcElERXhEVEFMQmdOVkJCRU1CREF4TlRBeERUQUxCZ05WCkJBb01CR055WlhjeERUQUxCZ05WQkFvTUJHUmxZMnN4RERBS0JnTlZCQXNNQTJKdmR6RUtNQWdHQTFVRUJSTUIKTnpFTU1Bb0dBMVVFQXd3RGFXUmhNQ293QlFZREsyVndBeUVBaWxaamY0bTJEM0o2ZEVzbm1wTnVlQVFxN2lnYgpDUWk0emtJUDgrNEl5ZlNnZlRCN0Jna3Foa2lHOXcwQkNRNHhiakJzTUdvR0ExVWRFUVJqTUdHQ0RXRXVaWGhoCmJYQnNaUzVqYjIyQ0RXSXVaWGhoYlhCc1pTNWpiMjJCRDJsa1lVQmxlR0Z0Y0d4bExtTnZiWVlZYzNCcFptWmwKT2k4dlpYaGhiWEJzWlM1amIyMHZhV1JoaHdUQUFBSUJoeEQ5QUFBQUFBQUFBQUFBQUFBQUFBQUJNQVVHQXl0bApjQU5CQUJmQ2xPd3VsaVltbUxIbjhtS1NEOHFFOER6cklGZHNnN0ltYTR3WUV5RmNVaW56b3dEYWE2dUV5S1FlCkhJNTlJYkxMaDhwOGhpbkpyNUxJNVpmTmN3OD0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==}
  status: {conditions: [{type: Approved, status: "True"}, {type: Failed, status: "True"}], certificate: YQ==}
- apiVersion: example.com/v1
  kind: Widget
  metadata: {name: anvil, namespace: shop, uid: w-1, labels: {a: b}, generation: 2, managedFields: [{manager: smith}]}
  spec: {podCIDRs: [a, 1.5, [x]], hostIPAddress: null, baseUrl: u, x509Name: v, with-dash: true, snake_case: 1000000, TLS: {}, aB: 1, parts: [{name: horn, size: 1}, {name: face}]}
related:
- {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: n1, namespace: kube-node-lease}, spec: {holderIdentity: n1, renewTime: "2026-01-02T03:04:05.123456Z"}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: a}, spec: {nodeName: n1, driver: gpu.example.com, pool: {name: n1}, devices: [{name: a}, {name: b}]}}
- {apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: b}, spec: {nodeName: n1, driver: gpu.example.com, pool: {name: n1}, devices: [{name: c}]}}
- apiVersion: v1
  kind: Pod
  metadata: {name: resized, namespace: shop, creationTimestamp: "2026-11-01T00:00:00Z"}
  spec: {nodeName: n1, overhead: {cpu: 100m, memory: 64Mi}, containers: [{name: a, resources: {requests: {cpu: 250m, memory: 1Gi}, limits: {memory: 2Gi}}}]}
  status: {phase: Running, containerStatuses: [{name: a, resources: {requests: {cpu: "1"}}}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: gpu, namespace: lab}
  spec: {nodeName: n1, containers: [{name: a, resources: {requests: {example.com/gpu: "1", hugepages-2Mi: 2Mi}, limits: {cpu: "4", example.com/gpu: "1"}}}]}
- {apiVersion: v1, kind: Pod, metadata: {name: done, namespace: lab}, spec: {nodeName: n1}, status: {phase: Succeeded}}
- {apiVersion: v1, kind: Event, metadata: {name: a, namespace: default}, involvedObject: {kind: Node, name: n1, uid: n1}, type: Normal, reason: Starting}
- {apiVersion: v1, kind: Event, metadata: {name: b, namespace: default}, involvedObject: {kind: Node, name: n1, uid: n-1}, type: Normal, reason: RegisteredNode}
- {apiVersion: v1, kind: Event, metadata: {name: c, namespace: shop}, involvedObject: {kind: Widget, name: anvil, namespace: shop, uid: w-1}, type: Normal, reason: Forged}
