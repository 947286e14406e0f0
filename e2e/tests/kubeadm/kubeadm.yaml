# kubeadm's defaults, except where a test's machine needs something else.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 198.51.100.10}
bootstrapTokens: [{token: abcdef.0123456789abcdef}]
nodeRegistration: {name: node-1, criSocket: "CRI_SOCKET", taints: []}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: KUBERNETES_VERSION
networking: {podSubnet: 10.88.0.0/16}
# Selects the flags of Debian's etcd.
etcd: {local: {imageTag: ETCD_VERSION}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
# The machine has no systemd, and shares its cgroups, swap and disk with others.
cgroupDriver: cgroupfs
cgroupRoot: CGROUP_ROOT
failSwapOn: false
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
# The size of the conntrack table belongs to the host.
conntrack: {maxPerCore: 0}
