//! Local PersistentVolumes, backed by directories on the node.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use knarr_e2e::{LoopDevice, Outcome, PATIENCE, UP, alone, eventually};
use rustix::process::Signal;

const SET: &str = "\
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {runAsUser: 1000}
      containers:
      - name: c
        image: busybox:1
        imagePullPolicy: Never
        command: [sleep, '1000']
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// A statically provisioned volume, and a Pod that mounts it read-only.
const STATIC: &str = "\
apiVersion: v1
kind: PersistentVolume
metadata: {name: by-hand}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadOnlyMany]
  storageClassName: by-hand
  hostPath: {path: @}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: by-hand}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: by-hand
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: by-hand, readOnly: true}}]
";

/// A Pod with a generic ephemeral volume.
const EPHEMERAL: &str = "
apiVersion: v1
kind: Pod
metadata: {name: worker}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'touch /scratch/x && sleep 1000']
    volumeMounts: [{name: scratch, mountPath: /scratch}]
  volumes:
  - name: scratch
    ephemeral:
      volumeClaimTemplate:
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

#[test]
fn ephemeral_volume_is_created_and_deleted_with_its_pod() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(EPHEMERAL);
        machine.wait("pod/worker", "condition=Ready");
        let volume = machine.value("pvc/worker-scratch", ".spec.volumeName");
        assert!(machine.path("root/var/lib/knarr/volumes").join(&volume).join("x").exists());
        machine.kubectl("delete pod worker");
        machine.kubectl(&format!("wait pv/{volume} --for=delete --timeout=60s"));
    });
}

#[test]
fn stateful_set_volume_keeps_its_data_across_pod_deletion() {
    alone(|machine| {
        let up = machine.start(&format!("{UP} --keep-deleted-volumes=false"));
        up.line("Ready", |line| line.starts_with("Ready"));
        machine.import("busybox");
        machine.apply(SET);
        machine.kubectl("rollout status statefulset/db --timeout=60s");
        machine.kubectl("exec db-0 -- touch /data/kept");
        let first = machine.value("pod/db-0", ".metadata.uid");
        machine.kubectl("delete pod db-0");
        machine.wait("pod/db-0", "condition=Ready");
        assert_ne!(machine.value("pod/db-0", ".metadata.uid"), first);
        assert_eq!(machine.kubectl("exec db-0 -- ls /data").trim(), "kept");
        assert_eq!(machine.value("pvc/data-db-0", ".spec.storageClassName"), "local-path");

        // A claim in use is protected; once it is deleted, its data is too.
        let volumes = machine.path("root/var/lib/knarr/volumes");
        let volume = machine.value("pvc/data-db-0", ".spec.volumeName");
        assert!(volumes.join(&volume).join("kept").exists());
        machine.kubectl("delete pvc data-db-0 --wait=false");
        assert_eq!(machine.value("pvc/data-db-0", ".status.phase"), "Bound");
        machine.kubectl("delete statefulset db");
        machine.kubectl(&format!("wait pv/{volume} --for=delete --timeout=60s"));
        assert_eq!(fs::read_dir(&volumes).unwrap().count(), 0);
    });
}

/// A ReadWriteOncePod claim, and a Pod `first` that uses it.
const SINGLE: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: single}
spec: {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: first}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: single}}]
";

#[test]
fn kubelet_enforces_read_write_once_pod_without_the_scheduler() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("busybox");
        machine.apply(SINGLE);
        machine.wait("pod/first", "condition=Ready");

        // A restarted agent still enforces it.
        up.end(Signal::KILL);
        let _up = machine.up();
        let events = machine.follow("events --for pod/second --watch");
        let second = SINGLE.replace("name: first", "name: second");
        machine.apply(&second.replace("spec:\n  term", "spec:\n  nodeName: node-1\n  term"));
        let message = "volume uses the ReadWriteOncePod access mode and is already in use by \
                       another pod";
        events.line("why it waits", |line| line.contains(message));

        machine.kubectl("delete pod first");
        machine.wait("pod/second", "condition=Ready");
    });
}

#[test]
fn claim_binds_to_a_statically_provisioned_volume() {
    alone(|machine| {
        let folder = machine.path("by-hand");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("greeting"), "hello").unwrap();

        let _up = machine.up();
        machine.import("busybox");
        machine.apply(&STATIC.replace('@', &folder.display().to_string()));
        machine.wait("pod/reader", "condition=Ready");

        assert_eq!(machine.kubectl("exec reader -- cat /data/greeting"), "hello");
        let refused = machine.try_kubectl("exec reader -- touch /data/mine").failure();
        assert!(refused.contains("Read-only file system"), "{refused}");

        machine.kubectl("delete pod reader");
        machine.kubectl("delete pvc by-hand");
        machine.wait("pv/by-hand", "jsonpath={.status.phase}=Released");
        assert!(folder.join("greeting").exists());
    });
}

/// Upstream's controller binds all of them.
#[test]
fn waiting_claims_all_bind_to_volumes_that_come_later() {
    alone(|machine| {
        let _server = machine.server();
        let create = |kind: &str, size: &str| {
            let object = |number| {
                format!(
                    "---\napiVersion: v1\nkind: {kind}\nmetadata: {{name: n{number}}}\n\
                     spec: {{storageClassName: by-hand, accessModes: [ReadWriteOnce], {size}}}\n"
                )
            };
            machine.kubectl_with("create -f -", &(0..100).map(object).collect::<String>());
        };

        create("PersistentVolumeClaim", "resources: {requests: {storage: 1Mi}}");
        create("PersistentVolume", "capacity: {storage: 1Mi}, hostPath: {path: /unused}");

        eventually(PATIENCE, "all claims are bound", || {
            machine.kubectl("get pvc").matches("Bound").count() == 100
        });
    });
}

/// A statically provisioned volume, its claim, and a Pod that uses it.
fn by_hand(volume: &str, mode: &str, uses: &str) -> String {
    let terms =
        format!("accessModes: [ReadWriteMany]\n  storageClassName: own\n  volumeMode: {mode}");
    format!(
        "apiVersion: v1
kind: PersistentVolume
metadata: {{name: own}}
spec:
  {terms}
  capacity: {{storage: 1Gi}}
  {volume}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: own}}
spec:
  {terms}
  resources: {{requests: {{storage: 1Gi}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: p}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    {uses}
  volumes: [{{name: v, persistentVolumeClaim: {{claimName: own}}}}]
"
    )
}

#[test]
fn local_block_volume_is_exposed_as_a_device() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        let disk = LoopDevice::new(&machine.path("disk"));
        let affinity = "nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: \
             [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}]}}";
        let volume = format!("local: {{path: {}}}\n  {affinity}", disk.0);
        let uses = "volumeDevices: [{name: v, devicePath: /dev/disk}]";
        machine.apply(&by_hand(&volume, "Block", uses));
        machine.wait("pod/p", "condition=Ready");

        machine.kubectl("exec p -- dd if=/etc/hostname of=/dev/disk");
        assert_eq!(disk.head(), *b"p\n\0\0\0");
        machine.kubectl("delete pod p --timeout=60s");
    });
}

/// A fake `mount.nfs`, since the kernel may lack NFS. It bind-mounts a local directory and logs its
/// arguments.
const MOUNT_NFS: &str = "#!/bin/sh
echo \"$@\" >> DIR/asked
exec mount --bind \"DIR/export${1#*:}\" \"$2\"
";

#[test]
fn nfs_volume_is_mounted_with_the_host_mount_helper() {
    alone(|machine| {
        let dir = machine.path("nfs");
        fs::create_dir_all(dir.join("sbin")).unwrap();
        fs::create_dir_all(dir.join("export/data")).unwrap();
        let helper = dir.join("sbin/mount.nfs");
        fs::write(&helper, MOUNT_NFS.replace("DIR", dir.to_str().unwrap())).unwrap();
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
        let both = format!("lowerdir={}:/usr/sbin", dir.join("sbin").display());
        let overlay = ["-t", "overlay", "-o", &both, "overlay", "/usr/sbin"];
        Outcome::of(Command::new("mount").args(overlay)).success();

        let _up = machine.up();
        machine.import("busybox");
        let uses = "volumeMounts: [{name: v, mountPath: /v}]";
        let volume = "mountOptions: [nfsvers=4.2, hard]\n  nfs: {server: files, path: /data}";
        machine.apply(&by_hand(volume, "Filesystem", uses));
        machine.wait("pod/p", "condition=Ready");

        machine.kubectl("exec p -- touch /v/note");
        assert!(dir.join("export/data/note").exists());
        let arguments = fs::read_to_string(dir.join("asked")).unwrap();
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        assert_eq!(arguments[0], "files:/data");
        assert!(arguments.last().unwrap().ends_with("nfsvers=4.2,hard"), "{arguments:?}");

        machine.kubectl("delete pod p --timeout=60s");
        assert!(dir.join("export/data/note").exists(), "it is the server's");
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains("/export/data"), "{mounts}");
    });
}

#[test]
fn local_path_claim_can_be_expanded() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(SET);
        machine.wait("pod/db-0", "condition=Ready");
        let more = "{\"spec\":{\"resources\":{\"requests\":{\"storage\":\"5Gi\"}}}}";
        machine.kubectl(&format!("patch pvc data-db-0 -p {more}"));
        machine.wait("pvc/data-db-0", "jsonpath={.status.capacity.storage}=5Gi");
        let volume = machine.value("pvc/data-db-0", ".spec.volumeName");
        assert_eq!(machine.value(&format!("pv/{volume}"), ".spec.capacity.storage"), "5Gi");
    });
}

#[test]
fn volume_whose_directory_is_missing_fails_to_mount() {
    alone(|machine| {
        machine.import("busybox");
        let _up = machine.up();
        machine.apply(SET);
        let pod = machine.values("statefulsets", ".items[*].metadata.name").remove(0) + "-0";
        machine.wait(&format!("pod/{pod}"), "condition=Ready");

        let claim = format!("pvc/{}", machine.value(&format!("pod/{pod}"), CLAIM_NAME));
        let volume = format!("pv/{}", machine.value(&claim, ".spec.volumeName"));
        let marks = machine.follow(&format!("get {volume} -w -o custom-columns=:.metadata"));
        marks.line("a used volume", |line| line.contains("pvc-") && !line.contains("unused"));

        let path = machine.value(&volume, ".spec.local.path");
        fs::rename(&path, machine.path("unplugged")).unwrap();
        machine.kubectl(&format!("delete pod {pod} --now"));
        let events = machine.follow("get events -w --field-selector reason=FailedMount");
        events.line("the path", |line| line.contains(&path) && line.contains("does not exist"));

        fs::rename(machine.path("unplugged"), &path).unwrap();
        machine.wait(&format!("pod/{pod}"), "condition=Ready");
    });
}

const CLAIM_NAME: &str = ".spec.volumes[*].persistentVolumeClaim.claimName";

/// A Pod with a statically provisioned local volume at `@`.
const LOCAL: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: static
  local: {path: @}
  nodeAffinity:
    required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: static
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

#[test]
fn bound_local_volume_survives_pod_deletion_and_reset() {
    alone(|machine| {
        let mut up = machine.up();
        machine.import("busybox");
        let disk = machine.path("disk");
        fs::create_dir(&disk).unwrap();

        let run_pod = |file: &str| {
            machine.apply(&LOCAL.replace('@', disk.to_str().unwrap()));
            machine.wait("pod/p", "condition=Ready");
            machine.kubectl(&format!("exec p -- touch /data/{file}"));
            let uid = machine.value("pod/p", ".metadata.uid");
            let pod = machine.path("root/var/lib/kubelet/pods").join(uid);
            assert!(pod.join("volumes/kubernetes.io~local-volume/disk").join(file).exists());
        };

        run_pod("first");
        machine.kubectl("delete pod p");
        run_pod("second");

        let is_bound =
            || fs::read_to_string("/proc/self/mountinfo").unwrap().contains("~local-vol");
        up.end(Signal::TERM);
        machine.knarr("down --stop-containers @data @root").success();
        assert!(!is_bound());

        let mut up = machine.up();
        eventually(PATIENCE, "the volume is bound again", is_bound);
        up.end(Signal::TERM);
        machine.knarr("reset @data @root --yes").success();
        assert!(!machine.path("root/var/lib/kubelet/pods").exists());
        assert!(disk.join("first").exists() && disk.join("second").exists());
    });
}

/// A claim with these fields in its spec, and a Pod of the same name that mounts it.
fn claim_and_pod(name: &str, spec: &str) -> String {
    let manifest = SINGLE.replace("accessModes: [ReadWriteOncePod]", spec).replace("1Gi", "1Mi");
    manifest.replace("single", name).replace("first", name)
}

#[test]
fn volume_on_another_disk_is_cloned_and_deleted() {
    alone(|machine| {
        let _up = machine.up();
        machine.kubectl("annotate namespace kube-system local-path.knarr.io/keep-deleted=false");
        machine.import("busybox");
        let disk = machine.path("disk");
        let default = machine.path("root/var/lib/knarr/volumes");
        machine.apply(&format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: disk}}, \
             provisioner: knarr.io/local-path, volumeBindingMode: WaitForFirstConsumer, \
             parameters: {{nodePath: {}, pathPattern: x, keepDeleted: 'false'}}}}",
            disk.display()
        ));
        let events = machine.follow("events --watch");
        let modes = "accessModes: [ReadWriteOnce]";
        machine.apply(&claim_and_pod("source", &format!("{modes}, storageClassName: disk")));
        events.line("the missing disk", |line| line.contains("mount its disk"));
        assert_eq!(machine.value("pvc/source", ".status.phase"), "Pending");
        fs::create_dir(&disk).unwrap();
        machine.wait("pod/source", "condition=Ready");
        events.line("the ignored parameter", |line| line.ends_with("ignored: pathPattern"));
        let source = disk.join(machine.value("pvc/source", ".spec.volumeName"));
        machine.kubectl_with("exec -i source -- sh", "echo text >/data/a; ln -s /etc /data/b");
        assert!(source.join("a").exists());

        let cloned = format!("{modes}, dataSource: {{kind: PersistentVolumeClaim, name: source}}");
        machine.apply(&claim_and_pod("clone", &cloned));
        if machine.is_on_containerd() {
            events
                .line("that the source cannot be paused", |line| line.contains("stop them first"));
            assert_eq!(machine.value("pvc/clone", ".status.phase"), "Pending");
            machine.kubectl("delete pod source");
        }
        machine.wait("pod/clone", "condition=Ready");
        let seen = machine.kubectl_with("exec -i clone -- sh", "cat /data/a; readlink /data/b");
        assert_eq!(seen, "text\n/etc\n");
        machine.kubectl("exec clone -- rm /data/a");
        assert!(source.join("a").exists());

        // A clone that fails is not bound.
        fs::write(source.join("large"), vec![1; 2 << 20]).unwrap();
        machine.apply(&claim_and_pod("partial", &cloned));
        events.line("the failed copy", |line| line.contains("more than the requested size"));
        assert_eq!(machine.value("pvc/partial", ".status.phase"), "Pending");

        fs::write(disk.join("other"), "").unwrap();
        machine.kubectl("delete pods,pvc --all --timeout=60s");
        eventually(PATIENCE, "the volumes are deleted", || machine.kubectl("get pv").is_empty());
        assert_eq!([disk, default].map(|dir| fs::read_dir(dir).unwrap().count()), [1, 0]);
    });
}

#[test]
fn recreated_default_classes_do_not_displace_those_of_the_user() {
    alone(|machine| {
        let mut first = machine.server();
        machine.apply(
            "apiVersion: storage.k8s.io/v1\nkind: StorageClass\nprovisioner: example.com/disks\n\
             metadata: {name: own,
               annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}",
        );
        machine.apply(
            "apiVersion: networking.k8s.io/v1\nkind: IngressClass\nspec: {controller: a.com/b}\n\
             metadata: {name: own,
               annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}}",
        );
        machine.kubectl("delete storageclass/local-path ingressclass/knarr");
        first.end(Signal::TERM);

        let _second = machine.server();
        let recreated = machine.kubectl("get storageclass/local-path ingressclass/knarr -o yaml");
        assert!(!recreated.contains("is-default-class"), "{recreated}");
    });
}

#[test]
fn reset_keeps_backups_and_retained_volumes_until_a_purge() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let [retained, deleted] = ["retained", "deleted"].map(|name| {
            machine.apply(&claim_and_pod(name, "accessModes: [ReadWriteOnce]"));
            machine.wait(&format!("pod/{name}"), "condition=Ready");
            machine.value(&format!("pvc/{name}"), ".spec.volumeName")
        });
        let patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
        machine.kubectl(&format!("patch pv {retained} -p {patch}"));
        let [retained, deleted] =
            [retained, deleted].map(|it| machine.path("root/var/lib/knarr/volumes").join(it));
        fs::write(retained.join("rows"), "42").unwrap();
        fs::create_dir_all(machine.path("data/backups")).unwrap();
        // containerd cannot pause the Pods, so the copies of their volumes would count as torn.
        let scope = if machine.is_on_containerd() { "--no-volumes" } else { "" };
        machine.knarr(&format!("backup {scope} @data/backups/first @data @root")).success();

        let preview = machine.knarr("reset --dry-run @data @root").success();
        assert!(preview.contains(" 1 local volume "), "{preview}");
        // The second reset has no store to tell the policy.
        for _ in 0..2 {
            let output = machine.knarr("reset --yes @data @root").success();
            assert!(
                output.contains(&format!("Kept the volume {}", retained.display())),
                "{output}"
            );
            assert_eq!(fs::read_to_string(retained.join("rows")).unwrap(), "42");
            assert!(!deleted.exists() && !machine.path("data/pki").exists());
            machine.knarr("restore --check @data/backups/first").success();
        }

        machine.knarr("reset --yes --purge @data @root").success();
        assert!(!retained.exists() && !machine.path("data").exists());
    });
}
