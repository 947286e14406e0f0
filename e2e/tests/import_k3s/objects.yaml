# A k3s server with one application, in the form that its controllers leave. `@` is the test's folder.
/registry/namespaces/default: {apiVersion: v1, kind: Namespace, metadata: {name: default, uid: n1}}
/registry/minions/pi:
  apiVersion: v1
  kind: Node
  metadata:
    name: pi
    uid: node
    finalizers: [wrangler.cattle.io/node]
    labels: {kubernetes.io/hostname: pi, disk: ssd}
    annotations:
      k3s.io/node-args: '["server","--token","********","--node-label","disk=ssd","--docker"]'
  spec: {podCIDR: 10.42.0.0/24, podCIDRs: [10.42.0.0/24], providerID: "k3s://pi"}
  status:
    allocatable: {cpu: "4", memory: 8Gi, pods: "110"}
    conditions: [{type: Ready, status: "True"}]
    nodeInfo: {kubeletVersion: v1.35.1+k3s1}
/registry/serviceaccounts/default/robot:
  {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: default, uid: robot}}
/registry/secrets/default/password:
  {apiVersion: v1, kind: Secret, metadata: {name: password, namespace: default, uid: s}, data: {k: dg==}}
/registry/configmaps/default/deleted:
  {apiVersion: v1, kind: ConfigMap, metadata: {name: deleted, namespace: default, uid: d}}
/registry/persistentvolumes/pvc-claim:
  apiVersion: v1
  kind: PersistentVolume
  metadata:
    name: pvc-claim
    uid: volume
    annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}
  spec:
    accessModes: [ReadWriteOnce]
    capacity: {storage: 1Gi}
    claimRef: {kind: PersistentVolumeClaim, namespace: default, name: data, uid: claim}
    local: {path: "@k3s/storage/pvc-claim_default_data"}
    nodeAffinity:
      required:
        nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [pi]}]}]
    persistentVolumeReclaimPolicy: Delete
    storageClassName: local-path
  status: {phase: Bound}
/registry/persistentvolumeclaims/default/data:
  apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default, uid: claim, annotations: {pv.kubernetes.io/bind-completed: "yes"}}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: 1Gi}}
    storageClassName: local-path
    volumeName: pvc-claim
  status: {phase: Bound}
/registry/pods/default/shop:
  apiVersion: v1
  kind: Pod
  metadata: {name: shop, namespace: default, uid: 0f8e1d52-6c1a-4b7e-9d35-2a4c8b6e7f10}
  spec:
    nodeName: pi
    terminationGracePeriodSeconds: 0
    containers:
    - name: main
      image: busybox:1
      command: [sleep, "1000"]
      volumeMounts: [{name: data, mountPath: /data, readOnly: true}]
    volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  status:
    phase: Running
    podIP: 10.42.0.7
    containerStatuses:
    - {name: main, containerID: "containerd://00", image: busybox:1, ready: true, state: {running: {}}}
/registry/storageclasses/local-path:
  apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata:
    name: local-path
    uid: class
    annotations:
      objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
      objectset.rio.cattle.io/owner-name: local-storage
  provisioner: rancher.io/local-path
/registry/services/specs/kube-system/kube-dns:
  apiVersion: v1
  kind: Service
  metadata:
    name: kube-dns
    namespace: kube-system
    uid: dns
    annotations:
      objectset.rio.cattle.io/owner-gvk: k3s.cattle.io/v1, Kind=Addon
      objectset.rio.cattle.io/owner-name: coredns
  spec: {clusterIP: 10.43.0.10, clusterIPs: [10.43.0.10], selector: {k8s-app: kube-dns}, ports: [{port: 53}]}
/registry/ipaddresses/10.43.0.10:
  apiVersion: networking.k8s.io/v1
  kind: IPAddress
  metadata: {name: 10.43.0.10, uid: address}
  spec: {parentRef: {resource: services, namespace: kube-system, name: kube-dns}}
