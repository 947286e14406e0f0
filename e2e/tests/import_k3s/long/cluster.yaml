# The objects of a k3s cluster. The test adds the Ingresses. A Pod's label `app` is its workload's name.
apiVersion: v1
kind: List
items:
- apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata:
    name: traefik
    namespace: kube-system
    annotations:
      objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
      objectset.rio.cattle.io/owner-name: traefik
  spec: {chart: traefik}
- apiVersion: helm.cattle.io/v1
  kind: HelmChartConfig
  metadata: {name: traefik, namespace: kube-system}
  spec: {valuesContent: "ports: {web: {forwardedHeaders: {trustedIPs: [127.0.0.2]}}}"}
- apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata: {name: shop, namespace: kube-system, finalizers: [wrangler.cattle.io/on-helm-chart-remove]}
  spec: {chart: shop, repo: "http://127.0.0.1:1", targetNamespace: default}
- apiVersion: v1
  kind: Secret
  metadata: {name: chart-values-shop, namespace: kube-system}
- {apiVersion: example.com/v1, kind: Widget, metadata: {name: small}, size: 3}

- apiVersion: traefik.io/v1alpha1
  kind: Middleware
  metadata: {name: office}
  spec: {ipAllowList: {sourceRange: [192.0.2.0/24]}}
- apiVersion: traefik.io/v1alpha1
  kind: Middleware
  metadata: {name: login}
  spec: {basicAuth: {secret: users}}
- apiVersion: v1
  kind: Secret
  metadata: {name: users}
  stringData: {users: "a:{SHA}6dcfXufJLW3J6S/9rRe4vUlBj5g="}
- apiVersion: traefik.io/v1alpha1
  kind: Middleware
  metadata: {name: plugin}
  spec: {plugin: {bouncer: {enabled: true}}}

- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata: {name: nginx}
  spec: {controller: k8s.io/ingress-nginx}
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: ingress-nginx-controller
    namespace: kube-system
    labels: &nginx {app.kubernetes.io/name: ingress-nginx, app.kubernetes.io/component: controller}
  data: {hide-headers: Server}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: ingress-nginx-controller, namespace: kube-system, labels: *nginx}
  spec:
    replicas: 0
    selector: {matchLabels: *nginx}
    template:
      metadata: {labels: *nginx}
      spec:
        containers:
        - {name: main, image: ingress-nginx, args: [--configmap=$(POD_NAMESPACE)/ingress-nginx-controller]}

- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, labels: {app: web}}
  spec:
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec: {containers: [{name: main, image: nginx:1}]}
- {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: vpn, labels: {app: vpn}}
  spec:
    selector: {matchLabels: {app: vpn}}
    template:
      metadata: {labels: {app: vpn}}
      spec:
        securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: "1"}]}
        containers: &containers [{name: main, image: busybox:1, command: [sleep, "1000"]}]
- apiVersion: batch/v1
  kind: Job
  metadata: {name: tuned, labels: {app: tuned}}
  spec:
    template:
      metadata: {labels: {app: tuned}}
      spec:
        restartPolicy: Never
        securityContext: {sysctls: [{name: net.core.somaxconn, value: "1024"}]}
        containers: *containers
- {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: spin}, handler: spin}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: wasm, labels: {app: wasm}}
  spec:
    selector: {matchLabels: {app: wasm}}
    template:
      metadata: {labels: {app: wasm}}
      spec: {runtimeClassName: spin, containers: *containers}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: root, namespace: strict, labels: {app: root}}
  spec:
    selector: {matchLabels: {app: root}}
    template:
      metadata: {labels: {app: root}}
      spec: {containers: *containers}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: policy}
  webhooks:
  - name: policy.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    clientConfig: {service: {namespace: default, name: policy}}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]
