describe:
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: csi, uid: v-1, finalizers: [kubernetes.io/pv-protection], annotations: {volume.beta.kubernetes.io/storage-class: beta}}
  spec:
    storageClassName: fast
    claimRef: {namespace: shop, name: data}
    persistentVolumeReclaimPolicy: Delete
    accessModes: [ReadWriteMany, ReadWriteOnce]
    volumeMode: Filesystem
    capacity: {storage: 1Gi}
    nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: zone, operator: In, values: [a, b]}, {key: ssd, operator: Exists}]}, {}]}}
    csi: {driver: csi.example.com, volumeHandle: vol-1}
  status: {phase: Bound, message: fine}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: local, uid: v-2, deletionTimestamp: "2026-11-01T00:00:00Z"}, spec: {local: {path: /mnt}}}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: rbd, uid: v-3}, spec: {rbd: {image: img, secretRef: {name: ceph, namespace: system}}}}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: gluster, uid: v-4}, spec: {glusterfs: {endpoints: gluster, path: vol}}}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: scaleio, uid: v-5}, spec: {scaleIO: {secretRef: {name: s, namespace: system}}}}
- {apiVersion: v1, kind: PersistentVolume, metadata: {name: azure, uid: v-6}, spec: {azureFile: {secretName: s, secretNamespace: system, shareName: share}}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: shop, uid: c-1, ownerReferences: [{kind: Pod, name: a, uid: p-a}, {kind: Pod, name: b, uid: p-b}]}
  spec: {storageClassName: fast, volumeName: csi, volumeMode: Filesystem, dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}}
  status: {phase: Bound, accessModes: [ReadOnlyMany, ReadWriteOncePod], capacity: {storage: 1Gi}, conditions: [{type: Resizing, status: "True", lastTransitionTime: "2026-01-02T03:04:05Z", message: growing}]}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: unbound, namespace: shop, uid: c-2}, status: {phase: Pending}}
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: fast, uid: s-1, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
  provisioner: csi.example.com
  parameters: {type: ssd}
  allowVolumeExpansion: true
  mountOptions: [noatime, discard]
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
  allowedTopologies: [{matchLabelExpressions: [{key: zone, values: [a, b]}, {key: rack}]}]
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: bare, uid: s-2}, provisioner: none}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: gold, uid: s-3}, driverName: csi.example.com, parameters: {iops: "900"}}
- {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: n1, uid: s-4, creationTimestamp: "2026-01-02T03:04:05Z"}, spec: {drivers: [{name: csi.example.com, nodeID: i-1, allocatable: {count: 8}, topologyKeys: [zone, rack]}, {name: other, nodeID: i-2}]}}
related:
- {apiVersion: v1, kind: Pod, metadata: {name: b, namespace: shop, uid: p-b}, spec: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}
- {apiVersion: v1, kind: Pod, metadata: {name: a, namespace: shop, uid: p-a}}
- {apiVersion: v1, kind: Pod, metadata: {name: c, namespace: shop, uid: p-c}}
