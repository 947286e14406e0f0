apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
- {apiGroups: [""], resources: [endpoints, nodes, nodes/metrics, pods, services], verbs: [get, list, watch]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus}
data:
  prometheus.yml: |
    global: {scrape_interval: 5s}
    scrape_configs:
    - job_name: apiserver
      scheme: https
      kubernetes_sd_configs: [{role: endpoints}]
      bearer_token_file: &token /var/run/secrets/kubernetes.io/serviceaccount/token
      tls_config: {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
      relabel_configs: [{source_labels: [__meta_kubernetes_service_name], regex: kubernetes, action: keep}]
    - job_name: kubelet
      scheme: https
      kubernetes_sd_configs: [{role: node}]
      bearer_token_file: *token
      tls_config: {insecure_skip_verify: true}
    - job_name: cadvisor
      scheme: https
      metrics_path: /metrics/cadvisor
      kubernetes_sd_configs: [{role: node}]
      bearer_token_file: *token
      tls_config: {insecure_skip_verify: true}
    - job_name: pods
      kubernetes_sd_configs: [{role: pod}]
---
apiVersion: v1
kind: Service
metadata: {name: prometheus}
spec: {selector: {name: prometheus}, ports: [{port: 80, targetPort: 9090}]}
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus, labels: {name: prometheus}}
spec:
  containers:
  - name: prometheus
    image: tools:1
    command: [/programs/prometheus, --config.file=/config/prometheus.yml, --storage.tsdb.path=/data]
    ports: [{containerPort: 9090}]
    volumeMounts: [{name: programs, mountPath: /programs}, {name: config, mountPath: /config}]
  volumes:
  - {name: programs, hostPath: {path: $PROGRAMS/conda/bin}}
  - {name: config, configMap: {name: prometheus}}
