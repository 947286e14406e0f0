# More objects for objects.yaml: some that knarr refuses, and similar ones that it does not.
/registry/pods/default/vpn:
  apiVersion: v1
  kind: Pod
  metadata: {name: vpn, namespace: default, uid: vpn}
  spec:
    nodeName: pi
    securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: "1"}]}
    containers: &containers [{name: main, image: busybox:1}]
/registry/pods/default/tuned:
  apiVersion: v1
  kind: Pod
  metadata: {name: tuned, namespace: default, uid: tuned}
  spec:
    nodeName: pi
    securityContext: {sysctls: [{name: net.core.somaxconn, value: "1024"}]}
    containers: *containers
/registry/pods/default/iscsi:
  apiVersion: v1
  kind: Pod
  metadata: {name: iscsi, namespace: default, uid: iscsi}
  spec:
    nodeName: pi
    containers: [{name: main, image: busybox:1, volumeMounts: [{name: disk, mountPath: /disk}]}]
    volumes: [{name: disk, iscsi: {targetPortal: nas, iqn: iqn.2026-01.example:a, lun: 0}}]
/registry/services/specs/default/git:
  apiVersion: v1
  kind: Service
  metadata: {name: git, namespace: default, uid: git}
  spec: {type: LoadBalancer, clusterIP: 10.43.0.22, ports: [{port: 22, nodePort: 30022}]}
/registry/helm.cattle.io/helmcharts/default/grafana:
  apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata: {name: grafana, namespace: default, uid: grafana}
  spec: {chart: grafana}
/registry/helm.cattle.io/helmcharts/kube-system/static:
  apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata: {name: static, namespace: kube-system, uid: static}
  spec: {chart: "https://%{KUBERNETES_API}%/static/charts/own.tgz"}
/registry/configmaps/kube-system/coredns-custom:
  apiVersion: v1
  kind: ConfigMap
  metadata: {name: coredns-custom, namespace: kube-system, uid: custom}
  data: {own.server: "own.example {\n  etcd\n}"}
/registry/cronjobs/default/nightly:
  apiVersion: batch/v1
  kind: CronJob
  metadata: {name: nightly, namespace: default, uid: nightly}
  spec:
    schedule: "@yearly"
    jobTemplate:
      spec:
        template: {spec: {restartPolicy: Never, priorityClassName: missing, containers: *containers}}
/registry/daemonsets/default/windows:
  apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: windows, namespace: default, uid: windows}
  spec:
    selector: {matchLabels: {app: windows}}
    template:
      metadata: {labels: {app: windows}}
      spec: {os: {name: windows}, nodeSelector: {kubernetes.io/os: windows}, containers: *containers}
/registry/ingress/default/snippet:
  apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata:
    name: snippet
    namespace: default
    uid: snippet
    annotations: {nginx.ingress.kubernetes.io/configuration-snippet: deny all;}
  spec: {ingressClassName: traefik, defaultBackend: {service: {name: web, port: {number: 80}}}}
/registry/ingress/default/foreign:
  apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: foreign, namespace: default, uid: foreign}
  spec: {ingressClassName: haproxy, defaultBackend: {service: {name: web, port: {number: 80}}}}
/registry/ingressclasses/haproxy:
  apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata:
    name: haproxy
    uid: haproxy
    creationTimestamp: "2025-01-01T00:00:00Z"
    annotations: {ingressclass.kubernetes.io/is-default-class: "true"}
  spec: {controller: haproxy.org/ingress-controller}
/registry/storageclasses/replicated:
  apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata:
    name: replicated
    uid: replicated
    creationTimestamp: "2025-01-01T00:00:00Z"
    annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  provisioner: storage.example.com
