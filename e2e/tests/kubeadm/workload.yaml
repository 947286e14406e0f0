apiVersion: v1
kind: ConfigMap
metadata: {name: NAME}
data: {value: first}
---
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec:
  selector: {app: NAME}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME}
spec:
  selector:
    matchLabels: {app: NAME}
  template:
    metadata:
      labels: {app: NAME}
    spec:
      terminationGracePeriodSeconds: 1
      volumes:
      - {name: config, configMap: {name: NAME}}
      - {name: disk, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory}}
      initContainers:
      - name: init
        image: busybox:1
        imagePullPolicy: Never
        command: [sh, -c, echo disk >>/disk/file; echo memory >>/memory/file]
        volumeMounts: [{name: disk, mountPath: /disk}, {name: memory, mountPath: /memory}]
      containers:
      - name: shell
        image: busybox:1
        imagePullPolicy: Never
        command: [sh, -c, echo started; sleep 10000; exit 1]
        resources: {requests: {cpu: 10m}, limits: {memory: 64Mi}}
        volumeMounts:
        - {name: config, mountPath: /config}
        - {name: disk, mountPath: /disk}
        - {name: memory, mountPath: /memory}
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
