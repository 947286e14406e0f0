describe:
- apiVersion: v1
  kind: Pod
  metadata:
    name: web-1
    namespace: shop
    uid: pod-1
    labels: {app: web, tier: front}
    annotations:
      kubectl.kubernetes.io/last-applied-configuration: "{}"
      lines: "one\ntwo\n"
      long: 0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789-0123456789
      short: "red\e[31m"
    ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web, uid: rs-1, controller: true}]
  spec:
    priority: 0
    priorityClassName: normal
    runtimeClassName: sandboxed
    serviceAccountName: web
    nodeName: n1
    nodeSelector: {disk: ssd}
    schedulingGroup: {podGroupName: gang}
    securityContext: {seccompProfile: {type: Localhost, localhostProfile: pod.json}}
    resources: {limits: {cpu: "2"}}
    readinessGates: [{conditionType: Ready}, {conditionType: example.com/gate}]
    tolerations:
    - {key: zone, operator: Equal, value: west, effect: NoSchedule}
    - {key: drain, operator: Exists, effect: NoExecute, tolerationSeconds: 300}
    - {operator: Exists}
    topologySpreadConstraints:
    - {topologyKey: zone, maxSkew: 1, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
    - {topologyKey: host, maxSkew: 2, whenUnsatisfiable: ScheduleAnyway}
    initContainers:
    - name: init
      image: busybox
      command: [sh, -c, "echo a\necho b"]
      volumeDevices: [{name: raw, devicePath: /dev/b}, {name: raw, devicePath: /dev/a}]
    containers:
    - name: app
      image: web:1
      args: [--verbose]
      ports: [{name: http, containerPort: 80, protocol: TCP}, {containerPort: 53, hostPort: 53, protocol: UDP}]
      securityContext: {seccompProfile: {type: Localhost, localhostProfile: app.json}}
      resources: {limits: {memory: 1500Ki}, requests: {cpu: 250m, memory: 1Mi}}
      livenessProbe: {httpGet: {path: "health?x=1", port: http, scheme: HTTP}, timeoutSeconds: 1, periodSeconds: 10, successThreshold: 1, failureThreshold: 3}
      readinessProbe: {exec: {command: [cat, /ready]}, initialDelaySeconds: 5}
      startupProbe: {grpc: {port: 9000, service: ""}}
      envFrom: [{configMapRef: {name: settings, optional: true}}, {secretRef: {name: keys}, prefix: K_}]
      env:
      - {name: TEXT, value: "first\nsecond"}
      - {name: EMPTY}
      - {name: POD, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
      - {name: UID, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.uid}}}
      - {name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: "0"}}}
      - {name: CPU, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}
      - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Mi}}}
      - {name: KEY, valueFrom: {secretKeyRef: {name: keys, key: a}}}
      - {name: MODE, valueFrom: {configMapKeyRef: {name: settings, key: b, optional: true}}}
      volumeMounts: [{name: data, mountPath: /var, subPath: a b}, {name: etc, mountPath: /etc, readOnly: true}]
    - name: proxy
      image: proxy:2
      ports: [{containerPort: 8080, protocol: TCP}]
      livenessProbe: {tcpSocket: {port: 8080}}
      readinessProbe: {httpGet: {host: "::1", port: 8080, scheme: HTTPS}}
    ephemeralContainers: [{name: debug, image: busybox}]
  status:
    phase: Running
    reason: Resized
    message: on its way
    hostIP: 192.0.2.1
    podIP: 10.0.0.5
    podIPs: [{ip: 10.0.0.5}, {ip: "fd00::5"}]
    nominatedNodeName: n2
    startTime: "2026-03-04T23:06:07Z"
    qosClass: Burstable
    conditions: [{type: Ready, status: "True"}, {type: PodScheduled, status: "True"}]
    initContainerStatuses:
    - {name: init, containerID: "cri://1", imageID: "sha256:1", ready: true, restartCount: 0, state: {terminated: {reason: Completed, exitCode: 0}}}
    containerStatuses:
    - name: app
      ready: true
      restartCount: 2
      state: {running: {startedAt: "2026-03-05T01:00:00Z"}}
      lastState: {terminated: {reason: Error, message: killed, exitCode: 137, signal: 9, startedAt: "2026-03-05T00:00:00Z", finishedAt: "2026-03-05T00:30:00Z"}}
    - {name: proxy, ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull}}}
- apiVersion: v1
  kind: Pod
  metadata:
    name: mirror
    namespace: shop
    uid: pod-2
    annotations: {kubernetes.io/config.mirror: static-1}
    deletionTimestamp: "2026-11-01T00:00:00Z"
    deletionGracePeriodSeconds: 30
  spec:
    containers: [{name: app, image: web:1, resources: {limits: {cpu: "1", memory: 1Gi}, requests: {cpu: "1", memory: 1Gi}}}]
  status: {phase: Pending}
- apiVersion: v1
  kind: Pod
  metadata: {name: volumes, namespace: shop, uid: pod-3}
  spec:
    containers: [{name: app, image: web:1}]
    volumes:
    - {name: a, hostPath: {path: /srv, type: ""}}
    - {name: b, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
    - {name: b0, emptyDir: {sizeLimit: "0"}}
    - {name: c, gcePersistentDisk: {pdName: pd, fsType: ext4, partition: 1, readOnly: true}}
    - {name: d, awsElasticBlockStore: {volumeID: vol, fsType: xfs}}
    - {name: e, gitRepo: {repository: repo, revision: main}}
    - {name: f, secret: {secretName: keys}}
    - {name: g, configMap: {name: settings, optional: true}}
    - {name: h, nfs: {server: nas, path: /export}}
    - {name: i, iscsi: {targetPortal: portal, iqn: iqn, lun: 2, iscsiInterface: default, fsType: xfs, portals: [p1, p2], chapAuthDiscovery: true, secretRef: {name: chap}}}
    - {name: j, glusterfs: {endpoints: gluster, path: vol}}
    - {name: k, persistentVolumeClaim: {claimName: data}}
    - name: l
      ephemeral:
        volumeClaimTemplate:
          metadata: {labels: {a: "1", b: "2"}, annotations: {c: "3", d: "4\n5"}}
          spec: {storageClassName: fast, volumeMode: Filesystem, dataSource: {kind: PersistentVolumeClaim, name: data}}
    - {name: l0, ephemeral: {volumeClaimTemplate: {spec: {}}}}
    - {name: m, rbd: {monitors: [m1], image: img, fsType: xfs, pool: rbd, user: admin, keyring: /k}}
    - {name: n0, quobyte: {registry: reg, volume: vol}}
    - {name: o, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: cpu, resourceFieldRef: {resource: limits.cpu}}]}}
    - {name: p, azureDisk: {diskName: disk, diskURI: uri, kind: Shared, fsType: ext4, cachingMode: None, readOnly: false}}
    - {name: q, vsphereVolume: {volumePath: vmdk, fsType: xfs, storagePolicyName: gold}}
    - {name: r, cinder: {volumeID: vol, fsType: xfs}}
    - {name: s, photonPersistentDisk: {pdID: pd, fsType: xfs}}
    - {name: t, portworxVolume: {volumeID: vol}}
    - {name: u, scaleIO: {gateway: gw, system: sys, protectionDomain: dom, storagePool: pool, storageMode: thin, volumeName: vol, fsType: xfs, secretRef: {name: s}}}
    - {name: v, cephfs: {monitors: [m1, m2], path: /, user: admin, secretFile: /s}}
    - {name: w, storageos: {volumeName: vol, volumeNamespace: ns, fsType: xfs}}
    - {name: x, fc: {targetWWNs: [w1, w2], lun: 0, fsType: xfs}}
    - {name: y0, azureFile: {secretName: s, shareName: share}}
    - {name: z, flexVolume: {driver: flex, fsType: xfs, options: {b: "2", a: "1"}}}
    - {name: za, flocker: {datasetName: set, datasetUUID: id}}
    - {name: zb, projected: {sources: [{serviceAccountToken: {path: token, expirationSeconds: 3607}}, {configMap: {name: ca}}, {secret: {name: keys, optional: true}}, {downwardAPI: {}}]}}
    - {name: zc, csi: {driver: csi.example.com, volumeAttributes: {a: "1", b: "2"}}}
    - {name: zd, image: {reference: model:1, pullPolicy: Always}}
    - {name: ze}
related:
- {apiVersion: v1, kind: Event, metadata: {name: a, namespace: shop}, involvedObject: {name: web-1, namespace: shop, uid: pod-1, fieldPath: "spec.containers{app}"}, type: Warning, reason: BackOff, message: " restarting \e[2J\n", source: {component: kubelet}, count: 4, firstTimestamp: "2026-10-01T00:00:00Z", lastTimestamp: "2026-11-01T00:00:00Z"}
- {apiVersion: v1, kind: Event, metadata: {name: b, namespace: shop}, involvedObject: {name: web-1, namespace: shop, uid: pod-1}, type: Normal, reason: Pulled, message: done, count: 1, firstTimestamp: "2026-10-15T00:00:00Z", lastTimestamp: "2026-10-15T00:00:00Z"}
- {apiVersion: v1, kind: Event, metadata: {name: c, namespace: shop}, involvedObject: {name: web-1, namespace: shop, uid: pod-1}, type: Normal, reason: Scheduled, message: assigned, reportingComponent: scheduler, eventTime: "2026-09-01T00:00:00.000000Z", series: {count: 3, lastObservedTime: "2026-09-10T00:00:00.000000Z"}}
- {apiVersion: v1, kind: Event, metadata: {name: d, namespace: shop}, involvedObject: {name: mirror, namespace: shop, uid: static-1}, type: Normal, reason: Started}
