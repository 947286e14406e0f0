//! Runs Debian's udev, ufw, firewalld and network managers in a test's namespaces, from the
//! directories that `scripts/setup` unpacks them into.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_e2e::{Machine, Outcome, PATIENCE, Running, eventually};

use super::sh;

fn unpacked(name: &str) -> String {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || set("HOME").unwrap_or("/root".into()).join(".cache");
    let dir = set("XDG_CACHE_HOME").unwrap_or_else(home).join("knarr").join(name);
    assert!(dir.exists(), "{}: run scripts/setup first", dir.display());
    dir.display().to_string()
}

/// A shell script in which `$X` is the unpacked folder, with its libraries and Python modules.
fn script(name: &str, script: &str) -> Command {
    let dir = unpacked(name);
    let mut command = Command::new("unshare");
    let libraries = format!("{dir}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    command.env("LD_LIBRARY_PATH", format!("{libraries}:{libraries}/systemd"));
    command.env("PYTHONPATH", format!("{dir}/usr/lib/python3/dist-packages"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").env("SYSTEMD_LOG_TARGET", "console");
    command.env("X", dir).args(["--mount", "sh", "-ec", script]);
    command
}

/// systemd-udevd with its stock link file, and with only the rules for links.
pub struct Udev(Running);

impl Udev {
    pub fn start() -> Self {
        let start = "mount -t tmpfs run /run; mount -t sysfs sys /sys
            mkdir -p /run/dev /run/udev/rules.d /run/systemd/network
            mknod -m 666 /run/dev/null c 1 3; mknod -m 666 /run/dev/urandom c 1 9
            mount --bind /run/dev /dev
            for file in 75-net-description.rules 80-net-setup-link.rules; do
                cp $(find $X -name $file) /run/udev/rules.d
            done
            cp $(find $X -name 99-default.link) /run/systemd/network
            for dir in /lib/udev/rules.d /etc/udev/rules.d; do
                [ ! -d $dir ] || mount -t tmpfs none $dir
            done
            echo 0123456789abcdef0123456789abcdef > /run/id; mount --bind /run/id /etc/machine-id
            ln -s $(find $X -type f -name udevadm -perm -1) /run/systemd-udevd
            exec /run/systemd-udevd --debug";

        let udev = Running::start("udevd", &mut script("udev", start));
        udev.line("that it listens", |line| line.contains("Reading rules file"));

        let this = Self(udev);
        sh("ip link add name canary type bridge");
        assert!(this.replaced_mac("canary"), "this udev replaces no MAC");
        this
    }

    /// Waits until it has handled a new link; whether it gave the link another MAC.
    pub fn replaced_mac(&self, link: &str) -> bool {
        let said = |words: &str| {
            let prefix = format!("{link}: ");
            self.0.output().lines().any(|line| line.starts_with(&prefix) && line.contains(words))
        };
        eventually(PATIENCE, &format!("udev has handled {link}"), || said("Device processed"));
        said("Applying persistent MAC address")
    }
}

/// Runs ufw, with its default configuration below the test's folder.
pub fn ufw(machine: &Machine, args: &str) {
    let run = format!(
        "if [ ! -d $ROOT ]; then
            cp -a $X $ROOT; cp $X/usr/share/ufw/*.rules $X/usr/share/ufw/ufw.conf $ROOT/etc/ufw
            [ -d $ROOT/lib ] || ln -s usr/lib $ROOT/lib
            sed -i /^IPT_SYSCTL=/d $ROOT/etc/default/ufw
        fi
        mount -t tmpfs run /run
        /usr/bin/python3 $ROOT/usr/sbin/ufw --rootdir=$ROOT --datadir=$ROOT {args}"
    );
    Outcome::of(script("ufw", &run).env("ROOT", machine.path("ufw"))).success();
}

/// A system bus of the test's own, and an empty `/run`.
pub struct Bus {
    pub address: String,
    _daemon: Running,
}

impl Bus {
    pub fn start(machine: &Machine) -> Self {
        sh("mount -t tmpfs run /run");
        let address = "unix:path=/run/bus".to_owned();
        let config = machine.path("bus.conf");
        let allow = ["user", "own", "send_destination", "receive_sender"];
        let allow = allow.map(|what| format!("<allow {what}=\"*\"/>")).concat();
        let policy = format!("<policy context=\"default\">{allow}</policy>");
        fs::write(&config, format!("<busconfig><listen>{address}</listen>{policy}</busconfig>"))
            .unwrap();

        let mut daemon = Command::new("dbus-daemon");
        daemon.args(["--nofork", "--print-address", "--config-file"]).arg(config);
        let daemon = Running::start("dbus-daemon", &mut daemon);
        daemon.line("its address", |line| line.starts_with("unix:"));
        Self { address, _daemon: daemon }
    }

    fn script(&self, name: &str, text: &str) -> Command {
        let mut command = script(name, text);
        command.env("DBUS_SYSTEM_BUS_ADDRESS", &self.address);
        command
    }

    /// firewalld with its default configuration, once it has loaded its rules.
    pub fn firewalld(&self) -> Running {
        let start = "mkdir -p /run/etc; cp $X/etc/firewalld/firewalld.conf /run/etc
            exec /usr/bin/python3 $X/usr/sbin/firewalld --nofork --nopid --log-target console \
                --log-file /run/firewalld.log --system-config /run/etc \
                --default-config $X/usr/lib/firewalld";
        let firewalld = Running::start("firewalld", &mut self.script("firewalld", start));
        eventually(PATIENCE, "firewalld runs", || self.firewall_cmd("--state").status.success());
        firewalld
    }

    pub fn firewall_cmd(&self, args: &str) -> Outcome {
        let run = format!("/usr/bin/python3 $X/usr/bin/firewall-cmd {args}");
        Outcome::of(&mut self.script("firewalld", &run))
    }

    /// systemd-networkd, configured to take every veth. With `/sys` read-only it waits for no udev.
    pub fn networkd(&self) -> Running {
        let start = "mount -t sysfs -o ro sys /sys; mkdir -p /run/systemd/network
            [ ! -d /etc/systemd ] || mount -t tmpfs none /etc/systemd
            printf '[Match]\\nKind=veth\\n[Network]\\nDHCP=no\\n' > /run/systemd/network/50.network
            printf 'root:x:0:0:::\\nsystemd-network:x:998:998:::\\n' > /run/passwd
            mount --bind /run/passwd /etc/passwd
            cp -a $X /run/networkd; X=/run/networkd
            export LD_LIBRARY_PATH=$(dirname $(find $X -name 'libsystemd-shared-*.so'))
            exec $(find $X -type f -name systemd-networkd -perm -1)";
        Running::start("systemd-networkd", &mut self.script("networkd", start))
    }

    /// NetworkManager, which takes every veth where udev does not mark it.
    pub fn network_manager(&self) -> Running {
        let start = "mount -t sysfs -o ro sys /sys; mount -t tmpfs none /var/lib
            printf '[main]\\ndns=none\\nhostname-mode=none\\nauth-polkit=false\\n' > /run/nm.conf
            printf '[keyfile]\\npath=/run/profiles\\nunmanaged-devices=uplink\\n' >> /run/nm.conf
            exec $X/usr/sbin/NetworkManager --debug --config /run/nm.conf --config-dir /run/none";
        Running::start("NetworkManager", &mut self.script("network-manager", start))
    }

    /// A link's state according to `nmcli`; empty on failure.
    pub fn device_state(&self, link: &str) -> String {
        let run = format!("$X/usr/bin/nmcli -g GENERAL.STATE device show {link}");
        Outcome::of(&mut self.script("network-manager", &run)).out
    }
}
