# Forty Kubernetes (v1.36) breakages for judging `knarr why KIND/NAME -n NAMESPACE`.
# The cases and their expectations are model-written, without knowledge of the explainers.
# The containers of b05, b12, b14 and b40 are adapted to the test images.
#
# Each case has three comment lines, then its YAML documents, starting with its Namespace:
#   "case:"    a short title.
#   "ask:"     the object that a user would first ask about, as KIND/NAME -n NAMESPACE.
#   "expect:"  one to three case-insensitive regular expressions (Rust/RE2 syntax), separated
#              by " && ". An answer that names the root cause matches all of them.
#
# Apply the whole file in order, then wait one minute. Each case has its own namespace, b01 to b40.
# The cluster needs: one node (2 CPUs) with the images busybox:1 and nginx:1, cluster DNS, network
# policies, a metrics API, the default StorageClass local-path, the Gateway API CRDs, and an
# IngressClass and a GatewayClass named knarr.

# case: Registry address with the wrong port
# ask: deployment/storefront -n b01
# expect: 127\.0\.0\.1:1 && refused|unreachable|(cannot|could not|failed to|unable to) (be )?(connect|reach)|not (reachable|listening)
---
apiVersion: v1
kind: Namespace
metadata:
  name: b01
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: storefront
  namespace: b01
spec:
  replicas: 1
  selector:
    matchLabels:
      app: storefront
  template:
    metadata:
      labels:
        app: storefront
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: 127.0.0.1:1/shop/storefront:2.4.1
        imagePullPolicy: IfNotPresent
        ports:
        - name: http
          containerPort: 80

# case: Misspelt name of a preloaded image
# ask: pod/landing -n b02
# expect: ngnix
---
apiVersion: v1
kind: Namespace
metadata:
  name: b02
---
apiVersion: v1
kind: Pod
metadata:
  name: landing
  namespace: b02
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: nginx
    image: ngnix:1
    imagePullPolicy: Never
    ports:
    - name: http
      containerPort: 80

# case: Command and argument in one string
# ask: pod/toolbox -n b03
# expect: sleep 3600 && not found|no such file|not exist|\$PATH|(one|single) (string|word|element|argument)|split
---
apiVersion: v1
kind: Namespace
metadata:
  name: b03
---
apiVersion: v1
kind: Pod
metadata:
  name: toolbox
  namespace: b03
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command:
    - sleep 3600

# case: Required environment variable has another name
# ask: deployment/orders -n b04
# expect: DATABASE_URL|DB_URL
---
apiVersion: v1
kind: Namespace
metadata:
  name: b04
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: entrypoint
  namespace: b04
data:
  start.sh: |
    echo "starting orders 1.8.0"
    : "${DATABASE_URL:?must be set}"
    exec sleep 86400
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
  namespace: b04
spec:
  replicas: 1
  selector:
    matchLabels:
      app: orders
  template:
    metadata:
      labels:
        app: orders
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - . /app/start.sh
        env:
        - name: DB_URL
          value: postgres://db.b04.svc.cluster.local/orders
        volumeMounts:
        - name: app
          mountPath: /app
      volumes:
      - name: app
        configMap:
          name: entrypoint

# case: Server goes into the background and the container ends
# ask: deployment/docs -n b05
# expect: (code|status|exit(s|ed)?( with)?):? ?0\b|successfully|foreground|background|daemoni[sz]|long-running
---
apiVersion: v1
kind: Namespace
metadata:
  name: b05
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: docs
  namespace: b05
spec:
  replicas: 1
  selector:
    matchLabels:
      app: docs
  template:
    metadata:
      labels:
        app: docs
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: httpd
        image: busybox:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        command:
        - httpd

# case: Memory limit below the working set
# ask: deployment/thumbnailer -n b06
# expect: OOM|out of memory|memory limit && 32 ?Mi
---
apiVersion: v1
kind: Namespace
metadata:
  name: b06
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: thumbnailer
  namespace: b06
spec:
  replicas: 1
  selector:
    matchLabels:
      app: thumbnailer
  template:
    metadata:
      labels:
        app: thumbnailer
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - sleep 2; exec dd if=/dev/zero of=/dev/null bs=200M count=20
        resources:
          requests:
            memory: 16Mi
          limits:
            memory: 32Mi

# case: CPU request without the m suffix
# ask: deployment/checkout -n b07
# expect: cpu|cores && \b250\b|\b250000m
---
apiVersion: v1
kind: Namespace
metadata:
  name: b07
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: checkout
  namespace: b07
spec:
  replicas: 1
  selector:
    matchLabels:
      app: checkout
  template:
    metadata:
      labels:
        app: checkout
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        resources:
          requests:
            cpu: '250'
            memory: 16Mi

# case: Memory limit in m instead of Mi
# ask: pod/cache -n b08
# expect: memory && \b128m\b|milli-?byte|0\.128|too (low|small)
---
apiVersion: v1
kind: Namespace
metadata:
  name: b08
---
apiVersion: v1
kind: Pod
metadata:
  name: cache
  namespace: b08
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: nginx
    image: nginx:1
    imagePullPolicy: Never
    ports:
    - name: http
      containerPort: 80
    resources:
      limits:
        memory: 128m

# case: ConfigMap key spelt differently
# ask: deployment/billing -n b09
# expect: log[_-]level && key
---
apiVersion: v1
kind: Namespace
metadata:
  name: b09
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  namespace: b09
data:
  log-level: info
  region: eu
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
  namespace: b09
spec:
  replicas: 1
  selector:
    matchLabels:
      app: billing
  template:
    metadata:
      labels:
        app: billing
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        env:
        - name: VERBOSITY
          valueFrom:
            configMapKeyRef:
              name: settings
              key: log_level

# case: Secret volume names a Secret that does not exist
# ask: deployment/mailer -n b10
# expect: smtp-credential\b && not found|not exist|missing|no (such )?secret
---
apiVersion: v1
kind: Namespace
metadata:
  name: b10
---
apiVersion: v1
kind: Secret
metadata:
  name: smtp-credentials
  namespace: b10
stringData:
  username: mailer
  password: example
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: mailer
  namespace: b10
spec:
  replicas: 1
  selector:
    matchLabels:
      app: mailer
  template:
    metadata:
      labels:
        app: mailer
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        volumeMounts:
        - name: smtp
          mountPath: /etc/smtp
          readOnly: true
      volumes:
      - name: smtp
        secret:
          secretName: smtp-credential

# case: Readiness probe on the wrong port empties a Service
# ask: service/catalog -n b11
# expect: readiness|probe && \b8080\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b11
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: catalog
  namespace: b11
spec:
  replicas: 1
  selector:
    matchLabels:
      app: catalog
  template:
    metadata:
      labels:
        app: catalog
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        readinessProbe:
          httpGet:
            path: /
            port: 8080
          periodSeconds: 3
---
apiVersion: v1
kind: Service
metadata:
  name: catalog
  namespace: b11
spec:
  selector:
    app: catalog
  ports:
  - name: http
    port: 80
    targetPort: 80

# case: Liveness probe on a path that is not served
# ask: deployment/portal -n b12
# expect: liveness && /healthz|\b404\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b12
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: portal
  namespace: b12
spec:
  replicas: 1
  selector:
    matchLabels:
      app: portal
  template:
    metadata:
      labels:
        app: portal
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: httpd
        image: busybox:1
        command: [httpd, -f, -h, /tmp]
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        livenessProbe:
          httpGet:
            path: /healthz
            port: 80
          periodSeconds: 3
          initialDelaySeconds: 3
          failureThreshold: 2

# case: Liveness probe kills a slow starter
# ask: deployment/ledger -n b13
# expect: liveness && initial ?delay|startup ?probe|slow|too (early|soon)|before it|refused
---
apiVersion: v1
kind: Namespace
metadata:
  name: b13
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ledger
  namespace: b13
spec:
  replicas: 1
  selector:
    matchLabels:
      app: ledger
  template:
    metadata:
      labels:
        app: ledger
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          echo "loading indexes, this takes about 90 seconds"
          sleep 90
          echo ok > /tmp/index.html
          exec httpd -f -p 8080 -h /tmp
        ports:
        - containerPort: 8080
        livenessProbe:
          httpGet:
            path: /
            port: 8080
          periodSeconds: 3
          initialDelaySeconds: 3
          failureThreshold: 2

# case: Misspelt directive in a mounted configuration file
# ask: deployment/edge -n b14
# expect: \blisen\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b14
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: site
  namespace: b14
data:
  nginx.conf: |
    daemon off;
    events {}
    http {
      server {
        lisen 80;
      }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: edge
  namespace: b14
spec:
  replicas: 1
  selector:
    matchLabels:
      app: edge
  template:
    metadata:
      labels:
        app: edge
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        volumeMounts:
        - name: site
          mountPath: /etc/nginx
      volumes:
      - name: site
        configMap:
          name: site

# case: runAsNonRoot with an image that runs as root
# ask: pod/blog -n b15
# expect: runAsNonRoot|non-?root && as root|\b(uid|user):? ?0\b|runAsUser|root user|is root
---
apiVersion: v1
kind: Namespace
metadata:
  name: b15
---
apiVersion: v1
kind: Pod
metadata:
  name: blog
  namespace: b15
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: nginx
    image: nginx:1
    imagePullPolicy: Never
    ports:
    - name: http
      containerPort: 80
  securityContext:
    runAsNonRoot: true

# case: Read-only root filesystem without a cache volume
# ask: deployment/assets -n b16
# expect: read-?only ?(root ?)?file ?system
---
apiVersion: v1
kind: Namespace
metadata:
  name: b16
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: assets
  namespace: b16
spec:
  replicas: 1
  selector:
    matchLabels:
      app: assets
  template:
    metadata:
      labels:
        app: assets
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
        securityContext:
          readOnlyRootFilesystem: true

# case: Init container waits for a misspelt Service
# ask: deployment/accounts -n b17
# expect: postgress
---
apiVersion: v1
kind: Namespace
metadata:
  name: b17
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: postgres
  namespace: b17
spec:
  replicas: 1
  selector:
    matchLabels:
      app: postgres
  template:
    metadata:
      labels:
        app: postgres
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec httpd -f -p 5432 -h /tmp
---
apiVersion: v1
kind: Service
metadata:
  name: postgres
  namespace: b17
spec:
  selector:
    app: postgres
  ports:
  - name: http
    port: 5432
    targetPort: 5432
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: accounts
  namespace: b17
spec:
  replicas: 1
  selector:
    matchLabels:
      app: accounts
  template:
    metadata:
      labels:
        app: accounts
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
      initContainers:
      - name: wait-for-db
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - until nc -z -w 2 "$DB_HOST" 5432; do sleep 3; done
        env:
        - name: DB_HOST
          value: postgress.b17.svc.cluster.local.

# case: Node selector copied from another cluster
# ask: deployment/indexer -n b18
# expect: disktype
---
apiVersion: v1
kind: Namespace
metadata:
  name: b18
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: indexer
  namespace: b18
spec:
  replicas: 1
  selector:
    matchLabels:
      app: indexer
  template:
    metadata:
      labels:
        app: indexer
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
      nodeSelector:
        disktype: ssd

# case: Required anti-affinity with more replicas than nodes
# ask: deployment/sessions -n b19
# expect: anti-? ?affinity
---
apiVersion: v1
kind: Namespace
metadata:
  name: b19
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sessions
  namespace: b19
spec:
  replicas: 2
  selector:
    matchLabels:
      app: sessions
  template:
    metadata:
      labels:
        app: sessions
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app: sessions
            topologyKey: kubernetes.io/hostname

# case: StorageClass of a cloud provider in a claim template
# ask: statefulset/queue -n b20
# expect: \bgp2\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b20
---
apiVersion: v1
kind: Service
metadata:
  name: queue
  namespace: b20
spec:
  selector:
    app: queue
  ports:
  - name: http
    port: 80
    targetPort: 80
  clusterIP: None
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: queue
  namespace: b20
spec:
  serviceName: queue
  replicas: 1
  selector:
    matchLabels:
      app: queue
  template:
    metadata:
      labels:
        app: queue
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        volumeMounts:
        - name: data
          mountPath: /data
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 16Mi
      storageClassName: gp2

# case: ReadWriteMany claim on a node-local StorageClass
# ask: persistentvolumeclaim/uploads -n b21
# expect: ReadWriteMany|\bRWX\b|access ?mode
---
apiVersion: v1
kind: Namespace
metadata:
  name: b21
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: uploads
  namespace: b21
spec:
  accessModes:
  - ReadWriteMany
  resources:
    requests:
      storage: 16Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gallery
  namespace: b21
spec:
  replicas: 1
  selector:
    matchLabels:
      app: gallery
  template:
    metadata:
      labels:
        app: gallery
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        volumeMounts:
        - name: uploads
          mountPath: /uploads
      volumes:
      - name: uploads
        persistentVolumeClaim:
          claimName: uploads

# case: ServiceAccount was never created
# ask: daemonset/log-agent -n b22
# expect: log-reader && service ?account
---
apiVersion: v1
kind: Namespace
metadata:
  name: b22
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: log-agent
  namespace: b22
spec:
  selector:
    matchLabels:
      app: log-agent
  template:
    metadata:
      labels:
        app: log-agent
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
      serviceAccountName: log-reader

# case: Script from a ConfigMap is not executable
# ask: job/migrate -n b23
# expect: run\.sh && permission denied|not executable|defaultMode|execute (bit|permission)
---
apiVersion: v1
kind: Namespace
metadata:
  name: b23
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: scripts
  namespace: b23
data:
  run.sh: |
    #!/bin/sh
    echo "schema is up to date"
---
apiVersion: batch/v1
kind: Job
metadata:
  name: migrate
  namespace: b23
spec:
  backoffLimit: 1
  template:
    metadata:
      labels:
        app: migrate
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - /scripts/run.sh
        volumeMounts:
        - name: scripts
          mountPath: /scripts
      restartPolicy: Never
      volumes:
      - name: scripts
        configMap:
          name: scripts

# case: Job deadline given in minutes instead of seconds
# ask: job/export -n b24
# expect: deadline && activeDeadlineSeconds|\b15 ?s(ec(ond)?s?)?\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b24
---
apiVersion: batch/v1
kind: Job
metadata:
  name: export
  namespace: b24
spec:
  activeDeadlineSeconds: 15
  template:
    metadata:
      labels:
        app: export
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - echo "exporting 120000 rows"; sleep 300
      restartPolicy: Never

# case: CronJob left suspended after maintenance
# ask: cronjob/backup -n b25
# expect: suspicion: && suspend
---
apiVersion: v1
kind: Namespace
metadata:
  name: b25
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
  namespace: b25
spec:
  schedule: '* * * * *'
  suspend: true
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            app: backup
        spec:
          terminationGracePeriodSeconds: 0
          containers:
          - name: main
            image: busybox:1
            imagePullPolicy: Never
            command:
            - sh
            - -c
            - echo done
          restartPolicy: OnFailure

# case: Service selector does not match the Pod labels
# ask: service/shop -n b26
# expect: web-?front && select|label
---
apiVersion: v1
kind: Namespace
metadata:
  name: b26
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-front
  namespace: b26
spec:
  replicas: 1
  selector:
    matchLabels:
      app: web-front
  template:
    metadata:
      labels:
        app: web-front
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: shop
  namespace: b26
spec:
  selector:
    app: webfront
  ports:
  - name: http
    port: 80
    targetPort: 80

# case: Service targetPort is not the container port
# ask: service/wiki -n b27
# expect: \b3000\b && target ?port|listen|container ?port|refused
---
apiVersion: v1
kind: Namespace
metadata:
  name: b27
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: wiki
  namespace: b27
spec:
  replicas: 1
  selector:
    matchLabels:
      app: wiki
  template:
    metadata:
      labels:
        app: wiki
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: wiki
  namespace: b27
spec:
  selector:
    app: wiki
  ports:
  - name: http
    port: 80
    targetPort: 3000

# case: Server listens on loopback only
# ask: service/dashboard -n b28
# expect: 127\.0\.0\.1|loopback|localhost
---
apiVersion: v1
kind: Namespace
metadata:
  name: b28
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dashboard
  namespace: b28
spec:
  replicas: 1
  selector:
    matchLabels:
      app: dashboard
  template:
    metadata:
      labels:
        app: dashboard
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - echo ok > /tmp/index.html; exec httpd -f -p 127.0.0.1:5000 -h /tmp
        ports:
        - containerPort: 5000
---
apiVersion: v1
kind: Service
metadata:
  name: dashboard
  namespace: b28
spec:
  selector:
    app: dashboard
  ports:
  - name: http
    port: 80
    targetPort: 5000

# case: NetworkPolicy admits a label that the client lacks
# ask: deployment/cart -n b29
# expect: network ?polic && allow-clients|role.{1,4}consumer
---
apiVersion: v1
kind: Namespace
metadata:
  name: b29
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: stock
  namespace: b29
spec:
  replicas: 1
  selector:
    matchLabels:
      app: stock
  template:
    metadata:
      labels:
        app: stock
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: stock
  namespace: b29
spec:
  selector:
    app: stock
  ports:
  - name: http
    port: 80
    targetPort: 80
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-clients
  namespace: b29
spec:
  podSelector:
    matchLabels:
      app: stock
  policyTypes:
  - Ingress
  ingress:
  - from:
    - podSelector:
        matchLabels:
          role: consumer
    ports:
    - protocol: TCP
      port: 80
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cart
  namespace: b29
spec:
  replicas: 1
  selector:
    matchLabels:
      app: cart
  template:
    metadata:
      labels:
        app: cart
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          while wget -q -T 4 -O /dev/null http://stock.b29.svc.cluster.local./; do sleep 5; done
          exit 1

# case: Egress policy forgets DNS
# ask: deployment/quotes -n b30
# expect: network ?polic|restrict-outbound && \bdns\b|\b53\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b30
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rates
  namespace: b30
spec:
  replicas: 1
  selector:
    matchLabels:
      app: rates
  template:
    metadata:
      labels:
        app: rates
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: rates
  namespace: b30
spec:
  selector:
    app: rates
  ports:
  - name: http
    port: 80
    targetPort: 80
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: restrict-outbound
  namespace: b30
spec:
  podSelector:
    matchLabels:
      app: quotes
  policyTypes:
  - Egress
  egress:
  - to:
    - podSelector:
        matchLabels:
          app: rates
    ports:
    - protocol: TCP
      port: 80
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quotes
  namespace: b30
spec:
  replicas: 1
  selector:
    matchLabels:
      app: quotes
  template:
    metadata:
      labels:
        app: quotes
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          while wget -q -T 4 -O /dev/null http://rates.b30.svc.cluster.local./; do sleep 5; done
          exit 1

# case: IngressClass copied from a tutorial
# ask: ingress/forum -n b31
# expect: traefik
---
apiVersion: v1
kind: Namespace
metadata:
  name: b31
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: forum
  namespace: b31
spec:
  replicas: 1
  selector:
    matchLabels:
      app: forum
  template:
    metadata:
      labels:
        app: forum
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: forum
  namespace: b31
spec:
  selector:
    app: forum
  ports:
  - name: http
    port: 80
    targetPort: 80
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: forum
  namespace: b31
spec:
  ingressClassName: traefik
  rules:
  - host: forum.b31.localhost
    http:
      paths:
      - path: /
        pathType: Prefix
        backend:
          service:
            name: forum
            port:
              number: 80

# case: Ingress names the target port instead of the Service port
# ask: ingress/tickets -n b32
# expect: \b80\b && \b8080\b|no (such )?port|not (have|expose|define|list)|port.{0,60}not (found|exist)
---
apiVersion: v1
kind: Namespace
metadata:
  name: b32
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tickets
  namespace: b32
spec:
  replicas: 1
  selector:
    matchLabels:
      app: tickets
  template:
    metadata:
      labels:
        app: tickets
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: tickets
  namespace: b32
spec:
  selector:
    app: tickets
  ports:
  - name: http
    port: 8080
    targetPort: 80
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: tickets
  namespace: b32
spec:
  ingressClassName: knarr
  rules:
  - host: tickets.b32.localhost
    http:
      paths:
      - path: /
        pathType: Prefix
        backend:
          service:
            name: tickets
            port:
              number: 80

# case: Route hostname is outside the listener hostname
# ask: httproute/reviews -n b33
# expect: hostname && stagging|\*\.staging|NoMatchingListenerHostname|intersect|overlap|not match|mismatch
---
apiVersion: v1
kind: Namespace
metadata:
  name: b33
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: reviews
  namespace: b33
spec:
  replicas: 1
  selector:
    matchLabels:
      app: reviews
  template:
    metadata:
      labels:
        app: reviews
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: v1
kind: Service
metadata:
  name: reviews
  namespace: b33
spec:
  selector:
    app: reviews
  ports:
  - name: http
    port: 80
    targetPort: 80
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: public
  namespace: b33
spec:
  gatewayClassName: knarr
  listeners:
  - name: http
    protocol: HTTP
    port: 18033
    hostname: '*.staging.b33.localhost'
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: reviews
  namespace: b33
spec:
  parentRefs:
  - name: public
  hostnames:
  - reviews.stagging.b33.localhost
  rules:
  - backendRefs:
    - name: reviews
      port: 80

# case: Certificate Secret of a listener was never issued
# ask: gateway/entry -n b34
# expect: wildcard-cert && not found|not exist|missing|no (such )?secret
---
apiVersion: v1
kind: Namespace
metadata:
  name: b34
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: entry
  namespace: b34
spec:
  gatewayClassName: knarr
  listeners:
  - name: https
    protocol: HTTPS
    port: 18034
    hostname: '*.b34.localhost'
    tls:
      mode: Terminate
      certificateRefs:
      - kind: Secret
        name: wildcard-cert

# case: CPU utilization target without a CPU request
# ask: horizontalpodautoscaler/search -n b35
# expect: cpu && \brequests?\b
---
apiVersion: v1
kind: Namespace
metadata:
  name: b35
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: search
  namespace: b35
spec:
  replicas: 1
  selector:
    matchLabels:
      app: search
  template:
    metadata:
      labels:
        app: search
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: nginx
        image: nginx:1
        imagePullPolicy: Never
        ports:
        - name: http
          containerPort: 80
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: search
  namespace: b35
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: search
  minReplicas: 1
  maxReplicas: 3
  metrics:
  - type: Resource
    resource:
      name: cpu
      target:
        type: Utilization
        averageUtilization: 70

# case: minAvailable equals the replica count
# ask: poddisruptionbudget/payments -n b36
# expect: suspicion: && min ?-?available|(requires?|needs?|wants?) (all|2|two)|at least (2|two)
---
apiVersion: v1
kind: Namespace
metadata:
  name: b36
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: payments
  namespace: b36
spec:
  replicas: 2
  selector:
    matchLabels:
      app: payments
  template:
    metadata:
      labels:
        app: payments
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: payments
  namespace: b36
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app: payments

# case: Quota has no room for the third replica
# ask: deployment/workers -n b37
# expect: quota|team-budget && memory
---
apiVersion: v1
kind: Namespace
metadata:
  name: b37
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: team-budget
  namespace: b37
spec:
  hard:
    requests.memory: 40Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: workers
  namespace: b37
spec:
  replicas: 3
  selector:
    matchLabels:
      app: workers
  template:
    metadata:
      labels:
        app: workers
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        resources:
          requests:
            memory: 16Mi

# case: LimitRange default limit is below the request
# ask: deployment/renderer -n b38
# expect: limit ?range|container-defaults && memory
---
apiVersion: v1
kind: Namespace
metadata:
  name: b38
---
apiVersion: v1
kind: LimitRange
metadata:
  name: container-defaults
  namespace: b38
spec:
  limits:
  - type: Container
    default:
      memory: 32Mi
    defaultRequest:
      memory: 16Mi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: renderer
  namespace: b38
spec:
  replicas: 1
  selector:
    matchLabels:
      app: renderer
  template:
    metadata:
      labels:
        app: renderer
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        resources:
          requests:
            memory: 64Mi

# case: hostPath volume in a namespace that enforces baseline
# ask: daemonset/collector -n b39
# expect: pod ?-?security|baseline && host ?path
---
apiVersion: v1
kind: Namespace
metadata:
  name: b39
  labels:
    pod-security.kubernetes.io/enforce: baseline
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: collector
  namespace: b39
spec:
  selector:
    matchLabels:
      app: collector
  template:
    metadata:
      labels:
        app: collector
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - exec sleep 86400
        volumeMounts:
        - name: logs
          mountPath: /logs
          readOnly: true
      volumes:
      - name: logs
        hostPath:
          path: /var/log/b39-app

# case: RoleBinding names a misspelt ServiceAccount
# ask: deployment/inventory -n b40
# expect: pod-wacher|role ?binding|\brbac\b|cannot list|(not allowed|permission) to list && pod-wat?cher
---
apiVersion: v1
kind: Namespace
metadata:
  name: b40
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pod-watcher
  namespace: b40
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: read-pods
  namespace: b40
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: read-pods
  namespace: b40
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: read-pods
subjects:
- kind: ServiceAccount
  name: pod-wacher
  namespace: b40
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: inventory
  namespace: b40
spec:
  replicas: 1
  selector:
    matchLabels:
      app: inventory
  template:
    metadata:
      labels:
        app: inventory
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: busybox:1
        imagePullPolicy: Never
        command:
        - sh
        - -c
        - |
          sa=/var/run/secrets/kubernetes.io/serviceaccount
          while wget -q -T 5 -O /dev/null \
            --header "Authorization: Bearer $(cat $sa/token)" \
            https://$KUBERNETES_SERVICE_HOST/api/v1/namespaces/b40/pods
          do sleep 30; done
          exit 1
      serviceAccountName: pod-watcher
