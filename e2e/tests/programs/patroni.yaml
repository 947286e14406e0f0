apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: patroni}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: patroni}
rules:
- {apiGroups: [""], resources: [endpoints, pods, services], verbs: [create, get, list, patch, update, watch]}
---
# Patroni writes this Service's Endpoints, which are also its leader lock.
apiVersion: v1
kind: Service
metadata: {name: db, labels: {cluster-name: db}}
spec: {ports: [{name: postgresql, port: 5432}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni}
data:
  patroni.yml: |
    scope: db
    kubernetes: {namespace: default, use_endpoints: true, labels: {name: db}, ports: [{name: postgresql, port: 5432}]}
    restapi: {listen: "0.0.0.0:8008"}
    bootstrap:
      dcs: {synchronous_mode: true, loop_wait: 2, ttl: 30}
    postgresql:
      listen: 0.0.0.0:5432
      bin_dir: /usr/lib/postgresql/17/bin
      data_dir: /data/pg
      pgpass: /data/pgpass
      parameters: {unix_socket_directories: /tmp}
      authentication: {superuser: {username: postgres, password: test}, replication: {username: standby, password: test}}
      pg_hba: [local all all trust, host all all all scram-sha-256, host replication all all scram-sha-256]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector: {matchLabels: {name: db}}
  template:
    metadata: {labels: {name: db, cluster-name: db}}
    spec:
      securityContext: {runAsUser: 1000}
      containers:
      - name: patroni
        image: patroni:1
        command: [patroni, /config/patroni.yml]
        env:
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
        readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]
      volumes: [{name: data, emptyDir: {}}, {name: config, configMap: {name: patroni}}]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  containers:
  - name: client
    image: patroni:1
    command: [sleep, "3600"]
    env: [{name: PGUSER, value: postgres}, {name: PGPASSWORD, value: test}, {name: PGCONNECT_TIMEOUT, value: "5"}]
