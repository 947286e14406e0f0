apiVersion: v1
kind: Pod
metadata: {name: box, labels: {app: box, tier: front}}
spec:
  automountServiceAccountToken: false
  containers:
  - {name: main, image: busybox:1, resources: {limits: {memory: 64Mi}}}
  - {name: side, image: busybox:2}
