describe:
- apiVersion: v1
  kind: Service
  metadata: {name: web, namespace: shop, uid: s-1}
  spec:
    type: LoadBalancer
    selector: {app: web}
    ipFamilyPolicy: PreferDualStack
    ipFamilies: [IPv4, IPv6]
    clusterIP: 10.96.0.9
    clusterIPs: [10.96.0.9, "fd01::9"]
    externalIPs: [192.0.2.7, 192.0.2.8]
    loadBalancerIP: 192.0.2.9
    loadBalancerSourceRanges: [198.51.100.0/24, 203.0.113.0/24]
    sessionAffinity: None
    externalTrafficPolicy: Local
    internalTrafficPolicy: Cluster
    healthCheckNodePort: 30001
    trafficDistribution: PreferClose
    ports: [{name: http, port: 80, targetPort: 8080, nodePort: 30080, protocol: TCP, appProtocol: http}, {port: 53, targetPort: dns, protocol: UDP}]
  status: {loadBalancer: {ingress: [{ip: 192.0.2.9, ipMode: VIP}, {hostname: lb.example.com}]}}
- {apiVersion: v1, kind: Service, metadata: {name: alias, namespace: shop, uid: s-2}, spec: {type: ExternalName, externalName: example.com, ports: [{port: 1, protocol: TCP}]}}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: web-a, namespace: shop, uid: e-1, labels: {kubernetes.io/service-name: web}}
  addressType: IPv6
  ports: [{name: http, port: 8080, protocol: TCP}]
  endpoints:
  - {addresses: ["fd00::1", "fd00::11"], conditions: {ready: true}, hostname: a, targetRef: {kind: Pod, name: a}, nodeName: n1, zone: west}
  - {addresses: ["fd00::2"], conditions: {ready: false}}
  - {addresses: ["fd00::3"]}
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: any, namespace: shop, uid: e-2}, addressType: IPv4, ports: [{name: "", protocol: TCP}]}
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: bare, namespace: shop, uid: e-3}, addressType: IPv4}
- apiVersion: v1
  kind: Endpoints
  metadata: {name: web, namespace: shop, uid: e-4}
  subsets:
  - {addresses: [{ip: 10.0.0.1}, {ip: 10.0.0.2}], ports: [{port: 80, protocol: TCP}, {name: dns, port: 53, protocol: UDP}]}
  - {notReadyAddresses: [{ip: 10.0.0.3}]}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: web, namespace: shop, uid: i-1, annotations: {a: b}}
  spec:
    ingressClassName: edge
    defaultBackend: {resource: {kind: Bucket, name: static}}
    tls: [{hosts: [a.example.com, b.example.com], secretName: tls}, {hosts: [c.example.com]}]
    rules:
    - {host: a.example.com, http: {paths: [{path: /, backend: {service: {name: web, port: {number: 80}}}}, {path: /gone, backend: {service: {name: gone, port: {name: http}}}}]}}
    - {host: skipped.example.com}
    - {http: {paths: [{backend: {service: {name: web, port: {name: http}}}}]}}
  status: {loadBalancer: {ingress: [{hostname: lb.example.com}, {ip: 192.0.2.9}, {ip: 192.0.2.9}]}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: bare, namespace: shop, uid: i-2}}
- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: edge, uid: i-3}, spec: {controller: example.com/edge, parameters: {apiGroup: example.com, kind: Settings, name: edge}}}
- {apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: main, uid: c-1}, spec: {cidrs: [10.96.0.0/16, "fd01::/108"]}, status: {conditions: [{type: Ready, status: "True", lastTransitionTime: "2026-01-02T03:04:05Z", reason: Fine, message: ready}]}}
- {apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 10.96.0.9, uid: c-2}, spec: {parentRef: {resource: services, namespace: shop, name: web}}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: web, namespace: shop, creationTimestamp: "2026-01-02T03:04:05Z"}
  spec:
    podSelector: {matchLabels: {app: web}}
    policyTypes: [Ingress, Egress]
    ingress:
    - ports: [{port: 80}, {port: 1000, endPort: 2000, protocol: UDP}, {protocol: TCP}]
      from: [{podSelector: {}, namespaceSelector: {matchLabels: {team: a}}}, {ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16, 10.2.0.0/16]}}]
    - {}
    egress: [{to: [{podSelector: {matchLabels: {app: db}}}]}, {}]
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny, namespace: shop, creationTimestamp: "2026-07-02T03:04:05Z"}, spec: {podSelector: {}, policyTypes: [Egress]}}
related:
- {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: web-b, namespace: shop, labels: {kubernetes.io/service-name: web}}, addressType: IPv4, endpoints: [{addresses: [10.0.0.1]}, {addresses: [10.0.0.2]}, {addresses: [10.0.0.3]}]}
