# /var/lib/docker is the image's VOLUME, as in docker:dind. The container delegates its cgroup v2 to
# children, so no further process can join that cgroup itself. A cgroup namespace keeps it from
# changing the node's other cgroups.
apiVersion: v1
kind: Pod
metadata: {name: dind}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: dockerd
    image: containers:1
    imagePullPolicy: Never
    securityContext: {privileged: true}
    readinessProbe: {exec: {command: [docker, info]}, periodSeconds: 1, timeoutSeconds: 30}
    command:
    - unshare
    - --cgroup
    - sh
    - -ec
    - |
      group=/sys/fs/cgroup
      if [ -e $group/cgroup.controllers ]; then busybox umount $group; else group=/mnt; fi
      busybox mount -t cgroup2 none $group
      cd $group
      mkdir -p init
      # The probe's process may be in the way.
      until
        for pid in $(cat cgroup.procs); do echo $pid >init/cgroup.procs || true; done
        sed 's/[^ ]\+/+&/g' cgroup.controllers >cgroup.subtree_control
      do :; done
      cd /
      exec dockerd
