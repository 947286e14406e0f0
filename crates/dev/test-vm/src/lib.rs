//! A virtual machine for tests that need a different kernel from the host's: Debian's cloud kernel
//! with all its modules, pure cgroup v2, AppArmor, and whatever a test puts on its disk.
//!
//! Only tests depend on this crate, and `scripts/setup` fetches the kernel. Modules load on demand,
//! as on any machine (`ip link add type vrf`, `mount -t xfs`); [`Guest::module`] loads one at boot.
//! The guest boots in seconds, runs programs about ten times slower, and has no external network.
//!
//! ```no_run
//! let mut guest = knarr_test_vm::Guest::new();
//! guest.program("/usr/sbin/ip");
//! let said = guest.run("ip link add v type vrf table 7 && echo made");
//! assert!(said.contains("made"), "{said}");
//! ```
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod stock;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub use stock::StockGuest;

/// One core without AVX: emulating that, or locks between cores, costs more than it gains.
/// Without CMPXCHG16B: in QEMU 7.2 it corrupts EFLAGS after an interrupt, which crashes the kernel.
const CPU: &str = "Nehalem,-cx16";

/// The modules that the kernel needs to find its disk.
const TO_THE_DISK: [&str; 2] = ["virtio_pci", "virtio_blk"];

const FIND_DISK: &str = "$b mount -t devtmpfs dev /dev
$b mount -t ext4 /dev/vda /disk
exec $b switch_root /disk /init
";

const PREPARE: &str = "#!/bin/sh
b=/bin/busybox
$b --install -s /bin
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts pts /dev/pts
mount -t tmpfs run /run
mount -t securityfs security /sys/kernel/security
mount -t cgroup2 groups /sys/fs/cgroup
ln -s /proc/self/fd /dev/fd
ifconfig lo up
echo control groups: $(cat /sys/fs/cgroup/cgroup.controllers)
sh /script 2>&1
sync
poweroff -f
";

/// A builder for an emulated machine.
#[derive(Debug)]
pub struct Guest {
    dir: tempfile::TempDir,
    programs: BTreeSet<PathBuf>,
    modules: String,
    parameters: String,
    memory: u32,
}

impl Default for Guest {
    fn default() -> Self {
        Self::new()
    }
}

impl Guest {
    /// A guest with busybox and the kernel's modules.
    ///
    /// # Panics
    /// The kernel is missing. All functions here panic when something is missing or fails.
    pub fn new() -> Self {
        let kernel = kernel_dir().join("vmlinuz");
        assert!(kernel.exists(), "no {}: run scripts/setup first", kernel.display());

        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        for name in ["bin", "dev", "etc", "lib", "proc", "run", "sbin", "sys", "tmp"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }

        fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        symlink("dash", root.join("bin/sh")).unwrap();
        symlink("../bin/busybox", root.join("sbin/modprobe")).unwrap();
        // Busybox's own shell prefers its own `ip` and `tc`, whatever there is in PATH.
        let programs = BTreeSet::from(["/bin/dash".into()]);

        let modules = kernel_dir().join("lib/modules");
        run(Command::new("cp").arg("-r").arg(modules).arg(root.join("lib/modules")));
        Self { dir, programs, modules: String::new(), parameters: String::new(), memory: 1024 }
    }

    /// Sets its memory in MiB; the default is 1024.
    pub fn memory(&mut self, mebibytes: u32) {
        self.memory = mebibytes;
    }

    /// Adds a word to the kernel's command line.
    pub fn kernel_parameter(&mut self, word: &str) {
        write!(self.parameters, " {word}").unwrap();
    }

    /// Loads a kernel module before anything runs. With busybox's on-demand loading, the second of
    /// two programs that need a module at once does not get it.
    pub fn module(&mut self, name: &str) {
        writeln!(self.modules, "modprobe {name}").unwrap();
    }

    /// Adds a program or a library, with the libraries that it needs, at the path that it has here.
    pub fn program(&mut self, path: impl Into<PathBuf>) {
        self.programs.insert(path.into());
    }

    /// Adds all programs or libraries of a directory.
    pub fn programs(&mut self, dir: impl AsRef<Path>) {
        let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        self.programs.extend(paths.filter(|path| path.is_file()));
    }

    /// Writes a file.
    pub fn file(&mut self, path: impl AsRef<Path>, text: impl AsRef<[u8]>) {
        let inside = self.inside(path.as_ref());
        fs::create_dir_all(inside.parent().unwrap()).unwrap();
        fs::write(inside, text).unwrap();
    }

    fn inside(&self, path: &Path) -> PathBuf {
        self.dir.path().join("root").join(path.strip_prefix("/").unwrap())
    }

    /// Boots it, runs a script, and returns the console output.
    pub fn run(mut self, script: &str) -> String {
        self.file("/script", self.modules.clone() + script);
        self.file("/init", PREPARE);
        executable(&self.inside(Path::new("/init")));
        self.copy_programs();

        let initrd = self.dir.path().join("initrd");
        let disk = self.dir.path().join("disk");
        build_initramfs(&self.dir.path().join("first"), &initrd);
        let mut format = Command::new("/sbin/mke2fs");
        let root = self.dir.path().join("root");
        run(format.args(["-q", "-t", "ext4", "-d"]).arg(root).arg(&disk).arg("2G"));

        let out = Command::new("qemu-system-x86_64")
            .args(["-accel", "tcg", "-cpu", CPU, "-m"])
            .arg(self.memory.to_string())
            .args(["-nographic", "-no-reboot", "-nic", "none"])
            .arg("-append")
            .arg(format!("console=ttyS0 quiet mitigations=off panic=-1{}", self.parameters))
            .arg("-drive")
            .arg(format!("file={},format=raw,if=virtio,cache=unsafe", disk.display()))
            .arg("-kernel")
            .arg(kernel_dir().join("vmlinuz"))
            .arg("-initrd")
            .arg(&initrd)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        String::from_utf8_lossy(&out.stdout).replace('\r', "")
    }

    /// Runs modules of the calling test's executable there, each with libtest's arguments
    /// (`containers`, or `beside --ignored`), and returns the console output.
    ///
    /// # Panics
    /// A test fails, or a module has none that would run.
    pub fn run_tests(mut self, modules: &[&str]) -> String {
        let test_binary = std::env::current_exe().unwrap();
        let mut script = String::new();
        for module in modules {
            let (name, arguments) = module.split_once(' ').unwrap_or((module, ""));
            let tests = tests_of(&test_binary, name).join(" ");
            writeln!(script, "{} {arguments} --exact {tests}", test_binary.display()).unwrap();
        }

        self.program(test_binary);
        let output = self.run(&script);
        assert_eq!(passing_runs(&output), modules.len(), "{output}");
        output
    }

    fn copy_programs(&self) {
        let needed: BTreeSet<PathBuf> = self.programs.iter().flat_map(|p| libraries(p)).collect();
        for file in self.programs.union(&needed) {
            let inside = self.inside(file);
            fs::create_dir_all(inside.parent().unwrap()).unwrap();
            fs::copy(file, inside).unwrap();
        }
    }
}

/// Builds the initramfs, which mounts the disk.
fn build_initramfs(root: &Path, archive: &Path) {
    for dir in ["bin", "dev", "disk"] {
        fs::create_dir_all(root.join(dir)).unwrap();
    }

    let mut init = "#!/bin/sh\nb=/bin/busybox\n".to_owned();
    for module in TO_THE_DISK.iter().flat_map(|name| with_dependencies(name)) {
        let name = module.file_name().unwrap().to_str().unwrap();
        fs::copy(&module, root.join(name)).unwrap();
        writeln!(init, "[ -e /{name} ] && $b insmod /{name} && $b rm /{name}").unwrap();
    }

    fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
    symlink("busybox", root.join("bin/sh")).unwrap();
    fs::write(root.join("init"), init + FIND_DISK).unwrap();
    executable(&root.join("init"));

    let pack = "cd \"$1\" && find . | busybox cpio -o -H newc >\"$2\"";
    run(Command::new("sh").args(["-c", pack, "sh"]).arg(root).arg(archive));
}

/// A kernel module, preceded by its dependencies; nothing if it is built in.
fn with_dependencies(name: &str) -> Vec<PathBuf> {
    let versions = fs::read_dir(kernel_dir().join("lib/modules")).unwrap();
    let dir = versions.map(|entry| entry.unwrap().path()).next().unwrap();
    let built_in = fs::read_to_string(dir.join("modules.builtin")).unwrap();
    if built_in.contains(&format!("/{name}.ko\n")) {
        return Vec::new();
    }

    let dependencies = fs::read_to_string(dir.join("modules.dep")).unwrap();
    let needle = format!("/{name}.ko:");
    let line = dependencies.lines().find(|line| line.contains(&needle)).unwrap().replace(':', "");
    line.split_whitespace().rev().map(|path| dir.join(path)).collect()
}

fn executable(path: &Path) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn run(command: &mut Command) {
    let out = command.output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

fn kernel_dir() -> PathBuf {
    cache().join("guest")
}

/// Where `scripts/setup` puts its downloads.
fn cache() -> PathBuf {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || set("HOME").unwrap_or("/root".into()).join(".cache");
    set("XDG_CACHE_HOME").unwrap_or_else(home).join("knarr")
}

/// The names of the tests in one module of a test executable.
fn tests_of(executable: &Path, module: &str) -> Vec<String> {
    let listed = Command::new(executable).args(["--list", "--format=terse"]).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    let prefix = format!("{module}::");
    let names: Vec<_> = names.filter(|name| name.starts_with(&prefix)).map(str::to_owned).collect();
    assert!(!names.is_empty(), "no test in module {module}");
    names
}

/// How many runs of libtest succeeded with at least one test.
fn passing_runs(output: &str) -> usize {
    let results = output.lines().filter_map(|line| line.split_once("test result: ok. "));
    results.filter(|(_, counts)| !counts.starts_with("0 passed")).count()
}

fn libraries(file: &Path) -> Vec<PathBuf> {
    let out = Command::new("ldd").arg(file).output().unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    let words = text.split_whitespace().filter(|word| word.starts_with('/'));
    words.map(PathBuf::from).filter(|path| path.is_file()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_tests_does_not_pass() {
        let output = "test result: ok. 0 passed; 0 failed; 2 ignored
            test result: ok. 10 passed; 0 failed; 0 ignored
            test result: FAILED. 3 passed; 1 failed; 0 ignored";
        assert_eq!(passing_runs(output), 1);
    }

    #[test]
    #[should_panic(expected = "no test in module missing")]
    fn module_without_tests_is_rejected() {
        tests_of(&std::env::current_exe().unwrap(), "missing");
    }
}

#[cfg(test)]
mod guest {
    use super::*;

    #[test]
    fn cmpxchg16b_is_absent_or_preserves_the_flags() {
        let dir = tempfile::tempdir().unwrap();
        let mut guest = Guest::new();
        let program = dir.path().join("cmpxchg16b");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src/cmpxchg16b.c");
        run(Command::new("cc").args(["-Wall", "-Werror", source, "-o"]).arg(&program));
        guest.program(&program);
        let output = guest.run(program.to_str().unwrap());
        assert!(output.contains("changed flags: 0\n"), "{output}");
    }
}
