# The CRDs of k3s and Traefik without their schemas, one of the user, and the server's Node.
apiVersion: v1
kind: List
items:
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: helmcharts.helm.cattle.io}
  spec:
    group: helm.cattle.io
    scope: Namespaced
    names: {kind: HelmChart, plural: helmcharts}
    versions:
    - &v1
      name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: helmchartconfigs.helm.cattle.io}
  spec:
    group: helm.cattle.io
    scope: Namespaced
    names: {kind: HelmChartConfig, plural: helmchartconfigs}
    versions: [*v1]
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: middlewares.traefik.io}
  spec:
    group: traefik.io
    scope: Namespaced
    names: {kind: Middleware, plural: middlewares}
    versions: [{<<: *v1, name: v1alpha1}]
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: tlsstores.traefik.io}
  spec:
    group: traefik.io
    scope: Namespaced
    names: {kind: TLSStore, plural: tlsstores}
    versions: [{<<: *v1, name: v1alpha1}]
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: widgets.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {kind: Widget, plural: widgets}
    versions:
    - <<: *v1
      schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer, maximum: 9}}}}
- apiVersion: v1
  kind: Node
  metadata:
    name: pi
    labels: {kubernetes.io/hostname: pi, kubernetes.io/os: linux}
    annotations: {k3s.io/node-args: '["server"]'}
  status:
    allocatable: {cpu: "4", memory: 8Gi, pods: "110"}
    conditions: [{type: Ready, status: "True"}]
- apiVersion: v1
  kind: Namespace
  metadata: {name: strict, labels: {pod-security.kubernetes.io/enforce: restricted}}
