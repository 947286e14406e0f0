apiVersion: v1
kind: Pod
metadata: {name: buildah}
spec:
  restartPolicy: Never
  securityContext: {runAsUser: 1000}
  containers:
  - name: buildah
    image: containers:1
    workingDir: /home/user
    env: [{name: BUILDAH_ISOLATION, value: chroot}, {name: STORAGE_DRIVER, value: vfs}]
    command: [sh, -ec]
    args:
    - |
      mkdir context; cd context; cp /usr/bin/busybox .
      cat >Containerfile <<'END'
      FROM scratch
      COPY busybox /
      RUN ["/busybox", "sh", "-c", "echo built by `/busybox id -u` >/result"]
      END
      buildah build --tag built .
      buildah run "`buildah from built`" /busybox cat /result
