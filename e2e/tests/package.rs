//! The packages install and run on a minimal root filesystem that has only a shell, and
//! `scripts/release` and `get.sh` work.

mod long;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_e2e::{Machine, Outcome, alone};

/// A root with only busybox.
fn empty_root(machine: &Machine) -> PathBuf {
    let root = machine.path("empty");
    for dir in ["bin", "usr/sbin", "proc", "sys", "dev", "tmp", "etc", "root", "var", "run", "old"]
    {
        fs::create_dir_all(root.join(dir)).unwrap();
    }
    fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
    fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\n").unwrap();
    fs::write(root.join("etc/resolv.conf"), "").unwrap();
    root
}

/// Runs a script with `root` as its root directory.
fn inside(root: &Path, script: &str) -> Outcome {
    let enter = "mount --rbind \"$0\" \"$0\"; cd \"$0\"; mount --rbind /proc proc; \
                 mount --rbind /sys sys; mount --rbind /dev dev; pivot_root . old; \
                 exec /bin/busybox chroot . /bin/busybox sh -ec \"$1\"";
    let script = format!(
        "busybox umount -l /old; busybox --install -s /bin; export PATH=/usr/local/bin:/bin \
         HOME=/root; {script}"
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", enter]).arg(root).arg(script);
    Outcome::of(command.env_remove("KUBECONFIG").env_remove("SUDO_UID"))
}

/// Runs a script from `tests/package` in `dir`. It must succeed.
#[track_caller]
fn run_script(dir: &Path, name: &str, args: &[&Path]) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/package").join(name);
    Outcome::of(Command::new(script).args(args).current_dir(dir)).success();
}

#[test]
fn release_of_a_given_binary_is_reproducible_and_complete() {
    alone(|machine| run_script(&machine.path(""), "release.sh", &[]));
}

#[test]
fn release_is_compiled_with_the_profile_that_it_publishes() {
    alone(|machine| run_script(&machine.path(""), "release_profile.sh", &[]));
}

#[test]
fn only_a_release_build_uses_lto_unless_asked() {
    alone(|machine| run_script(&machine.path(""), "lto.sh", &[]));
}

#[test]
fn quick_build_shows_its_progress_and_is_reused_by_the_tests() {
    alone(|machine| run_script(&machine.path(""), "quick.sh", &[]));
}

#[test]
fn package_uses_lto_where_memory_allows() {
    alone(|machine| run_script(&machine.path(""), "package_lto.sh", &[]));
}

#[test]
fn linker_orders_the_functions_of_both_lists() {
    alone(|machine| run_script(&machine.path(""), "function_order.sh", &[]));
}

#[test]
fn vendor_repository_is_not_taken_for_the_debian_mirror() {
    alone(|machine| run_script(&machine.path(""), "mirror.sh", &[]));
}

#[test]
fn get_script_installs_only_verified_downloads_and_configures_the_service() {
    alone(|machine| run_script(&machine.path(""), "get.sh", &[]));
}

#[test]
fn rpm_package_installs_upgrades_and_uninstalls() {
    alone(|machine| {
        let root = empty_root(machine);
        let rpm = machine.package(".rpm");
        run_script(&machine.path(""), "rpm.sh", &[root.as_path(), rpm.as_path()]);
    });
}

#[test]
fn tarball_installs_a_working_cluster_on_a_bare_host() {
    alone(|machine| {
        let root = empty_root(machine);
        fs::copy(machine.package(".tar.gz"), root.join("tmp/knarr.tar.gz")).unwrap();
        fs::copy(machine.archive("busybox"), root.join("tmp/busybox.tar")).unwrap();

        let output = inside(
            &root,
            "cd /tmp; tar xzf knarr.tar.gz
             : >/bin/kubectl; chmod +x /bin/kubectl
             knarr-*/install.sh; test ! -L /usr/local/bin/kubectl
             rm /bin/kubectl; knarr-*/install.sh
             knarr version
             knarr up --detach --wait 60s --node-name n1 --bind-address 127.0.0.1
             cat /tmp/busybox.tar | knarr images import -
             kubectl run web --image busybox:1 --image-pull-policy Never -- sleep 1000
             kubectl wait pod/web --for condition=Ready --timeout 60s
             test -s /usr/local/share/bash-completion/completions/knarr
             test -s /usr/local/share/man/man1/knarr-up.1
             test -s /etc/systemd/system/knarr.service
             knarr up --detach --wait 60s --name second --bind-address 127.0.0.1
             knarr-uninstall --purge
             test ! -L /usr/local/bin/kubectl
             # kubectl's discovery cache has knarr in its name.
             rm -r /root/.kube/cache
             test -z \"$(find / -xdev -name '*knarr*' ! -path '/tmp/*')\"",
        );

        machine.record_cgroups();
        let output = output.success();
        assert!(
            output.contains("Kubernetes v1.36") && output.contains("Ready: node n1"),
            "{output}"
        );
        machine.assert_as_before();
    });
}

#[test]
fn package_backs_up_before_an_upgrade_and_stops_no_backups_to_s3() {
    alone(|machine| {
        let root = empty_root(machine);
        fs::copy(machine.package(".tar.gz"), root.join("tmp/knarr.tar.gz")).unwrap();
        let preinst = include_str!("../../scripts/packaging/preinst")
            .replace("@FORMAT@", "99")
            .replace("@BACK_UP@", include_str!("../../scripts/packaging/back-up.sh"));
        fs::write(root.join("tmp/preinst"), preinst).unwrap();
        let _server = crate::backups::server(machine, "");
        let data = root.join("var/lib/knarr");
        fs::create_dir_all(&data).unwrap();
        Outcome::of(Command::new("mount").arg("--bind").arg(machine.path("data")).arg(data))
            .success();

        let script = "
            cd /tmp; tar xzf knarr.tar.gz
            mkdir -p /usr/bin /etc/knarr /etc/default; cp knarr-*/knarr /usr/bin
            echo 'backup-dir: s3://a/b' >/etc/knarr/config.yaml
            sh /tmp/preinst upgrade 2>&1 | grep 'Choose first'
            echo KNARR_BACKUP_UNENCRYPTED=true >/etc/default/knarr
            sh /tmp/preinst upgrade
            /usr/bin/knarr restore --check /var/lib/knarr/backups/before-upgrade-*.knarr
            rm -r /var/lib/knarr/backups
            PREFIX=/usr knarr-*/install.sh
            /usr/bin/knarr restore --check /var/lib/knarr/backups/before-upgrade-*.knarr";
        assert!(inside(&root, script).success().contains("is intact"));
    });
}

#[test]
fn debian_package_installs_and_uninstalls() {
    alone(|machine| {
        let deb = machine.package(".deb");
        let root = machine.path("debian");
        fs::create_dir_all(root.join("var/lib/dpkg/info")).unwrap();
        fs::create_dir_all(root.join("var/lib/dpkg/updates")).unwrap();
        fs::write(root.join("var/lib/dpkg/status"), "").unwrap();

        let try_dpkg = |args: &[&str]| {
            let mut command = Command::new("dpkg");
            // Maintainer scripts run without a chroot here; without systemd they do little.
            command.arg(format!("--root={}", root.display())).arg("--force-script-chrootless");
            Outcome::of(command.args(args))
        };
        let dpkg = |args: &[&str]| try_dpkg(args).success();

        dpkg(&["--install", deb.to_str().unwrap()]);
        assert_eq!(fs::read_link(root.join("usr/bin/kubectl")).unwrap(), Path::new("knarr"));
        let version = Outcome::of(Command::new(root.join("usr/bin/knarr")).arg("version"));
        assert!(version.success().contains("Kubernetes v1.36"));

        for (name, role) in [("knarr", "up"), ("knarr-server", "server"), ("knarr-agent", "agent")]
        {
            let unit = fs::read_to_string(root.join(format!("lib/systemd/system/{name}.service")));
            assert!(
                unit.unwrap().contains(&format!("ExecStart=/usr/bin/knarr {role}\n")),
                "{name}"
            );
        }
        assert!(dpkg(&["--status", "knarr"]).contains("ok installed"));

        fs::create_dir_all(root.join("var/lib/knarr")).unwrap();
        fs::write(root.join("var/lib/knarr/format"), "99 9.0.0\n").unwrap();
        let refused = try_dpkg(&["--install", deb.to_str().unwrap()]).failure();
        assert!(refused.contains("install knarr 9.0.0 or newer"), "{refused}");
        assert!(dpkg(&["--status", "knarr"]).contains("ok installed"));
    });
}

#[test]
fn postinst_tolerates_a_failing_service_and_restarts_enabled_ones_after_a_removal() {
    alone(|machine| {
        let script = r#"
            mkdir -p /run/systemd/system bin usr/bin var/lib/knarr
            printf '#!/bin/sh\necho "$@"\n[ $1 != try-restart -a "${3:-knarr.service}" = %s ]\n' \
                knarr.service >bin/systemctl
            chmod +x bin/systemctl; export PATH=$PWD/bin:$PATH DPKG_ROOT=$PWD
            : >var/lib/knarr/uninstall
            sh -c "$0" postinst configure 1; echo upgrade; sh -c "$0" postinst configure 1"#;

        let postinst = include_str!("../../scripts/packaging/postinst");
        let mut shell = Command::new("sh");
        let calls =
            Outcome::of(shell.args(["-ec", script, postinst]).current_dir(machine.path("")));
        let calls = calls.success();
        let calls = calls.lines().filter(|line| line.contains("start") || *line == "upgrade");

        let others = ["try-restart knarr-server.service", "try-restart knarr-agent.service"];
        let upgrade = ["upgrade", "try-restart knarr.service"];
        let expected = [&["restart knarr.service"][..], &others, &upgrade, &others].concat();
        assert_eq!(calls.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn container_image_runs_the_binary() {
    alone(|machine| {
        let _up = machine.up();
        let image = machine.package(".oci.tar");
        machine.knarr(&format!("images import {} @root", image.display())).success();
        let name = concat!("knarr:", env!("CARGO_PKG_VERSION"));
        let run = "--image-pull-policy Never --restart Never -- version";
        machine.kubectl(&format!("run knarr --image {name} {run}"));
        machine.wait("pod/knarr", "jsonpath={.status.phase}=Succeeded");
        assert!(machine.kubectl("logs knarr").contains("Kubernetes v1.36"));
    });
}

#[test]
fn completions_man_pages_and_version_output_are_generated() {
    alone(|machine| {
        // Complete `knarr up --deta` as bash does on Tab.
        let script = "source <(\"$0\" completion bash); COMP_WORDS=(knarr up --deta); \
                      COMP_CWORD=2; _knarr knarr --deta up; echo \"${COMPREPLY[@]}\"";
        let mut bash = Command::new("bash");
        let output = Outcome::of(bash.args(["-c", script]).arg(machine.binary())).success();
        assert_eq!(output.trim(), "--detach");

        for shell in ["zsh", "fish", "powershell"] {
            let text = machine.knarr(&format!("completion {shell}")).success();
            assert!(text.contains("detach"), "{shell}");
        }

        machine.knarr("man @man").success();
        let page = fs::read_to_string(machine.path("man/knarr-up.1")).unwrap();
        assert!(page.contains(".TH") && page.contains("detach"), "{page}");

        let output = machine.knarr("version -o json").success();
        let version: serde_json::Value = serde_json::from_str(&output).unwrap();
        assert_eq!(version["kubernetesVersion"], "v1.36.2");
        assert!(machine.knarr("version -o yaml").success().contains("gitCommit: "));
    });
}
