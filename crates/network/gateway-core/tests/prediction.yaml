# The objects of a k3s cluster with Traefik and ingress-nginx. An Ingress's `host` is expanded to a
# rule for the Service `web`.
- {kind: IngressClass, apiVersion: networking.k8s.io/v1, metadata: {name: haproxy}, spec: {controller: haproxy.org/x}}
- {kind: Ingress, metadata: {name: foreign}, host: foreign, spec: {ingressClassName: haproxy}}
- {kind: Ingress, metadata: {name: classless}, host: classless, spec: {}}
- {kind: Ingress, metadata: {name: fine, creationTimestamp: "2020"}, host: fine, spec: {ingressClassName: traefik}}
- {kind: Ingress, metadata: {name: second, namespace: b, creationTimestamp: "2021"}, host: fine, spec: {ingressClassName: nginx}}
- {kind: Ingress, metadata: {name: vpn, annotations: {traefik.ingress.kubernetes.io/router.entrypoints: vpn}}, host: vpn, spec: {ingressClassName: traefik}}
- {kind: Ingress, metadata: {name: sso, annotations: {traefik.ingress.kubernetes.io/router.middlewares: a-sso@kubernetescrd}}, host: sso, spec: {ingressClassName: traefik}}
- {kind: Middleware, apiVersion: traefik.containo.us/v1alpha1, metadata: {name: sso}, spec: {forwardAuth: {}}}
- {kind: Ingress, metadata: {name: gzip, annotations: {traefik.ingress.kubernetes.io/router.middlewares: a-gzip@kubernetescrd}}, host: gzip, spec: {ingressClassName: traefik}}
- {kind: Middleware, apiVersion: traefik.io/v1alpha1, metadata: {name: gzip}, spec: {compress: {}}}
- {kind: Ingress, metadata: {name: buffers, annotations: {nginx.ingress.kubernetes.io/proxy-buffering: "on"}}, host: buffers, spec: {ingressClassName: nginx}}
- {kind: Ingress, metadata: {name: no-secret}, host: no-secret, spec: {ingressClassName: nginx, tls: [{hosts: [no-secret]}]}}
# The certificate is for *.w.example.
- {kind: Secret, apiVersion: v1, metadata: {name: wild}, type: kubernetes.io/tls, data: {tls.crt: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJSakNCK2FBREFnRUNBaFFRendSTEVWSEtEVHpoNm5qYTRrSWpKdUMzOWpBRkJnTXJaWEF3RERFS01BZ0cKQTFVRUF3d0JkekFnRncweU5qRXlNekF4TWpVeU16RmFHQTh5TVRJMk1USXdOakV5TlRJek1Wb3dEREVLTUFnRwpBMVVFQXd3QmR6QXFNQVVHQXl0bGNBTWhBRTVWTWFCd2V1R25EZlo4RGp3VTdDQllsTWdwNndaRWt0Qm5KOHhBClhYeE1vMnN3YVRBZEJnTlZIUTRFRmdRVXU5NW51RnVBaW9XVGlsSFIwbFBic1N6VVJlMHdId1lEVlIwakJCZ3cKRm9BVXU5NW51RnVBaW9XVGlsSFIwbFBic1N6VVJlMHdEd1lEVlIwVEFRSC9CQVV3QXdFQi96QVdCZ05WSFJFRQpEekFOZ2dzcUxuY3VaWGhoYlhCc1pUQUZCZ01yWlhBRFFRQVZyYUdwVTUvcWNWUVpCS0Z4OE9hQ0REOVF3L2J2ClBRYkNpNEFudU84Zk1vUjlaRXptcEZxMVNHS3ZoS0grbHQ5TklmejVMa3ZENVBUbHh0V3QrOFlOCi0tLS0tRU5EIENFUlRJRklDQVRFLS0tLS0K}}
- {kind: Ingress, metadata: {name: by-name}, host: a.w.example, spec: {ingressClassName: nginx, tls: [{hosts: [other], secretName: wild}]}}
- {kind: Ingress, metadata: {name: too-deep}, host: a.b.w.example, spec: {ingressClassName: nginx, tls: [{hosts: [other], secretName: wild}]}}
- {kind: Ingress, metadata: {name: borrower, namespace: b}, host: b.w.example, spec: {ingressClassName: traefik}}
- {kind: Service, apiVersion: v1, metadata: {name: web, namespace: b}, spec: {ports: [{name: https, port: 80}]}}
- {kind: IngressRoute, apiVersion: traefik.io/v1alpha1, metadata: {name: route}}
- {kind: TLSOption, apiVersion: traefik.io/v1alpha1, metadata: {name: default}, spec: {clientAuth: {secretNames: [ca]}}}
- {kind: ConfigMap, apiVersion: v1, metadata: {name: ingress-nginx-controller}, data: {global-auth-url: "http://sso", enable-modsecurity: "false", use-gzip: "true", hsts: "true", hsts-include-subdomains: "false"}}
- {kind: ConfigMap, apiVersion: v1, metadata: {name: other}, data: {global-auth-url: "http://sso"}}
- {kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: by-label}, spec: {podSelector: {}, ingress: [{from: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}]}]}}
- {kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: system, namespace: b}, spec: {podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]}]}}
- {kind: NetworkPolicy, apiVersion: networking.k8s.io/v1, metadata: {name: by-namespace, namespace: c}, spec: {podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}}]}]}}
