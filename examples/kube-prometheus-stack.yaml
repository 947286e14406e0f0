# Values for the chart kube-prometheus-stack 88.5; see docs/operate/monitoring.md.
# Start all servers and agents with --component-bind-address 0.0.0.0.

# These components have no Pods for a Service to select. Their rules and dashboards stay enabled.
kubeControllerManager: &without-pods
  service: {enabled: false}
  serviceMonitor: {enabled: false}
kubeScheduler: *without-pods
kubeProxy: *without-pods
kubeEtcd: *without-pods
# The kubelet exports the DNS metrics.
coreDns: *without-pods

prometheus:
  prometheusSpec:
    additionalScrapeConfigs:
      - job_name: kube-controller-manager
        scheme: https
        authorization: &token
          credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
        tls_config: {insecure_skip_verify: true}
        kubernetes_sd_configs: &servers
          - role: endpointslice
            namespaces: {names: [default]}
            selectors: [{role: endpointslice, field: metadata.name=kubernetes}]
        relabel_configs:
          - {source_labels: [__address__], regex: '(.+):\d+', target_label: __address__, replacement: '$1:10257'}
      - job_name: kube-scheduler
        scheme: https
        authorization: *token
        tls_config: {insecure_skip_verify: true}
        kubernetes_sd_configs: *servers
        relabel_configs:
          - {source_labels: [__address__], regex: '(.+):\d+', target_label: __address__, replacement: '$1:10259'}
      - job_name: kube-proxy
        kubernetes_sd_configs: [{role: node}]
        relabel_configs:
          - {source_labels: [__address__], regex: '(.+):\d+', target_label: __address__, replacement: '$1:10249'}
      # The API server exports the metrics of its store.
      - job_name: kube-etcd
        scheme: https
        authorization: *token
        tls_config:
          ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
          server_name: kubernetes
        kubernetes_sd_configs: *servers
        metric_relabel_configs:
          - {source_labels: [__name__], regex: (etcd|process)_.+, action: keep}

# The store's size includes history, which is trimmed as needed and is not fragmentation.
defaultRules:
  disabled:
    etcdDatabaseHighFragmentationRatio: true
    etcdDatabaseQuotaLowSpace: true
    etcdExcessiveDatabaseGrowth: true
additionalPrometheusRulesMap:
  knarr:
    groups:
      - name: knarr
        rules:
          - alert: KnarrStoreAlmostFull
            expr: knarr_store_live_bytes / knarr_store_budget_bytes > 0.8
            for: 10m
            labels: {severity: critical}
            annotations: {summary: The objects use over 80% of the store's memory budget.}

# The chart's rules recognize the links of Pods only by the prefix veth.
prometheus-node-exporter:
  prometheus:
    monitor:
      metricRelabelings:
        - {sourceLabels: [device], regex: 'kn.{12}', action: drop}
