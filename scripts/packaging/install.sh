#!/bin/sh
# Installs knarr from the folder that this script is in: binary, systemd units, completions, manual
# pages, licences, examples, and a link named kubectl if there is none. Needs root, and only a shell.
#
#   ./install.sh              install, or back up and upgrade; a running service is restarted
#   ./install.sh --start      the same, and start the service now and at each boot
#   ./install.sh --no-hints   install or upgrade, and leave the next steps to the caller
#   knarr-uninstall           remove the program; containers are stopped, the cluster's state stays
#   knarr-uninstall --purge   remove the cluster's state and /etc/default/UNIT, too
#
# PREFIX=/usr/local and DESTDIR= say where to. Earlier releases' `knarr upgrade` runs this script
# with both and without arguments, and installs the regular files that it leaves in DESTDIR.
set -eu

prefix=${PREFIX:-/usr/local}
to=${DESTDIR:-}$prefix
units=${DESTDIR:-}/etc/systemd/system
here=$(cd "$(dirname "$0")" && pwd)
services="knarr.service knarr-server.service knarr-agent.service"

fail() {
    echo "knarr: $*" >&2
    exit 1
}
# Whether a systemd runs here, and is meant.
systemd() { [ -z "${DESTDIR:-}" ] && [ -d /run/systemd/system ]; }

put() { # MODE FILE PLACE
    mkdir -p "$(dirname "$3")"
    # Beside its place first: a program that runs cannot be written to, but it can be replaced.
    cp "$2" "$3.new"
    chmod "$1" "$3.new"
    mv "$3.new" "$3"
}

unit() { # NAME ROLE DESCRIPTION
    sed "s|@BIN@|$prefix/bin|; s|@ROLE@|$2|; s|@WHAT@|$3|" "$here/knarr.service" >"$units/$1.service"
}

# Runs a command line for each named cluster, and for the one without a name.
each_cluster() {
    for chosen in /var/lib/knarr-*/chosen.yaml; do
        name=${chosen%/*}
        if [ -e "$chosen" ]; then "$@" --name "${name#/var/lib/knarr-}"; fi
    done
    "$@"
}

# sudo's PATH may lack some of these directories.
has_kubectl() {
    [ -e "$to/bin/kubectl" ] || [ -L "$to/bin/kubectl" ] ||
        (PATH=$PATH:/usr/local/bin:/usr/bin:/snap/bin && command -v kubectl >/dev/null)
}

install() {
    if [ -z "${DESTDIR:-}" ]; then
        "$here/knarr" version >/dev/null || fail "$here/knarr does not run on this machine"
        # Before anything is touched: no downgrade, and no minor version left out.
        each_cluster "$here/knarr" check upgrade
        . "$here/back-up.sh"
        back_up "$to/bin/knarr"
        # A rollback of an earlier `knarr upgrade` would undo this installation too.
        rm -rf "$to/libexec/knarr/previous"
    fi
    put 755 "$here/knarr" "$to/bin/knarr"
    if [ -z "${DESTDIR:-}" ] && ! has_kubectl; then ln -s knarr "$to/bin/kubectl"; fi
    put 755 "$here/install.sh" "$to/bin/knarr-uninstall"
    put 644 "$here/completions/knarr.bash" "$to/share/bash-completion/completions/knarr"
    put 644 "$here/completions/_knarr" "$to/share/zsh/site-functions/_knarr"
    put 644 "$here/completions/knarr.fish" "$to/share/fish/vendor_completions.d/knarr.fish"
    for page in "$here"/man/*.1; do
        put 644 "$page" "$to/share/man/man1/${page##*/}"
    done
    for text in LICENSE NOTICE THIRD-PARTY-LICENSES; do
        put 644 "$here/$text" "$to/share/doc/knarr/$text"
    done
    for example in "$here"/hardened/*.yaml; do
        put 644 "$example" "$to/share/knarr/hardened/${example##*/}"
    done
    mkdir -p "$units"
    unit knarr up "control plane and node"
    unit knarr-server server "control plane"
    unit knarr-agent agent node
    # At a shutdown, Pods stop while a server on the same machine still runs.
    sed -i 's/^After=.*/& knarr-server.service/' "$units/knarr-agent.service"
    if systemd; then
        systemctl daemon-reload
        if [ "${1:-}" = --start ]; then
            systemctl enable --now knarr.service
        fi
        for service in $services; do
            # A service may wait for other machines without limit, which must not fail the upgrade.
            timeout 180 systemctl try-restart "$service" ||
                echo "knarr: $service is not ready; see: systemctl status $service" >&2
        done
    elif [ "${1:-}" = --start ]; then
        fail "installed, and not started: no systemd runs here; start it with: knarr up --detach"
    fi
    [ "${1:-}" != --no-hints ] || return 0
    echo "Installed $to/bin/knarr. Start a cluster with: knarr up"
    if systemd; then echo "As a service, at each boot: systemctl enable --now knarr"; fi
}

uninstall() {
    for service in $services; do
        if systemd && [ -e "$units/$service" ]; then systemctl disable --now "$service"; fi
        rm -f "$units/$service"
    done
    if [ -z "${DESTDIR:-}" ] && [ -x "$to/bin/knarr" ]; then
        if [ "${1:-}" = --purge ]; then
            each_cluster "$to/bin/knarr" reset --yes --purge
        else
            each_cluster "$to/bin/knarr" down --stop-containers
        fi
    fi
    if [ "$(readlink "$to/bin/kubectl")" = knarr ]; then rm "$to/bin/kubectl"; fi
    rm -f "$to/bin/knarr" "$to/bin/knarr-uninstall" \
        "$to/share/bash-completion/completions/knarr" "$to/share/zsh/site-functions/_knarr" \
        "$to/share/fish/vendor_completions.d/knarr.fish" \
        "$to/share/man/man1/knarr.1" "$to/share/man/man1"/knarr-*.1
    rm -rf "$to/share/doc/knarr" "$to/share/knarr/hardened" "$to/libexec/knarr"
    rmdir "$to/share/knarr" 2>/dev/null || true
    if [ "${1:-}" = --purge ]; then
        for service in $services; do rm -f "${DESTDIR:-}/etc/default/${service%.service}"; done
    fi
    if systemd; then systemctl daemon-reload; fi
    echo "Removed knarr."
    [ "${1:-}" = --purge ] || [ ! -d /var/lib/knarr ] || echo "State is left in /var/lib/knarr."
}

[ "$(id -u)" = 0 ] || [ -n "${DESTDIR:-}" ] || fail "run this as root, with sudo"
case "${0##*/} ${1:-}" in
"knarr-uninstall " | "knarr-uninstall --purge") uninstall "${1:-}" ;;
"install.sh --uninstall") uninstall "${2:-}" ;;
"install.sh " | "install.sh --start" | "install.sh --no-hints") install "${1:-}" ;;
*) fail "unknown: $*; see the first lines of $0" ;;
esac
