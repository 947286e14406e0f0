"""The faults. Each is injected up to its `yield`, and healed after it.

A round has two faults on different machines, so a step can meet a cluster without quorum, or one
that is still recovering. It is then repeated until it succeeds.
"""

import functools
import re
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator

import workloads
from cluster import DATA_DIR, Cluster
from machine import FREEZE, SHUTDOWN, THAW, Machine
from network import POOL, ROUTED
from support import attempt, retry, shell, wait_until
from traffic import FORCE_DELETED, Traffic, get

Fault = Callable[[Cluster, Traffic, Machine], Iterator[None]]


def kill(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.stop(signal.SIGKILL)
    yield
    machine.start()


def restart(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.stop(signal.SIGUSR2)
    machine.start()
    yield


def pause(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.signal(signal.SIGSTOP)
    yield
    machine.resume()


def is_avoided(cluster: Cluster, machine: Machine) -> bool:
    """Whether a machine's BGP route is gone, or has the longer AS path of a last resort."""
    routes = shell(f"birdc -s {cluster.work}/bird.ctl show route all")
    return not re.search(rf"as_path: 64513\s+\S*next_hop: {re.escape(machine.address)}\s", routes)


def partition(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.drop_packets(*cluster.network.from_machines())
    if cluster.network.pool_subnet == ROUTED:
        wait_until(f"the router avoids {machine.name}", lambda: is_avoided(cluster, machine), 15)
    yield
    machine.pass_packets()


def one_way_partition(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.drop_packets("tcp dport { 2380, 6443, 10250 }")
    yield
    machine.pass_packets()


def pulled_cable(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    shell(f"ip link set {machine.port(machine.subnet)} down")
    yield
    shell(f"ip link set {machine.port(machine.subnet)} up")


def pulled_pool_cable(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    shell(f"ip link set {machine.port(POOL)} down")
    yield
    shell(f"ip link set {machine.port(POOL)} up")


def kill_data_plane(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    status = machine.run("knarr status || true")
    for pid in re.findall(r"(?:data plane of \S+|virtual IP): running \(process (\d+)", status):
        machine.run(f"kill -9 {pid}")
    yield


def power_cut(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.power_off()
    yield
    reboot(machine)


def reboot_without_server(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    others = [server for server in cluster.servers if server is not machine]
    for server in others:
        server.stop(signal.SIGKILL)
    reboot(machine)
    yield

    for server in others:
        server.start()


def full_disk(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    attempt(lambda: machine.run("fallocate -l 600M /var/log/fill || cat /dev/zero >>/var/log/fill"))
    yield
    machine.run("rm /var/log/fill")


def broken_disk(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.control_disk(SHUTDOWN)
    yield
    reboot(machine)


def read_only_disk(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.make_disk_read_only()
    yield
    reboot(machine)


def stalled_disk(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    machine.control_disk(FREEZE)
    yield
    machine.control_disk(THAW)


def drain(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    attempt(lambda: cluster.kubectl(f"drain {machine.name} --ignore-daemonsets --timeout 15s"))
    yield
    retry(lambda: cluster.kubectl(f"uncordon {machine.name}"))


def force_delete(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    for pods in f"{FORCE_DELETED} --force", "-l app=web --force", "-l app=db --wait=false":
        attempt(functools.partial(cluster.kubectl, f"delete pod {pods}"))
    yield


def churn(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    for replicas in 10, 2, 10, 3:
        attempt(functools.partial(cluster.kubectl, f"scale deployment churn --replicas {replicas}"))
        time.sleep(2)
    yield
    retry(lambda: cluster.kubectl("scale deployment churn --replicas 0"))


def backup(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    file = cluster.work / "backup"
    file.unlink(missing_ok=True)
    scope = "--volumes" if machine.is_server else "--volumes-only"
    # Another fault may have stopped the node, so that its volumes have no snapshots.
    machine.run(f"knarr backup {scope} --allow-incomplete {file}")
    yield
    machine.run(f"knarr restore --check --allow-incomplete {file}")


def rejoin(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    """Removes a server from the group, and joins it again without its store."""
    if not machine.is_server:
        yield from restart(cluster, traffic, machine)
        return

    member = other_server(cluster, machine)
    retry(lambda: member.run(f"knarr sites remove {machine.name} --yes"))
    machine.arguments = cluster.server_arguments(machine.name, member)
    yield

    machine.stop()
    shutil.rmtree(machine.path(f"{DATA_DIR}/store"))
    machine.start()


def restore(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    """Deletes a claim while its node is down, replaces a Pod, and undoes both in place."""
    keeper = workloads.stateful_set("keeper", 1)
    keeper["spec"]["template"]["spec"]["nodeSelector"] = {"kubernetes.io/hostname": machine.name}
    cluster.apply(keeper)
    retry(lambda: cluster.kubectl("exec keeper-0 -- sh -c 'echo kept >/data/kept && sync'"))
    cluster.kubectl("delete statefulset keeper --cascade=foreground")
    volume = cluster.kubectl("get pvc data-keeper-0 -o jsonpath={.spec.volumeName}")

    # The restore would take back Secrets that are acknowledged meanwhile.
    with traffic.secrets_lock:
        revision = cluster.revision()
        machine.stop()
        retry(lambda: cluster.kubectl("delete pvc/data-keeper-0 pod/db-1 --wait=false"))
        request = f"get node {machine.name} -o jsonpath={{.metadata.annotations}}"
        wait_until("the volume is kept", lambda: volume in cluster.kubectl(request))
        retry(lambda: cluster.kubectl(f"delete keptvolume {volume} --wait=false"))
        mark = f"get keptvolume {volume} -o jsonpath={{.metadata.annotations}}"
        wait_until("the node is asked to remove it", lambda: "/deleting" in cluster.kubectl(mark))

        server = other_server(cluster, machine)
        retry(lambda: server.run(f"knarr restore --in-place --yes --at {revision}"))
    yield

    machine.start()
    retry(lambda: cluster.apply(keeper))
    kept = retry(lambda: cluster.kubectl("exec keeper-0 -- cat /data/kept"), 180)
    assert kept == "kept"
    not_kept = "local-path.knarr.io/keep-deleted=false"
    retry(lambda: cluster.kubectl(f"annotate --overwrite pv {volume} {not_kept}"))
    retry(lambda: cluster.kubectl("delete --ignore-not-found sts/keeper pvc/data-keeper-0"))


def undo(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    """Deletes a namespace with a volume, and undoes that during the other fault, and after it."""
    till = workloads.stateful_set("till", 1)
    till["metadata"]["namespace"] = "shop"
    till["spec"]["template"]["spec"]["nodeSelector"] = {"kubernetes.io/hostname": machine.name}
    cluster.kubectl("create namespace shop")
    cluster.apply(till)
    retry(lambda: cluster.kubectl("-n shop exec till-0 -- sh -c 'echo kept >/data/kept && sync'"))
    volume = cluster.kubectl("-n shop get pvc data-till-0 -o jsonpath={.spec.volumeName}")

    cluster.kubectl("delete namespace shop --wait=false")
    command = f"knarr undo namespace/shop --yes --timeout 20 --kubeconfig {cluster.work}/kubeconfig"
    first = threading.Thread(target=lambda: attempt(lambda: shell(command)))
    first.start()
    yield

    retry(lambda: shell(command), 180)
    first.join()
    kept = retry(lambda: cluster.kubectl("-n shop exec till-0 -- cat /data/kept"), 180)
    assert kept == "kept"

    not_kept = "local-path.knarr.io/keep-deleted=false"
    retry(lambda: cluster.kubectl(f"annotate --overwrite pv {volume} {not_kept}"))
    retry(lambda: cluster.kubectl("delete namespace shop --ignore-not-found"))


def rotate_ca(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    """Begins a rotation of the CA, and completes it after the other fault."""
    first, *others = cluster.servers
    first.run("knarr certificate rotate-ca prepare")
    for server in others:
        # Through a temporary file, because the server may read it at any time.
        shutil.copy(first.path(f"{DATA_DIR}/pki/next-ca.pem"), server.path(f"{DATA_DIR}/next"))
        server.run(f"sync {DATA_DIR}/next; mv {DATA_DIR}/next {DATA_DIR}/pki/next-ca.pem; sync")
    retry(lambda: cluster.load_credentials(first))
    yield

    for step in "switch", "finish":
        for server in cluster.servers:
            retry(functools.partial(server.run, f"knarr certificate rotate-ca {step}"), 240)
            retry(functools.partial(cluster.load_credentials, server))


def reroute(cluster: Cluster, traffic: Traffic, machine: Machine) -> Iterator[None]:
    """Changes a route while a server's knarr is dead. Its gateway must follow another server."""
    machine.stop(signal.SIGKILL)
    retry(lambda: cluster.kubectl("create ingress moved --rule /moved=missing:80"))
    wait_until("the route is served", lambda: "404" not in get(machine.address, path="/moved"))
    yield

    machine.start()
    retry(lambda: cluster.kubectl("delete ingress moved --ignore-not-found"))


def reboot(machine: Machine) -> None:
    machine.power_off()
    machine.power_on()
    machine.start()


def other_server(cluster: Cluster, machine: Machine) -> Machine:
    return next(server for server in cluster.servers if server is not machine)


# These need a healthy cluster to begin, so a round has at most one, and injects it first.
OPERATIONS: list[Fault] = [backup, rejoin, restore, rotate_ca, undo]
DISTURBANCES: list[Fault] = [
    broken_disk,
    churn,
    drain,
    force_delete,
    full_disk,
    kill,
    kill_data_plane,
    one_way_partition,
    partition,
    pause,
    power_cut,
    pulled_cable,
    read_only_disk,
    reboot_without_server,
    restart,
    stalled_disk,
]
BY_NAME = {
    fault.__name__: fault for fault in [*OPERATIONS, *DISTURBANCES, pulled_pool_cable, reroute]
}
# These are healed after the machines run again.
HEALED_THROUGH_THE_API = [*OPERATIONS, churn, drain, reroute]
