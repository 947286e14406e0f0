#!/bin/sh
# router.sh run|routes SOFTWARE ipv4|ipv6 NODE: runs a router in AS 64512, or prints its routes.
# It has one address family, and waits for NODE in AS 64513, with graceful restart. Its files are in
# the current directory. `run` needs a mount namespace of its own.
set -eu
action=$1 software=$2 family=$3 node=$4

root=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/knarr/routers
[ -d "$root" ] || { echo "$root: run scripts/setup first" >&2; exit 1; }
libraries=$(uname -m)-linux-gnu
export LD_LIBRARY_PATH="$root/usr/lib/$libraries/frr:$root/usr/lib/$libraries:$root/lib/$libraries"
PATH=$root/usr/bin:$root/usr/sbin:$PATH:/usr/sbin

case $action-$software in
run-bird)
    cat >conf <<END
router id 192.0.2.1;
protocol device {}
protocol direct { ipv4; ipv6; }
protocol bgp {
  local as 64512; neighbor $node as 64513; passive;
  $family { import all; export none; };
}
END
    exec bird -f -c conf -s socket
    ;;
routes-bird) exec birdc -s socket show route all ;;

run-frr)
    cat >conf <<END
router bgp 64512
 bgp router-id 192.0.2.1
 no bgp ebgp-requires-policy
 no bgp default ipv4-unicast
 neighbor $node remote-as 64513
 neighbor $node passive
 address-family $family unicast
  neighbor $node activate
END
    echo "username root nopassword" >vtysh.conf
    # It writes to /var/tmp in any case.
    mount --bind . /var/tmp
    exec "$root/usr/lib/frr/bgpd" --no_zebra --skip_runas --vty_port 0 --vty_socket /var/tmp \
        --config_file /var/tmp/conf --pid_file /var/tmp/pid --log stdout
    ;;
routes-frr) exec vtysh --vty_socket "$PWD" --config_dir "$PWD" -c "show bgp $family unicast" ;;

run-gobgp)
    cat >conf.yaml <<END
global: {config: {as: 64512, router-id: 192.0.2.1}}
neighbors:
- config: {neighbor-address: "$node", peer-as: 64513}
  transport: {config: {passive-mode: true}}
  graceful-restart: {config: {enabled: true}}
  afi-safis:
  - {config: {afi-safi-name: $family-unicast}, mp-graceful-restart: {config: {enabled: true}}}
END
    exec gobgpd -t yaml -f conf.yaml --pprof-disable --api-hosts 127.0.0.1:50051 -l warn
    ;;
routes-gobgp) exec gobgp global rib -a "$family" ;;

# It announces the family of the neighbour's address.
run-openbgpd)
    cat >conf <<END
AS 64512
router-id 192.0.2.1
socket "$PWD/socket"
neighbor $node {
    remote-as 64513
    passive
}
allow from any
END
    chmod 600 conf
    mount -t tmpfs run /run
    mkdir /run/openbgpd
    echo "_openbgpd:x:65534:65534::/run/openbgpd:/bin/false" >passwd
    mount --bind passwd /etc/passwd
    exec bgpd -d -f conf
    ;;
routes-openbgpd) exec bgpctl -s socket show rib ;;
*) exit 2 ;;
esac
