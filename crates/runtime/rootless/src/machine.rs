//! Starts, enters and stops the namespaces of one cluster.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use knarr_os::files::{Durability, replace_file};
use knarr_rootless_core::ids;
use nix::sched::{CloneFlags, setns};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{
    Flock, FlockType, PidfdFlags, Signal, fcntl_getlk, pidfd_open, pidfd_send_signal,
};

use crate::cgroups::{self, Roots};
use crate::root::NETWORK;
use crate::supervisor::{HOST_SOCKETS, LAUNCH, NEEDED_PATHS};
use crate::users::{self, IdMaps};
use crate::{READY, failed, own_program};

/// The supervisor's files, in the node's root directory.
const STATE: &str = ".rootless";
/// What a root directory may hold before its first start: configuration, restored state and logs.
const EARLY_ENTRIES: [&str; 3] = ["etc/knarr", "var/lib/knarr", LOG];
const LOG: &str = "var/log/knarr.log";
const STOP_TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };

/// The namespaces of a rootless cluster, running or not.
#[derive(Clone, Debug)]
pub struct Machine {
    root: PathBuf,
}

impl Machine {
    /// The machine whose `/` is this directory of the host.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root
                .canonicalize()
                .or_else(|_| std::path::absolute(root))
                .unwrap_or_else(|_| root.to_owned()),
        }
    }

    /// The machine that this process runs in.
    pub fn current() -> Self {
        Self::new(Path::new("/"))
    }

    /// Whether it has ever been started. All of its root directory then belongs to it.
    pub fn exists(&self) -> bool {
        self.root.parent().is_some() && self.root.join(STATE).is_dir()
    }

    /// Whether its files may belong to subordinate IDs.
    pub fn has_subordinate_ids(&self) -> bool {
        self.recorded_ids().is_ok_and(|maps| maps.is_some_and(|[uids, _]| ids::has_ranges(&uids)))
    }

    /// Checks that its root directory holds nothing that [`Self::remove`] must not delete.
    ///
    /// # Errors
    /// Names a file that is not knarr's, or the directory cannot be read.
    pub fn check_root(&self) -> io::Result<()> {
        let found = if self.exists() { None } else { self.foreign_file(Path::new(""))? };
        let why = |file: PathBuf| {
            format!("{} is not knarr's: check --data-dir and --root-dir", file.display())
        };
        found.map(why).map_or(Ok(()), |why| Err(io::Error::other(why)))
    }

    /// A file below `dir` in the root directory that is not knarr's.
    fn foreign_file(&self, dir: &Path) -> io::Result<Option<PathBuf>> {
        let entries = match fs::read_dir(self.root.join(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };

        for entry in entries {
            let path = dir.join(entry?.file_name());
            let is_number = |it: &OsStr| it.as_encoded_bytes().iter().all(u8::is_ascii_digit);
            let is_rotated_log = path.extension().is_some_and(is_number)
                && path.with_extension("") == Path::new(LOG);
            if is_rotated_log || EARLY_ENTRIES.iter().any(|early| path == Path::new(early)) {
                continue;
            }

            let is_parent = EARLY_ENTRIES.iter().any(|early| Path::new(early).starts_with(&path));
            if !is_parent {
                return Ok(Some(self.root.join(path)));
            }
            let found = self.foreign_file(&path)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Keeps others from starting or stopping it until the file is closed.
    fn lock(&self) -> io::Result<File> {
        let state = File::open(self.file(""))?;
        state.lock().map(|()| state)
    }

    /// The directory of its own records, among them its user and group IDs.
    pub fn state_dir(&self) -> PathBuf {
        self.root.join(STATE)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.state_dir().join(name)
    }

    /// The name of its cgroup and systemd scope.
    pub(crate) fn name(&self) -> String {
        format!("knarr-{}", knarr_os::paths::NodePaths::new(&self.root).instance)
    }

    /// The contents of a file of its state; `None` if that is missing.
    fn read(&self, name: &str) -> io::Result<Option<String>> {
        match fs::read_to_string(self.file(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed(format!("read {}", self.file(name).display()))),
        }
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        if self.read(name)?.as_deref() == Some(text) {
            return Ok(());
        }
        replace_file(&self.file(name), text.as_bytes(), Durability::Complete)
    }

    /// Keeps the maps for later starts, because the owners of its files depend on them.
    pub(crate) fn record_ids(&self, maps: &IdMaps) -> io::Result<()> {
        self.write("ids", &maps.join("\n"))
    }

    /// Makes a new machine use the IDs of another, if that has any.
    ///
    /// # Errors
    /// The state of one of them is not accessible.
    pub fn use_ids_of(&self, other: &Self) -> io::Result<()> {
        self.create()?;
        other.read("ids")?.map_or(Ok(()), |ids| self.write("ids", &ids))
    }

    /// Private, because it will hold set-user-ID programs of this user.
    fn create(&self) -> io::Result<()> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(self.file(""));
        let created =
            created.and_then(|()| Ok(rustix::fs::chmod(&self.root, rustix::fs::Mode::RWXU)?));
        created.map_err(failed(format!("create {}", self.root.display())))
    }

    /// Enters a new user namespace with the machine's IDs, in which all its files can be read and
    /// removed. The process must have one thread.
    ///
    /// # Errors
    /// The host forbids it, or the user has lost the subordinate IDs; the text has the remedy.
    pub fn enter_users(&self) -> io::Result<IdMaps> {
        users::enter(self.recorded_ids()?)
    }

    fn recorded_ids(&self) -> io::Result<Option<IdMaps>> {
        let text = self.read("ids")?.unwrap_or_default();
        Ok(text.split_once("\n\n").map(|(uids, gids)| [format!("{uids}\n"), gids.to_owned()]))
    }

    pub(crate) fn record_cgroups(&self, roots: &Roots) -> io::Result<()> {
        let lines = roots.iter().map(|(name, root)| format!("{name} {}\n", root.display()));
        self.write("cgroups", &lines.collect::<String>())
    }

    pub(crate) fn cgroups(&self) -> io::Result<Roots> {
        let text = self.read("cgroups")?.unwrap_or_default();
        let rows = text.lines().filter_map(|line| line.split_once(' '));
        Ok(rows.map(|(name, root)| (name.to_owned(), root.into())).collect())
    }

    pub(crate) fn loopback_ports_file(&self) -> PathBuf {
        self.file("loopback-ports")
    }

    /// Lets new connections of Pods reach these ports of the host's loopback, and no others.
    ///
    /// # Errors
    /// Its state cannot be written.
    pub fn allow_loopback(&self, ports: &[u16]) -> io::Result<()> {
        self.write("loopback-ports", &ports.iter().map(|it| format!("{it}\n")).collect::<String>())
    }

    /// Marks the caller as the supervisor until the file is closed. The kernel reports the holder
    /// of a record lock in the PID namespace of the process that asks.
    pub(crate) fn lock_pid_file(&self) -> io::Result<File> {
        let file = File::create(self.file("pid"))?;
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map_err(failed("lock"))?;
        Ok(file)
    }

    /// A pidfd of the supervisor, if it runs.
    fn supervisor(&self) -> io::Result<Option<OwnedFd>> {
        let file = match File::open(self.file("pid")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let holder = || fcntl_getlk(&file, &Flock::from(FlockType::WriteLock));
        let Some(lock) = holder()? else { return Ok(None) };
        let elsewhere = || io::Error::other("the cluster runs in another container");
        let opened = pidfd_open(lock.pid.ok_or_else(elsewhere)?, PidfdFlags::empty());
        // The PID may have been reused before it was opened.
        holder()?.filter(|now| now.pid == lock.pid).map(|_| Ok(opened?)).transpose()
    }

    /// Starts the supervisor, unless it runs. The `needed` paths of the host stay visible.
    ///
    /// # Errors
    /// The root directory has other files, or the host lacks a feature; the text has the remedy.
    pub fn start(&self, needed: &[PathBuf]) -> io::Result<()> {
        self.check_root()?;
        self.create()?;
        let _lock = self.lock()?;
        if self.supervisor()?.is_some() {
            return Ok(());
        }

        self.remove_cgroups()?;
        let log = File::create(self.file("log"))?;
        let mut plain = own_program(LAUNCH)?;
        let scoped = cgroups::in_scope(&plain, &self.name());

        // Without a report, systemd-run has failed.
        let mut report = None;
        if let Some(mut scoped) = scoped
            && let Ok(scoped_report) = self.launch(&mut scoped, needed, &log)
        {
            report = scoped_report;
        }
        if report.is_none() {
            report = self.launch(&mut plain, needed, &log)?;
        }

        match report {
            Some(line) if line == READY => Ok(()),
            Some(message) => Err(io::Error::other(message)),
            None => {
                Err(failed("start the supervisor")(format!("see {}", self.file("log").display())))
            }
        }
    }

    /// Runs the launcher, and returns its or the supervisor's report.
    fn launch(
        &self,
        command: &mut Command,
        needed: &[PathBuf],
        log: &File,
    ) -> io::Result<Option<String>> {
        let real = needed.iter().filter_map(|path| path.canonicalize().ok());
        let needed: String = real.map(|path| format!("{}\n", path.display())).collect();
        command.current_dir(&self.root).env(NEEDED_PATHS, needed).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log.try_clone()?);

        let mut launcher = command.spawn()?;
        let report = launcher.stdout.take().and_then(|out| BufReader::new(out).lines().next());
        launcher.wait()?;
        report.transpose()
    }

    /// Enters the running machine, and prepares `child` to run in it. Only children enter its PID
    /// namespace. The process must have one thread, and cannot start others afterwards.
    ///
    /// # Errors
    /// It does not run, or the kernel refuses.
    pub fn enter(&self, child: &mut Command) -> io::Result<()> {
        let supervisor = self.supervisor()?.ok_or("its supervisor has exited");
        let supervisor = supervisor.map_err(failed("enter the cluster's namespaces"))?;
        cgroups::join(&self.cgroups()?)?;

        let dir = std::env::current_dir();
        let namespaces = CloneFlags::CLONE_NEWUSER
            | CloneFlags::CLONE_NEWCGROUP
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWPID
            | CloneFlags::CLONE_NEWUTS;
        setns(supervisor, namespaces).map_err(failed("enter the cluster's namespaces"))?;
        setns(File::open(NETWORK)?, CloneFlags::CLONE_NEWNET)?;

        // A directory that is hidden inside matters only to relative paths, which then fail.
        dir.and_then(std::env::set_current_dir).ok();
        child.env(knarr_net::HOST_SOCKETS_VARIABLE, HOST_SOCKETS).env_remove("SUDO_UID");
        Ok(())
    }

    /// Kills all its processes, which ends its mounts and its network too.
    ///
    /// # Errors
    /// They did not end in time.
    pub fn stop(&self) -> io::Result<()> {
        self.lock().and_then(|_lock| self.kill())
    }

    fn kill(&self) -> io::Result<()> {
        if let Some(supervisor) = self.supervisor()? {
            pidfd_send_signal(&supervisor, Signal::KILL)?;
            // The first process of a PID namespace exits last.
            if poll(&mut [PollFd::new(&supervisor, PollFlags::IN)], Some(&STOP_TIMEOUT))? == 0 {
                return Err(failed("stop the cluster's processes")("still running after SIGKILL"));
            }
        }
        self.remove_cgroups()
    }

    /// The record is not trusted if it is a copy of another machine's, or another user wrote it.
    fn remove_cgroups(&self) -> io::Result<()> {
        let is_own = self.file("").metadata()?.uid() == rustix::process::geteuid().as_raw();
        let mut roots = self.cgroups()?;
        roots.retain(|(_, root)| is_own && root.ends_with(self.name()));
        roots.iter().try_for_each(|(_, root)| knarr_sandbox::remove_cgroup(root))
    }

    /// Stops it and removes its root directory. Its state goes last, so that an interrupted
    /// removal can be repeated.
    ///
    /// # Errors
    /// A file cannot be removed, as one of a subordinate ID without [`Self::enter_users`].
    pub fn remove(&self) -> io::Result<()> {
        let _lock = self.lock()?;
        self.kill()?;
        let entries = fs::read_dir(&self.root)?.flatten().filter(|it| it.file_name() != STATE);
        for path in entries.map(|entry| entry.path()).chain([self.file("")]) {
            let removed = match path.symlink_metadata()?.is_dir() {
                true => knarr_mount::remove_dir_all(&path),
                false => fs::remove_file(&path),
            };
            removed.map_err(failed(format!("remove {}", path.display())))?;
        }
        // It may be a mount point, or in a directory of another user.
        fs::remove_dir(&self.root).or(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_directory_with_other_files_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let add = |file: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, "")).unwrap();
            Machine::new(root.path()).foreign_file(Path::new("")).unwrap()
        };

        for file in ["etc/knarr/registries.yaml", "var/lib/knarr/images/a", "var/log/knarr.log.1"] {
            assert_eq!(add(file), None, "{file}");
        }
        for file in ["var/lib/dpkg", "var/lib/knarr.1", "etc/knarr.bak", "var/log/knarr.log.txt"] {
            assert!(add(file).unwrap().ends_with(file));
            fs::remove_file(root.path().join(file)).unwrap();
        }
    }

    #[test]
    fn copy_of_a_machine_leaves_the_cgroups_of_the_original() {
        let top = tempfile::tempdir().unwrap();
        let [original, copy] = ["a", "b"].map(|name| Machine::new(&top.path().join(name)));
        let cgroup = top.path().join(original.name());
        fs::create_dir(&cgroup).unwrap();
        copy.create().unwrap();
        copy.record_cgroups(&vec![(String::new(), cgroup.clone())]).unwrap();
        copy.stop().unwrap();
        assert!(cgroup.exists());
    }
}
