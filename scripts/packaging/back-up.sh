# The backup before an upgrade. install.sh reads this file, and the packages' preinst contains it.
# shellcheck shell=sh

# Backs up each control plane with the installed binary, which can restore it after a failed upgrade.
back_up() { # BINARY
    [ -x "$1" ] && [ -z "${INSTALL_KNARR_NO_BACKUP:-}" ] || return 0
    for data in /var/lib/knarr /var/lib/knarr-*; do
        # A witness has no state of its own, and a disposable cluster needs no backup.
        if [ ! -d "$data/store" ] || [ ! -e "$data/last-start.json" ]; then continue; fi
        if grep -qs '"isDisposable": true' "$data/flags.json"; then continue; fi

        partial=$data/backups/before-upgrade.partial
        file=$data/backups/before-upgrade-$(date -u +%Y%m%dT%H%M%SZ).knarr
        (umask 077 && mkdir -p "$data/backups")
        rm -f "$partial"
        if ! KNARR_VOLUMES_ONLY=false KNARR_NO_VOLUMES=true "$1" backup --data-dir "$data" "$partial" >/dev/null; then
            echo "knarr: failed to back up $data; INSTALL_KNARR_NO_BACKUP=1 upgrades without a backup" >&2
            exit 1
        fi
        mv "$partial" "$file"
        echo "knarr: backed up the control plane to $file"
    done
}
