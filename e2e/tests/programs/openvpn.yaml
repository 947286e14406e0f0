# Both ends have only NET_ADMIN. One mounts /dev/net/tun, and the other creates it.
apiVersion: v1
kind: Service
metadata: {name: vpn}
spec:
  selector: {app: vpn}
  ports: [{port: 1194, protocol: UDP}]
---
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: vpn}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: openvpn
    image: tools:1
    imagePullPolicy: Never
    securityContext: {capabilities: {add: [NET_ADMIN]}}
    workingDir: /vpn
    command:
    - sh
    - -ec
    - |
      echo through the tunnel >/srv/index.html
      exec openvpn --dev tun --ifconfig 10.8.0.1 10.8.0.2 --tls-server --dh none \
        --cert cert --key key --peer-fingerprint "$(cat fingerprint)" \
        --script-security 2 --up "/bin/sh -c 'busybox httpd -p 10.8.0.1:80 -h /srv'"
    volumeMounts: [{name: vpn, mountPath: /vpn}, {name: tun, mountPath: /dev/net/tun}]
  volumes:
  - {name: vpn, secret: {secretName: vpn}}
  - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: openvpn
    image: tools:1
    imagePullPolicy: Never
    securityContext: {capabilities: {add: [NET_ADMIN]}}
    workingDir: /vpn
    command:
    - sh
    - -ec
    - |
      mkdir /dev/net
      mknod /dev/net/tun c 10 200
      exec openvpn --dev tun --ifconfig 10.8.0.2 10.8.0.1 --tls-client --remote vpn --nobind \
        --cert cert --key key --peer-fingerprint "$(cat fingerprint)"
    volumeMounts: [{name: vpn, mountPath: /vpn}]
  volumes: [{name: vpn, secret: {secretName: vpn}}]
