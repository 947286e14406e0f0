#!/usr/bin/env bash
# Installs, upgrades and removes the .rpm $2 in the root directory $1, which has only busybox.
# shellcheck source=e2e/tests/package/fixture.sh
source "$(dirname "$0")/fixture.sh"
root=$1
chroot "$root" /bin/busybox --install -s /bin
for dir in proc sys dev; do mount --rbind /$dir "$root/$dir"; done
# No package provides this root's /bin/sh.
rpm() { command rpm --root "$root" --nodeps "$@"; }

rpm --install "$2"
chroot "$root" /usr/bin/kubectl version --client
grep -qx 'ExecStart=/usr/bin/knarr agent' "$root/usr/lib/systemd/system/knarr-agent.service"

mkdir -p "$root/var/lib/knarr"
echo '99 9.0.0' >"$root/var/lib/knarr/format"
refused 'install knarr 9.0.0 or newer' rpm --reinstall "$2"
rm "$root/var/lib/knarr/format"
# An upgrade runs the old version's removal scripts last. They must do nothing.
rpm --reinstall "$2"
[ -L "$root/usr/bin/kubectl" ]
[ ! -e "$root/var/lib/knarr/uninstall" ]

rpm --erase knarr
[ -z "$(find "$root/usr" -name '*knarr*' -o -name kubectl)" ]
[ -x "$root/var/lib/knarr/uninstall" ]
