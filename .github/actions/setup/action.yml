name: Set up knarr
description: Installs a release of knarr on an Ubuntu runner, and prepares it for rootless clusters.

inputs:
  version:
    description: The release, such as 1.2.3.
    required: true
  url:
    description: Base URL of the releases.
    required: true
  public-key:
    description: The minisign public key that must have signed the release.
    required: true
  kind:
    description: Whether `kind` runs knarr in later steps.
    default: "true"

runs:
  using: composite
  steps:
  - name: Install knarr
    shell: bash
    env:
      VERSION: ${{ inputs.version }}
      URL: ${{ inputs.url }}
      KEY: ${{ inputs.public-key }}
    run: |
      sudo env INSTALL_KNARR_ROLE=none INSTALL_KNARR_VERSION="${VERSION:?}" \
        INSTALL_KNARR_URL="${URL:?}" INSTALL_KNARR_PUBLIC_KEY="${KEY:?}" \
        sh "$GITHUB_ACTION_PATH/../../../scripts/packaging/get.sh"

  - name: Prepare the runner
    shell: bash
    run: |
      if [ -e /etc/apparmor.d/abi/4.0 ]; then
        sed s,/usr/bin/,/usr/local/bin/, \
          "$GITHUB_ACTION_PATH/../../../scripts/packaging/apparmor-profile" |
          sudo apparmor_parser -r
      fi
      # Subordinate IDs, for images with several users.
      sudo apt-get update
      sudo apt-get install -y uidmap dbus-user-session
      grep -q "^$USER:" /etc/subuid ||
        sudo usermod --add-subuids 1000000-1065535 --add-subgids 1000000-1065535 "$USER"
      # The user's systemd delegates the cgroups that enforce resource limits.
      sudo loginctl enable-linger "$USER"
      sudo systemctl start "user@$UID.service"
      # Cluster files often map the host's ports 80 and 443.
      sudo sysctl net.ipv4.ip_unprivileged_port_start=80
      knarr check host

  - name: Link kind
    if: inputs.kind == 'true'
    shell: bash
    run: |
      mkdir -p "$RUNNER_TEMP/knarr-bin"
      ln -sf /usr/local/bin/knarr "$RUNNER_TEMP/knarr-bin/kind"
      echo "$RUNNER_TEMP/knarr-bin" >>"$GITHUB_PATH"
