#!/bin/sh
# An OCI hook for BusyBox. It appends what it sees to the file `log` beside it, in words that do not
# depend on the runtime. The argument is its label.
dir=${0%/*}
box() { "$dir/busybox" "$@"; }
state=$(box cat)
field() { echo "$state" | box sed -n "s/.*\"$1\":\"\{0,1\}\([^\",}]*\).*/\1/p"; }
holds() { if "$@" 2>/dev/null; then echo yes; else echo no; fi; }
bundle=$(field bundle)

# The namespaces that are not the node's.
own=
for kind in mnt net ipc uts pid; do
    box grep -qF "$(box readlink "/proc/self/ns/$kind")" "$dir/node" || own=$own$kind,
done

# On the node, the PID must be that of the container's first process, with its mounts in place.
pid=$(field pid)
if [ "${pid:-0}" -gt 1 ] && box grep -q '^NSpid:.*[[:space:]]1$' "/proc/$pid/status"; then
    root=/proc/$pid/root
    [ -e "$root/bin/probe" ] || root=$root$bundle/rootfs
    pid="init,mounted:$(holds test -e "$root$dir/node")"
fi

cwd=$(box pwd -P)
case $cwd in "$bundle"*) cwd=BUNDLE${cwd#"$bundle"} ;; esac
echo "$1 status=$(field status) pid=$pid own=$own cwd=$cwd uid=$(box id -u)" \
    "pivoted=$(holds test -e /bin/probe) pod=$(field io.kubernetes.cri.sandbox-name)" \
    "config=$(holds box grep -q MARK=container "$bundle/config.json") mark=${MARK:-}" \
    "no_new_privs=$(holds box grep -q '^NoNewPrivs:.*1' /proc/self/status)" >>"$dir/log"
