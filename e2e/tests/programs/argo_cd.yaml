# Argo CD without its API server, and a Git server.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: applications.argoproj.io}
spec:
  group: argoproj.io
  names: {kind: Application, plural: applications}
  scope: Namespaced
  versions:
  - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: appprojects.argoproj.io}
spec:
  group: argoproj.io
  names: {kind: AppProject, plural: appprojects}
  scope: Namespaced
  versions:
  - {name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cm, labels: {app.kubernetes.io/part-of: argocd}}
---
apiVersion: v1
kind: Secret
metadata: {name: argocd-secret, labels: {app.kubernetes.io/part-of: argocd}}
stringData: {server.secretkey: test}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: repository}
data:
  settings.yaml: "{apiVersion: v1, kind: ConfigMap, metadata: {name: app}, data: {from: git}}"
  deployment.yaml: |
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: app}
    spec:
      selector: {matchLabels: {name: app}}
      template:
        metadata: {labels: {name: app}}
        spec: {containers: [{name: app, image: "busybox:1", command: [sleep, "3600"]}]}
---
apiVersion: v1
kind: Service
metadata: {name: git}
spec: {selector: {name: git}, ports: [{port: 9418}]}
---
apiVersion: v1
kind: Pod
metadata: {name: git, labels: {name: git}}
spec:
  containers:
  - name: git
    image: tools:1
    workingDir: /data/app
    command: [sh, -ec]
    args:
    - |
      git config --global user.name test; git config --global user.email test@example.com
      git init -b main; cp /repository/*.yaml .; git add .; git commit -m Create
      exec git daemon --export-all --base-path=/data
    readinessProbe: {tcpSocket: {port: 9418}, periodSeconds: 1}
    volumeMounts: [{name: repository, mountPath: /repository}]
  volumes: [{name: repository, configMap: {name: repository}}]
---
apiVersion: v1
kind: Pod
metadata: {name: argocd}
spec:
  containers:
  - {name: redis, image: "tools:1", command: [redis-server, --save, ""]}
  - name: repo-server
    image: tools:1
    command: [/programs/argocd, --redis=localhost:6379, --disable-tls]
    env: [{name: ARGOCD_BINARY_NAME, value: argocd-repo-server}, {name: ARGOCD_GPG_ENABLED, value: "false"}]
    readinessProbe: {httpGet: {path: /healthz, port: 8084}, periodSeconds: 1}
    volumeMounts: [{name: programs, mountPath: /programs}]
  - name: controller
    image: tools:1
    command: [/programs/argocd, --redis=localhost:6379, --repo-server=localhost:8081, --repo-server-plaintext]
    env: [{name: ARGOCD_BINARY_NAME, value: argocd-application-controller}]
    volumeMounts: [{name: programs, mountPath: /programs}]
  volumes: [{name: programs, hostPath: {path: $PROGRAMS/conda/bin}}]
