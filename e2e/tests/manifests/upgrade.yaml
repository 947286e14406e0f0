# Applied with an earlier release. The fixtures in ../releases hold these objects.
apiVersion: v1
kind: ConfigMap
metadata: {name: note}
data: {say: first}
---
apiVersion: v1
kind: Pod
metadata: {name: batch}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes: [{name: o, emptyDir: {}}]
  containers:
  - name: c
    image: busybox:1
    command: [sh, -c, "echo run >> /o/runs; exec sleep 1000"]
    volumeMounts: [{name: o, mountPath: /o}]
---
apiVersion: v1
kind: Pod
metadata: {name: done}
spec:
  restartPolicy: Never
  containers: [{name: c, image: "busybox:1", command: [echo, finished]}]
---
apiVersion: v1
kind: Pod
metadata: {name: rich}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: note, configMap: {name: note}}]
  initContainers: [{name: init, image: "busybox:1", command: ["true"]}]
  containers:
  - name: c
    image: busybox:1
    command: [sh, -c, "until test -e /end; do sleep 1; done"]
    ports: [{containerPort: 80, hostPort: 8080}]
    resources: {limits: {cpu: 500m, memory: 64Mi}}
    volumeMounts: [{name: note, mountPath: /note}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      serviceAccountName: default
      terminationGracePeriodSeconds: 1
      containers: [{name: c, image: "busybox:1", command: [sleep, "1000"]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      serviceAccountName: default
      terminationGracePeriodSeconds: 1
      containers: [{name: c, image: "busybox:1", command: [sleep, "1000"]}]
  volumeClaimTemplates:
  - metadata: {name: v}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: c, image: "busybox:1", command: ["true"]}]
