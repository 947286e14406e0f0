//! An emulated stock Debian machine: systemd as PID 1, udev, systemd-resolved, nftables and Docker.
//! `scripts/guest-image` makes its disk.
//!
//! Its only network is a tap device in the caller's network namespace.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::{CPU, cache, run};

/// How long a boot or a command may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(600);

/// A machine that runs. It is switched off when dropped.
#[derive(Debug)]
pub struct StockGuest {
    dir: PathBuf,
    qemu: Child,
    commands: BufReader<UnixStream>,
}

impl StockGuest {
    /// The tap device, which the caller creates. The machine asks for its address by DHCP.
    pub const TAP: &str = "guest";
    /// The MAC address at the machine's end.
    pub const MAC: &str = "52:54:00:00:00:01";

    /// Boots a new machine whose disks lie in `dir`, with `files` in `/mnt/in`.
    ///
    /// # Panics
    /// The disk is missing; so do all functions here when something fails.
    pub fn boot(dir: &Path, files: &[&Path]) -> Self {
        let base = cache().join("debian/disk.img");
        assert!(base.exists(), "no {}: run scripts/setup first", base.display());
        fs::create_dir_all(dir.join("in")).unwrap();
        run(Command::new("cp").arg("-L").args(files).arg(dir.join("in")));
        let mut format = Command::new("/sbin/mke2fs");
        run(format.current_dir(dir).args(["-q", "-t", "ext4", "-d", "in", "in.img", "1G"]));
        run(Command::new("cp").arg("--sparse=always").arg(base).arg(dir));
        Self::start(dir)
    }

    fn start(dir: &Path) -> Self {
        fs::remove_file(dir.join("commands")).ok();
        let listener = UnixListener::bind(dir.join("commands")).unwrap();
        let machine = format!(
            "-accel tcg -cpu {CPU} -m 2048 -nodefaults -display none -no-reboot \
             -drive file=disk.img,format=raw,if=virtio,cache=unsafe \
             -drive file=in.img,format=raw,if=virtio,readonly=on \
             -netdev tap,id=net,ifname={},script=no,downscript=no \
             -device virtio-net-pci,netdev=net,romfile=,mac={} -device virtio-rng-pci \
             -serial file:console -chardev socket,id=commands,path=commands \
             -device virtio-serial -device virtserialport,chardev=commands,name=commands",
            Self::TAP,
            Self::MAC
        );

        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.current_dir(dir).args(machine.split_whitespace()).stdin(Stdio::null());
        qemu.arg("-kernel").arg(cache().join("debian/kernel"));
        qemu.arg("-initrd").arg(cache().join("debian/initrd"));
        // On a busy host, udev can take longer than systemd's default of 90 seconds.
        qemu.arg("-append").arg(format!(
            "root=/dev/vda rw console=ttyS0 mitigations=off panic=-1 \
             systemd.default_device_timeout_sec={}",
            PATIENCE.as_secs()
        ));
        let qemu = qemu.spawn().unwrap();

        let (commands, _) = listener.accept().unwrap();
        commands.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut guest = Self { dir: dir.to_owned(), qemu, commands: BufReader::new(commands) };
        guest.answer();
        guest
    }

    /// Runs a script as root by `bash -e`; returns whether it succeeded, and its output.
    pub fn try_run(&mut self, script: &str) -> (bool, String) {
        self.send(script);
        self.answer()
    }

    /// The output of a script that must succeed.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> String {
        let (is_success, output) = self.try_run(script);
        assert!(is_success, "{script}\n{output}");
        output
    }

    fn send(&mut self, script: &str) {
        writeln!(self.commands.get_mut(), "command {}", STANDARD.encode(script)).unwrap();
    }

    fn answer(&mut self) -> (bool, String) {
        let mut line = String::new();
        let read = self.commands.read_line(&mut line);
        let [_, status, output] = line.trim_end_matches('\n').split(' ').collect::<Vec<_>>()[..]
        else {
            panic!("the guest does not answer ({read:?}):\n{}", self.console());
        };
        (status == "0", String::from_utf8_lossy(&STANDARD.decode(output).unwrap()).into_owned())
    }

    fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.join("console")).unwrap()).into_owned()
    }

    /// Reboots it; returns the console output up to the reboot.
    pub fn reboot(&mut self) -> String {
        self.send("systemctl reboot");
        self.qemu.wait().unwrap();
        let console = self.console();
        *self = Self::start(&self.dir);
        console
    }

    /// Cuts its power, so that what its kernel has not written is lost, and boots it again.
    pub fn power_cycle(&mut self) {
        self.qemu.kill().unwrap();
        self.qemu.wait().unwrap();
        *self = Self::start(&self.dir);
    }
}

impl Drop for StockGuest {
    fn drop(&mut self) {
        self.qemu.kill().ok();
        self.qemu.wait().ok();
    }
}
