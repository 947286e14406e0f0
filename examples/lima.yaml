# A Lima virtual machine with a single-node knarr cluster. See docs/install/macos.md.
#
#   limactl start --name knarr --param package="$PWD/knarr_0.6.0_arm64.deb" examples/lima.yaml
#
# This template has not been run with Lima or on macOS.

minimumLimaVersion: 2.2.0

base:
- template:_images/debian-13
# The home directory, read-only.
- template:_default/mounts

param:
  # The .deb from scripts/package, for the machine's architecture: an absolute path below the home
  # directory, or an HTTPS URL. It is installed at the first start.
  package: ""

# knarr has its own container runtime.
containerd:
  system: false
  user: false

# Lima runs this at every start.
provision:
- mode: system
  script: |
    #!/bin/bash
    set -euo pipefail
    if ! command -v knarr >/dev/null; then
      case "${PARAM_package:-}" in
      https://*)
        command -v curl >/dev/null || { apt-get update && apt-get install -y curl; }
        curl -fsSL --proto =https -o /var/tmp/knarr.deb "$PARAM_package"
        ;;
      /*)
        # Lima mounts the home directory during this script if it uses SSHFS.
        for _ in $(seq 120); do [ -e "$PARAM_package" ] || sleep 1; done
        cp "$PARAM_package" /var/tmp/knarr.deb
        ;;
      *)
        echo "the parameter package must be the absolute path or the HTTPS URL of a .deb" >&2
        exit 1
        ;;
      esac
      dpkg -i /var/tmp/knarr.deb
      rm /var/tmp/knarr.deb
    fi
    # Returns when the node is Ready.
    systemctl enable --now knarr
    knarr kubeconfig --user "{{.User}}"
    # The host cannot reach the machine's own address, only the forwarded port.
    umask 077
    knarr kubeconfig - |
      sed -E 's,https://[^/"]+:6443,https://127.0.0.1:6443,' >/run/knarr-host.kubeconfig.new
    chown "{{.User}}" /run/knarr-host.kubeconfig.new
    mv /run/knarr-host.kubeconfig.new /run/knarr-host.kubeconfig

probes:
- description: knarr to be ready
  script: |
    #!/bin/bash
    set -euo pipefail
    timeout 30s bash -c 'until test -f /run/knarr-host.kubeconfig; do sleep 1; done'
  hint: |
    knarr is not ready. Check the parameter package, and read the end of
    /var/log/cloud-init-output.log and "sudo journalctl -u knarr" in the machine.

# Lima also forwards every other listening port to the same port on the host's 127.0.0.1, such as
# node ports and the dashboard's.
portForwards:
# The API server.
- guestPort: 6443
# Ingresses.
- guestPort: 80
  hostPort: 8080
- guestPort: 443
  hostPort: 8443

copyToHost:
- guest: /run/knarr-host.kubeconfig
  host: "{{.Dir}}/copied-from-guest/kubeconfig.yaml"
  deleteOnStop: true

message: |
  To use the cluster from the host, run:
    export KUBECONFIG="{{.Dir}}/copied-from-guest/kubeconfig.yaml"
    kubectl get nodes
