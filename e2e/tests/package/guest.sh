#!/usr/bin/env bash
# Runs the step $1 of the test of get.sh in the stock guest, which has OpenSSL and no minisign.
# /mnt/in has the tarball, busybox and the files of sign_tarball.sh.
set -euo pipefail
trap 'echo "failed in line $LINENO: $BASH_COMMAND"' ERR
cd /mnt/in
tarball=$(echo knarr-*.tar.gz)
version=${tarball#knarr-} && version=${version%-linux-*}
served=/var/tmp/releases/v$version
export INSTALL_KNARR_URL=http://127.0.0.1:8080 INSTALL_KNARR_VERSION=$version
INSTALL_KNARR_PUBLIC_KEY=$(tail -n 1 release.pub)
export INSTALL_KNARR_PUBLIC_KEY

# refused TEXT: the script on standard input must fail with the text, and install nothing.
refused() {
    if sh >/run/get.out 2>&1; then return 1; fi
    grep "$1" /run/get.out
    [ -z "$(find /usr/local /etc -name '*knarr*')" ]
}

case $1 in
refusals)
    mkdir -p "$served"
    cp SHA256SUMS* "$served/"
    ./busybox httpd -p 127.0.0.1:8080 -h /var/tmp/releases
    head -c 1000000 "$tarball" >"$served/$tarball"
    refused 'does not match its checksum' <get.sh
    cp "$tarball" "$served/"
    printf changed | dd of="$served/$tarball" seek=1000 conv=notrunc status=none
    refused 'does not match its checksum' <get.sh
    (cd "$served" && sha256sum "$tarball" >SHA256SUMS)
    refused 'is not signed by the key' <get.sh
    cp SHA256SUMS "$tarball" "$served/"
    head -c -3 get.sh | refused 'Syntax error'
    ;;
server) INSTALL_KNARR_ROLE=server sh <get.sh ;;
agent)
    KNARR_SERVER=https://127.0.0.1:6443 KNARR_TOKEN=$(cat /var/lib/knarr/token) \
        KNARR_NODE_LABELS=installed-by=get,rack=7 sh <get.sh
    systemctl is-enabled knarr-server knarr-agent
    ;;
node)
    export KUBECONFIG=/var/lib/knarr/admin.kubeconfig
    kubectl wait node/guest --for create --timeout 240s
    kubectl wait node -l installed-by=get,rack=7 --for condition=Ready --timeout 240s
    ;;
*) exit 2 ;;
esac
