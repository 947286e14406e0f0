# The container's volumes, mounts, devices, cgroups and network.
find /v -path '/v/image/*' -prune -o -exec stat -c 'file|%n|%F %a %u:%g %N' {} + |
    sed "s/ '[^']*' -> / -> /; s/ \/v.*//"
for f in $(find -L /v -type f ! -path '*/..*' ! -name token ! -name ca.crt ! -path '/v/image/*'); do
    echo "file|$f content|$(tr '\n' '~' <$f)"
done
[ $$ = 1 ] && echo "process|first|yes"
echo "etc|hostname command|$(hostname)"
stat -c 'etc|%n mode|%F %a %u:%g' / /etc/hosts /etc/hostname /etc/resolv.conf /etc/mtab \
    /run/secrets /run/secrets/*/* /run/secrets/*/*/..data/*
for f in hosts hostname resolv.conf; do echo "etc|$f|$(tr '\n\t' '~>' </etc/$f)"; done
echo "etc|root|$(ls -A / | xargs)"
awk '{ for (i = 7; $i != "-"; i++) { sub(/:.*/, "", $i); $6 = $6 "," $i }
       print "mount|" $5 "|" $(i + 1), $6, $(i + 1) ~ /^(tmpfs|devpts)$/ ? $(i + 3) : "" }' /proc/self/mountinfo
stat -c 'dev|%n|%F %a %u:%g %t:%T' /dev /dev/* /dev/pts/ptmx
for f in /dev/*; do [ -L $f ] && echo "dev|$f target|$(readlink $f)"; done
(
    cd /proc/sys
    grep -H . kernel/shm* kernel/msgm* fs/mqueue/* net/core/somaxconn net/ipv4/ip_* net/ipv4/ping* \
        net/ipv4/tcp_keep* net/ipv[46]/conf/all/forwarding net/ipv[46]/conf/eth0/disable_ipv6 \
        net/ipv4/conf/eth0/arp_notify net/ipv6/conf/eth0/accept_[rd]a*
) | sed 's/:/|/; s/^/sysctl|/'
(
    cd /sys/fs/cgroup
    grep -H . memory/memory.*limit_in_bytes memory/memory.swappiness cpu/cpu.shares cpu/cpu.cfs_[pq]* \
        pids/pids.max devices/devices.list cpuset/cpuset.cpus
    # On cgroup v2, every file of the container's own cgroup. Counters and PIDs have no stable content.
    [ -f cgroup.controllers ] && cd ".$(sed -n 's/^0:://p' /proc/self/cgroup)" || exit
    stat -c '%n mode:%a %u %g' *
    grep -H . $(ls | grep -vE '\.(stat|numa_stat|current|peak|events|procs|threads)(\.local)?$|^(cpu|io|irq|memory)\.pressure$')
) | sed 's/:/|/; s/^/cgroup|/'
sed -E 's/^[0-9]+:([^:]*):/cgroup|path \1|/' /proc/self/cgroup
for f in /sys/class/net/lo /sys/class/net/eth0; do
    echo "net|${f##*/}|mtu $(cat $f/mtu) flags $(cat $f/flags) queue $(cat $f/tx_queue_len)"
done
