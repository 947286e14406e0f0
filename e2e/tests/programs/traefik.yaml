apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik}
rules:
- apiGroups: ["", discovery.k8s.io, networking.k8s.io]
  resources: [configmaps, endpointslices, ingressclasses, ingresses, nodes, secrets, services]
  verbs: [get, list, watch]
- {apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [update]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Service
metadata: {name: traefik}
spec: {selector: {name: traefik}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: traefik, labels: {name: traefik}}
spec:
  securityContext: {runAsUser: 65532}
  containers:
  - name: traefik
    image: tools:1
    command:
    - /programs/traefik
    - --global.checknewversion=false
    - --entrypoints.web.address=:80
    - --providers.kubernetesingress.ingressendpoint.ip=192.0.2.1
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
    volumeMounts: [{name: programs, mountPath: /programs}]
  volumes: [{name: programs, hostPath: {path: $PROGRAMS/conda/bin}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: app}
spec:
  ingressClassName: traefik
  rules:
  - host: app.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}]}
---
apiVersion: v1
kind: Service
metadata: {name: app}
spec: {selector: {name: one}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: one, labels: {name: one}}
spec: {containers: [{name: app, image: "busybox:1", command: [httpd, -f, -h, /etc]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: two, labels: {name: two}}
spec: {containers: [{name: app, image: "busybox:1", command: [httpd, -f, -h, /etc]}]}
