"""The Pods that run on both nodes. A container without a script of its own describes itself."""

from pathlib import Path

IMAGE = "docker.io/library/busybox:1"
# It has a USER, a VOLUME, a STOPSIGNAL and a file capability; see node_image.py.
CONFIGURED_IMAGE = "docker.io/library/configured:1"
PROCESS, CONTAINER, SERVE = (
    (Path(__file__).parent / "scripts" / name).read_text()
    for name in ("process.sh", "container.sh", "serve.sh")
)
DESCRIBE = PROCESS + CONTAINER
STAY = '\ntrap "exit 0" TERM; echo "out|done|yes"; while :; do sleep 3600 & wait; done'


def container(script=DESCRIBE + STAY, name="c", **fields):
    return {"name": name, "command": ["sh", "-c", script.replace("$", "$$")], **fields}


def case(*containers, at=None, changes=(), changed_at=None, **spec):
    """`changes` are subresources and patches. Where a status does not settle, the first one that
    contains `at` is compared, and after the changes the first that contains `changed_at`.
    """
    spec = {
        "containers": list(containers) or [container()],
        "terminationGracePeriodSeconds": 5,
        **spec,
    }
    return {"spec": spec, "at": at, "changes": changes, "changed_at": changed_at}


def with_context(pod=None, **context):
    return case(container(securityContext=context), securityContext=pod or {})


def with_volumes(volumes, *mounts, script=DESCRIBE + STAY, fields=None, **spec):
    mounts = mounts or [mount(name, name) for name in volumes]
    volumes = [{"name": name, **source} for name, source in volumes.items()]
    return case(container(script, volumeMounts=mounts, **fields or {}), volumes=volumes, **spec)


def once(*containers, **spec):
    return case(*containers, restartPolicy="Never", **spec)


def mount(name, path, **fields):
    return {"name": name, "mountPath": "/v/" + path, **fields}


def env(name, **source):
    return {"name": name, "valueFrom": source}


def field(path):
    return {"fieldRef": {"fieldPath": path}}


def resource(name, **fields):
    return {"resourceFieldRef": {"containerName": "c", "resource": name, **fields}}


def amounts(cpu, memory):
    return {"cpu": cpu, "memory": memory}


def exec_action(script):
    return {"exec": {"command": ["sh", "-c", script]}}


def http_get(path, **fields):
    return {"httpGet": {"path": path, "port": 8080, **fields}}


def probed(name, probe):
    return container(
        STAY, name, readinessProbe={"periodSeconds": 10, "initialDelaySeconds": 4, **probe}
    )


def host_path(path, kind=""):
    return {"hostPath": {"path": path, "type": kind}}


def local_volume(path):
    term = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}
    return {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}


def csi_volume(handle):
    return {"csi": {"driver": "test.csi", "volumeHandle": handle}}


def with_block_device():
    script = 'stat -c "out|device|%F %a %u:%g" /dev/data; echo "out|read|$(wc -c </dev/data)"'
    devices = [{"name": "claim", "devicePath": "/dev/data"}]
    return case(
        container(script + STAY, volumeDevices=devices), volumes=[{"name": "claim", **CLAIM}]
    )


CLAIM = {"persistentVolumeClaim": {"claimName": "data"}}
# By case, the source and the mode of the volume behind CLAIM. Cases that start with `csi-` or
# `block-` need the test driver and a loop device, which long.rs sets up.
CLAIMS = {
    "claim": (local_volume("HOST_DIRECTORY/local"), "Filesystem"),
    "csi-claim": (csi_volume("files"), "Filesystem"),
    "csi-read-only": (csi_volume("read-only"), "Filesystem"),
    "csi-block": (csi_volume("block"), "Block"),
    "block-local": (local_volume("HOST_DIRECTORY/device"), "Block"),
}
# The objects named `data`: the resource, the body, and the cases that get it, or None for all.
OBJECTS = [
    (
        "configmaps",
        {
            "data": {"a": "one", "b.c": "two\n", "1st": "x", "ref": "$(A)"},
            "binaryData": {"bin": "Ymlu"},
        },
        None,
    ),
    ("secrets", {"stringData": {"a": "secret", "empty": ""}}, None),
    (
        "services",
        {
            "spec": {
                "ports": [
                    {"name": "web-ui", "port": 80},
                    {"name": "dns", "port": 53, "protocol": "UDP"},
                ]
            }
        },
        ["env", "plain"],
    ),
]
LOG_QUERIES = [
    "",
    "tailLines=2",
    "tailLines=0",
    "limitBytes=6",
    "timestamps=true",
    "previous=true",
    "follow=true",
    "sinceTime=2999-01-01T00:00:00Z",
]
COMMANDS = [
    ["absent"],
    ["/etc"],
    ["sh", "-c", "exit 7"],
    ["sh", "-c", "kill -9 $$"],
    ["sh", "-c", "(sleep 1; echo late) & echo early"],
]
DATA = {"name": "data"}
USER = {"runAsUser": 1000, "runAsGroup": 2000}
EMPTY = {"emptyDir": {}}
DOWN = [
    {"path": "labels", **field("metadata.labels")},
    {"path": "d/name", "mode": 0o600, **field("metadata.name")},
    {"path": "cpu", **resource("limits.cpu", divisor="1m")},
]
VOLUMES = {
    "disk": EMPTY,
    "memory": {"emptyDir": {"medium": "Memory", "sizeLimit": "8Mi"}},
    "map": {"configMap": DATA},
    "down": {"downwardAPI": {"items": DOWN}},
    "items": {
        "configMap": {
            **DATA,
            "defaultMode": 0o400,
            "items": [{"key": "a", "path": "x/y/a", "mode": 0o755}, {"key": "bin", "path": "b"}],
        }
    },
    "secret": {"secret": {"secretName": "data", "defaultMode": 0o400}},
    "absent": {"secret": {"secretName": "absent", "optional": True}},
    "all": {
        "projected": {
            "sources": [
                {"configMap": DATA},
                {"secret": DATA},
                {"serviceAccountToken": {"path": "token"}},
            ]
        }
    },
}
SUBPATHS = [
    mount("disk", "whole"),
    mount("disk", "sub", subPath="p/q"),
    mount("disk", "expr", subPathExpr="$(N)/x", readOnly=True),
    mount("map", "file", subPath="a"),
    mount("map", "nokey", subPath="nokey"),
    mount("disk", "whole/in/side", subPath="r"),
]
NAME = {"env": [env("N", **field("metadata.name"))]}
SIDECAR = {"restartPolicy": "Always"}
BACKOFF = '"CrashLoopBackOff"'
CASES = {
    "plain": case(),
    "user": with_context(runAsUser=1234),
    "groups": with_context(
        {"runAsUser": 8, "runAsGroup": 3, "supplementalGroups": [7, 4000], "fsGroup": 5}
    ),
    "groups-strict": with_context(
        {"runAsUser": 8, "supplementalGroups": [7], "supplementalGroupsPolicy": "Strict"}
    ),
    "restricted": with_context(
        {"seccompProfile": {"type": "RuntimeDefault"}},
        **USER,
        allowPrivilegeEscalation=False,
        readOnlyRootFilesystem=True,
        capabilities={"drop": ["ALL"]},
    ),
    "capabilities": with_context(
        capabilities={
            "add": ["NET_ADMIN", "sys_time", "CAP_SYS_NICE", "KILL"],
            "drop": ["KILL", "CAP_CHOWN", "mknod"],
        }
    ),
    "capability-unknown": with_context(capabilities={"drop": ["NONSENSE"]}),
    "capabilities-all": with_context(
        capabilities={"add": ["ALL"], "drop": ["NET_RAW", "SYS_RESOURCE"]}
    ),
    "privileged": with_context(privileged=True),
    "privileged-user": with_context(
        {"seccompProfile": {"type": "RuntimeDefault"}},
        privileged=True,
        readOnlyRootFilesystem=True,
        **USER,
    ),
    "sysctls": with_context(
        {
            "sysctls": [
                {"name": "net.ipv4.ip_local_port_range", "value": "2000 3000"},
                {"name": "kernel/shm_rmid_forced", "value": "1"},
            ]
        }
    ),
    "host-network": case(hostNetwork=True),
    "host-pid-ipc": case(hostPID=True, hostIPC=True),
    "shared-pid": case(
        container("sleep 5\n" + DESCRIBE + STAY, securityContext={"privileged": True}),
        container(STAY, "d"),
        shareProcessNamespace=True,
    ),
    "user-namespace": with_volumes(VOLUMES, hostUsers=False),
    "terminal": case(container(tty=True, stdin=True, securityContext=USER, workingDir="/new/dir")),
    "volumes": with_volumes(VOLUMES, changes=[("", {"metadata": {"labels": {"new": "a.b"}}})]),
    "volumes-user": with_volumes(VOLUMES, securityContext=USER),
    "volumes-fsgroup": with_volumes(VOLUMES, securityContext={**USER, "fsGroup": 3000}),
    "subpath": with_volumes(
        VOLUMES, *SUBPATHS, fields=NAME, securityContext={**USER, "fsGroup": 3000}
    ),
    "hostpath": with_volumes(
        {
            "dir": host_path("HOST_DIRECTORY/a/b", "DirectoryOrCreate"),
            "file": host_path("HOST_DIRECTORY-file", "FileOrCreate"),
            "untyped": host_path("HOST_DIRECTORY/c"),
            "null": host_path("/dev/null", "CharDevice"),
        },
        mount("dir", "ro", readOnly=True, recursiveReadOnly="Enabled"),
        mount("file", "file"),
        mount("null", "null"),
        mount("dir", "slave", mountPropagation="HostToContainer"),
        mount("untyped", "untyped"),
        securityContext={"fsGroup": 3000},
    ),
    "over-defaults": with_volumes(
        {**VOLUMES, "big": {"emptyDir": {"medium": "Memory"}}},
        {"name": "big", "mountPath": "/dev/shm"},
        *(
            {"name": "map", "mountPath": "/etc/" + f, "subPath": "a"}
            for f in ("hosts", "resolv.conf")
        ),
        fields={"resources": {"limits": {"memory": "64Mi"}}},
    ),
    "relative-mount": with_volumes({"disk": EMPTY}, {"name": "disk", "mountPath": "v/relative"}),
    "dotted-mount": with_volumes({"disk": EMPTY}, mount("disk", "a/../b//")),
    "image-volume": with_volumes({"image": {"image": {"reference": IMAGE}}}),
    "claim": with_volumes({"claim": CLAIM}, securityContext={**USER, "fsGroup": 3000}),
    "csi-claim": with_volumes(
        {"claim": CLAIM},
        mount("claim", "whole"),
        mount("claim", "sub", subPath="p/q"),
        securityContext={**USER, "fsGroup": 3000},
    ),
    "csi-read-only": with_volumes(
        {"claim": {"persistentVolumeClaim": {"claimName": "data", "readOnly": True}}},
        securityContext={**USER, "fsGroup": 3000},
    ),
    "csi-inline": with_volumes(
        {
            "inline": {
                "csi": {
                    "driver": "test.csi",
                    "volumeAttributes": {"a": "b"},
                    "nodePublishSecretRef": DATA,
                }
            }
        }
    ),
    "csi-block": with_block_device(),
    "block-local": with_block_device(),
    "unused-volume": case(volumes=[{"name": "unused", "secret": {"secretName": "absent"}}]),
    "env": case(
        container(
            envFrom=[
                {"configMapRef": DATA},
                {"prefix": "S_", "secretRef": DATA},
                {"secretRef": {"name": "absent", "optional": True}},
            ],
            env=[
                *(
                    {"name": n, "value": v}
                    for n, v in [
                        ("A", "1"),
                        ("B", "$(A)$$(A)$(LATER)$(a)$(FROM_IMAGE)$(DATA_SERVICE_HOST)$("),
                        ("LATER", ""),
                        ("A", "2"),
                        ("HOME", ""),
                        ("HOSTNAME", "x"),
                    ]
                ),
                *(
                    env(p, **field(p))
                    for p in "metadata.uid spec.nodeName spec.serviceAccountName status.hostIP status.hostIPs status.podIP status.podIPs".split()
                ),
                *(
                    env(r, **resource(r))
                    for r in "limits.cpu limits.memory requests.cpu requests.memory limits.ephemeral-storage".split()
                ),
                env("OPTIONAL", configMapKeyRef={**DATA, "key": "absent", "optional": True}),
            ],
        ),
        enableServiceLinks=False,
        automountServiceAccountToken=False,
    ),
    "dns-default": case(
        dnsPolicy="Default",
        hostname="h",
        subdomain="sub",
        setHostnameAsFQDN=True,
        hostAliases=[{"ip": "192.0.2.1", "hostnames": ["a", "b"]}],
    ),
    "dns-none": case(dnsPolicy="None", dnsConfig={"nameservers": ["192.0.2.1"]}, subdomain="sub"),
    "dns-merged": case(
        hostNetwork=True,
        dnsPolicy="ClusterFirstWithHostNet",
        hostAliases=[{"ip": "192.0.2.1", "hostnames": ["a"]}],
        dnsConfig={
            "nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"],
            "searches": ["x.test.", "lab.test"],
            "options": [{"name": "ndots", "value": "2"}],
        },
    ),
    "guaranteed": case(
        container(resources={"limits": amounts("250m", "64Mi")}),
        changes=[
            (
                "/resize",
                {
                    "spec": {
                        "containers": [
                            {
                                "name": "c",
                                "resources": {
                                    "limits": amounts("300m", "96Mi"),
                                    "requests": amounts("300m", "96Mi"),
                                },
                            }
                        ]
                    }
                },
            )
        ],
    ),
    "burstable": case(
        container(
            resources={
                "requests": amounts("1m", "100M"),
                "limits": {**amounts("505m", "200M"), "ephemeral-storage": "1Gi"},
            }
        )
    ),
    "pod-resources": case(
        resources={"requests": amounts("100m", "32Mi"), "limits": amounts("500m", "128Mi")}
    ),
    "init": case(
        container(STAY),
        initContainers=[
            container("sleep 3", "first"),
            container(
                STAY, "side", **SIDECAR, startupProbe={**exec_action("true"), "periodSeconds": 2}
            ),
            container("sleep 3", "last"),
        ],
    ),
    "sidecar-job": once(
        container("sleep 3"), initContainers=[container("sleep 3600", "side", **SIDECAR)]
    ),
    "init-fails": once(
        container(STAY), initContainers=[container("exit 3", "first"), container("true", "second")]
    ),
    "init-loops": case(
        container(STAY), initContainers=[container("sleep 2; exit 3", "first")], at=BACKOFF
    ),
    "crash-loop": case(container("sleep 2; exit 1"), at=BACKOFF),
    "on-failure": case(container("true"), container(STAY, "d"), restartPolicy="OnFailure"),
    "messages": once(
        container("printf bye >/dev/termination-log"),
        container(
            "printf moved >/tmp/m; exit 2",
            "path",
            terminationMessagePath="/tmp/m",
            securityContext=USER,
        ),
        container("seq 5000 >/dev/termination-log", "long"),
        container("seq 200; exit 1", "log", terminationMessagePolicy="FallbackToLogsOnError"),
        container("echo fine", "fine", terminationMessagePolicy="FallbackToLogsOnError"),
    ),
    "logs": once(
        container(
            r'echo one; echo; printf "cr\r\n\377\n"; head -c 20000 /dev/zero | tr "\0" x; echo; echo two; printf unfinished'
        )
    ),
    "probes": case(
        container(
            SERVE + STAY,
            ports=[{"name": "web", "containerPort": 8080}],
            livenessProbe=http_get(
                "ok?a=b", port="web", httpHeaders=[{"name": "x-my", "value": "1"}]
            )
            | {"initialDelaySeconds": 9, "timeoutSeconds": 9},
        ),
        *(probed(n, http_get("/" + n)) for n in ("500", "away", "slow")),
    ),
    "probes-other": case(
        probed("c", {"tcpSocket": {"port": 9}}),
        probed("exec", exec_action("echo out; exit 1")),
        probed("hangs", exec_action("sleep 9")),
        probed("absent", {"exec": {"command": ["absent"]}}),
    ),
    "liveness": once(
        container(STAY, "stays"),
        container(STAY, livenessProbe={**exec_action("false"), "periodSeconds": 2}),
        container(STAY, "d", startupProbe={**exec_action("false"), "periodSeconds": 2}),
    ),
    "hooks": case(
        container(
            SERVE + STAY,
            lifecycle={
                "postStart": {"sleep": {"seconds": 3}},
                "preStop": exec_action("echo no; exit 4"),
            },
        ),
        container(STAY, "d", lifecycle={"postStart": http_get("/500")}),
        container("sleep 3600", "deaf", lifecycle={"preStop": http_get("/", port=9)}),
        readinessGates=[{"conditionType": "example.test/gate"}],
    ),
    "hook-fails": once(
        container(STAY, lifecycle={"postStart": exec_action("sleep 2; echo no; exit 4")})
    ),
    "ephemeral": case(
        container(STAY),
        changes=[
            (
                "/ephemeralcontainers",
                {
                    "spec": {
                        "ephemeralContainers": [
                            container(
                                "ps -o pid,comm", "debug", image=IMAGE, targetContainerName="c"
                            )
                        ]
                    }
                },
            )
        ],
    ),
    "new-image": case(
        container(STAY),
        changes=[("", {"spec": {"containers": [{"name": "c", "image": "127.0.0.1:1/absent:1"}]}})],
        changed_at='"ImagePullBackOff"',
    ),
    "deadline": case(container(STAY), activeDeadlineSeconds=20),
    "oom": once(
        container("sleep 2; exec tail /dev/zero", resources={"limits": {"memory": "32Mi"}})
    ),
    "evicted": with_volumes(
        {"disk": {"emptyDir": {"sizeLimit": "1Mi"}}},
        script="head -c 3000000 /dev/zero >/v/disk/f; sleep 3600",
        at='"Evicted"',
    ),
    "no-command": once(
        {"name": "c", "command": ["absent"]},
        {"name": "dir", "command": ["/etc"]},
        container("true", "cwd", workingDir="/etc/passwd"),
    ),
    "no-command-loop": case({"name": "c", "command": ["/absent"]}, at=BACKOFF),
    "no-key": case(
        container(env=[env("A", configMapKeyRef={**DATA, "key": "absent"})]),
        container(name="d", envFrom=[{"secretRef": {"name": "absent"}}]),
        container(name="root", securityContext={"runAsNonRoot": True}),
        container(
            name="profile",
            securityContext={"seccompProfile": {"type": "Localhost", "localhostProfile": "absent"}},
        ),
    ),
    "no-subpath": with_volumes({"disk": EMPTY}, mount("disk", "d", subPathExpr="$(ABSENT)")),
    "no-volume": with_volumes(
        {
            "map": {"configMap": {"name": "absent"}},
            "key": {"secret": {"secretName": "data", "items": [{"key": "absent", "path": "a"}]}},
            "dir": host_path("/absent", "Directory"),
        }
    ),
    "no-image": case(
        container(image="127.0.0.1:1/absent:1"),
        container(name="never", image="127.0.0.1:1/absent:2", imagePullPolicy="Never"),
        container(name="bad", image="Bad Name"),
        at='"ImagePullBackOff"',
    ),
    "no-room": case(container(resources={"requests": {"cpu": "900"}})),
    "bad-sysctl": with_context({"sysctls": [{"name": "kernel.msgmax", "value": "9000"}]}),
    "long-name": case(hostname="h" * 60, subdomain="sub", setHostnameAsFQDN=True),
    "image-config": case(
        container(
            '/opt/capable/cat /proc/self/status | sed -nE "s/^(CapEff|CapPrm):/out|\\1|/p"; '
            + 'trap "echo usr1 >/dev/termination-log; exit 10" USR1\n'
            + DESCRIBE
            + STAY,
            image=CONFIGURED_IMAGE,
        )
    ),
    "image-config-restricted": case(
        container(
            '/opt/capable/cat /proc/self/status | sed -nE "s/^(CapEff|CapPrm):/out|\\1|/p"; '
            + 'trap "exit 10" USR1\n'
            + DESCRIBE
            + STAY,
            image=CONFIGURED_IMAGE,
            securityContext={
                "runAsGroup": 5,
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
            },
        )
    ),
    "image-user-name": case(
        container(image=CONFIGURED_IMAGE, securityContext={"runAsNonRoot": True})
    ),
}
