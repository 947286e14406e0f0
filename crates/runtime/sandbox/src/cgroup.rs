//! cgroup v1, cgroup v2, and the hybrid of both.
//!
//! A path such as `/kubepods/podX/Y` is the same in every hierarchy. With v1, one directory is
//! created per controller in use, plus one in the v2 hierarchy if that is also mounted, because
//! only v2 can kill a group at once (`cgroup.kill`).
//!
//! In a user namespace, only the hierarchies and controllers that were delegated are used, and
//! devices are not filtered. Without any, [`labels`] stand in for cgroups.

mod delegation;
mod labels;
mod subtree_control;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use knarr_cri_core::{CpuUsage, LinuxContainerResources, MemoryUsage};
use knarr_sandbox_core::cgroup as settings;
use knarr_sandbox_core::cgroup::Setting;
use knarr_sandbox_core::cgroup_stats;
use knarr_sandbox_core::cgroup_stats::CgroupStats;
use knarr_sandbox_core::device_filter;
use knarr_sandbox_core::spec::{ContainerSpec, DeviceRule};

pub use self::delegation::remove_cgroup;
use crate::{OomRecord, named, sys};

/// The cgroup v1 controllers in use, those that need preparation first.
const CONTROLLERS: [&str; 7] = ["cpu", "cpuacct", "cpuset", "memory", "devices", "pids", "hugetlb"];
/// Without these controllers, limits of containers cannot be enforced.
const NEEDED_V1: [&str; 5] = ["cpu", "cpuacct", "memory", "pids", "devices"];
const NEEDED_V2: [&str; 3] = ["cpu", "memory", "pids"];
/// How long a killed group may take to empty.
const EMPTY_WITHIN: Duration = Duration::from_secs(10);

/// The mounted hierarchies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hierarchies {
    /// The cgroup v1 hierarchies: controller names and mount point.
    v1: Vec<(Vec<String>, PathBuf)>,
    /// The mount point of cgroup v2.
    unified: Option<PathBuf>,
    /// Whether this process runs in a user namespace.
    is_unprivileged: bool,
}

/// What a container sees at /sys/fs/cgroup.
pub(crate) enum CgroupView {
    /// v2: its own cgroup, as the root of a cgroup namespace.
    Namespace,
    /// v2: the whole hierarchy, which the node has mounted here.
    Host(PathBuf),
    /// v1: its own cgroup in each hierarchy, with the hierarchy's comma-separated controllers.
    V1(Vec<(String, PathBuf)>),
}

impl Hierarchies {
    /// Detects the hierarchies from this process's mounts.
    ///
    /// # Errors
    /// The mount table cannot be read.
    pub fn detect() -> io::Result<Hierarchies> {
        let found = Hierarchies::from_mountinfo(&fs::read_to_string("/proc/self/mountinfo")?);
        Ok(match knarr_mount::UserNamespace::current() {
            Some(_) => Hierarchies { is_unprivileged: true, ..found.writable() },
            None => found,
        })
    }

    fn from_mountinfo(table: &str) -> Hierarchies {
        let mut hierarchies = Hierarchies { v1: Vec::new(), unified: None, is_unprivileged: false };
        for line in table.lines() {
            // The mount point is the fifth field. The type, source and options follow " - ".
            let Some((left, right)) = line.split_once(" - ") else { continue };
            let Some(point) = left.split(' ').nth(4).map(PathBuf::from) else { continue };
            let right: Vec<&str> = right.split(' ').collect();

            match right[..] {
                ["cgroup2", ..] => hierarchies.unified = hierarchies.unified.or(Some(point)),
                ["cgroup", _, options] => {
                    let is_used = |name: &&str| CONTROLLERS.contains(name);
                    let names: Vec<String> =
                        options.split(',').filter(is_used).map(String::from).collect();
                    let is_duplicate = |(seen, _): &(Vec<String>, PathBuf)| *seen == names;
                    if !names.is_empty() && !hierarchies.v1.iter().any(is_duplicate) {
                        hierarchies.v1.push((names, point));
                    }
                }
                _ => {}
            }
        }
        hierarchies
    }

    /// Whether only cgroup v2 is mounted.
    #[must_use]
    pub fn is_unified(&self) -> bool {
        self.v1.is_empty()
    }

    /// The hierarchies in which a group can be created without moving any process; `None` if no
    /// hierarchy is left. One that is left out must at least be writable.
    pub(crate) fn without_evacuation(&self) -> io::Result<Option<Hierarchies>> {
        match &self.unified {
            Some(root) if subtree_control::needs_evacuation(root)? => {
                let access = rustix::fs::access(root, rustix::fs::Access::WRITE_OK);
                access.map_err(|error| named(root, error.into()))?;
                Ok((!self.is_unified()).then(|| Hierarchies { unified: None, ..self.clone() }))
            }
            _ => Ok(Some(self.clone())),
        }
    }

    /// Whether groups are cgroups, and not [`labels`].
    pub(crate) fn has_cgroups(&self) -> bool {
        !(self.is_unprivileged && self.v1.is_empty() && self.unified.is_none())
    }

    /// The controllers that containers need and that are not available.
    ///
    /// # Errors
    /// The controllers of cgroup v2 cannot be read.
    pub fn missing_controllers(&self) -> io::Result<Vec<&'static str>> {
        let (needed, available): (&[&str], Vec<String>) = match &self.unified {
            Some(point) if self.is_unified() => (&NEEDED_V2, subtree_control::available(point)?),
            _ if self.is_unprivileged => (&NEEDED_V2, self.v1_controllers()),
            _ => (&NEEDED_V1, self.v1_controllers()),
        };
        Ok(needed.iter().copied().filter(|name| !available.iter().any(|it| it == name)).collect())
    }

    /// Whether any hierarchy has the `hugetlb` controller.
    ///
    /// # Errors
    /// The controllers of cgroup v2 cannot be read.
    pub fn has_hugetlb(&self) -> io::Result<bool> {
        let mut controllers = self.v1_controllers();
        if let Some(point) = &self.unified {
            controllers.extend(subtree_control::available(point)?);
        }
        Ok(controllers.iter().any(|name| name == "hugetlb"))
    }

    fn v1_controllers(&self) -> Vec<String> {
        self.v1.iter().flat_map(|(names, _)| names.clone()).collect()
    }

    /// Whether a group exists in any hierarchy.
    pub(crate) fn exists(&self, path: &str) -> bool {
        self.dirs(path).any(|dir| dir.is_dir())
    }

    /// Whether a group has an interface file of cgroup v2, such as `memory.swap.max`.
    #[must_use]
    pub fn has_v2_file(&self, path: &str, file: &str) -> bool {
        self.unified.as_ref().is_some_and(|point| under(point, path).join(file).exists())
    }

    /// A cgroup's directory in the hierarchy of cgroup v2.
    pub(crate) fn v2_dir(&self, path: &str) -> Option<PathBuf> {
        self.unified.as_ref().map(|point| under(point, path))
    }

    /// A cgroup's directory in the hierarchy of a v1 controller.
    fn v1_dir(&self, controller: &str, path: &str) -> Option<PathBuf> {
        let hierarchy =
            self.v1.iter().find(|(names, _)| names.iter().any(|name| name == controller));
        hierarchy.map(|(_, point)| under(point, path))
    }

    /// A cgroup's directory in every hierarchy.
    fn dirs(&self, path: &str) -> impl Iterator<Item = PathBuf> {
        let points = self.v1.iter().map(|(_, point)| point).chain(&self.unified);
        let label = (!self.has_cgroups()).then(|| labels::dir(path));
        points.map(move |point| under(point, path)).chain(label)
    }

    /// What a container sees at /sys/fs/cgroup.
    pub(crate) fn view(&self, spec: &ContainerSpec) -> CgroupView {
        match &self.unified {
            Some(point) if self.is_unified() && spec.host_cgroup_namespace => {
                CgroupView::Host(point.clone())
            }
            Some(_) if self.is_unified() => CgroupView::Namespace,
            _ => {
                let to_mount = |(names, point): &(Vec<String>, PathBuf)| {
                    (names.join(","), under(point, &spec.cgroup))
                };
                CgroupView::V1(self.v1.iter().map(to_mount).collect())
            }
        }
    }

    /// Creates a group (and its parents) and puts limits on it.
    ///
    /// # Errors
    /// The kernel refuses a directory or a limit.
    pub fn create(
        &self,
        path: &str,
        resources: &LinuxContainerResources,
        devices: &[DeviceRule],
    ) -> io::Result<()> {
        if !self.has_cgroups() {
            return fs::create_dir_all(labels::dir(path));
        }

        for (names, point) in &self.v1 {
            let is_cpuset = names.iter().any(|name| name == "cpuset");
            make_dirs(
                point,
                path,
                |parent, child| {
                    if is_cpuset { inherit_cpuset(parent, child) } else { Ok(()) }
                },
            )?;
        }

        if let Some(point) = &self.unified {
            make_dirs(point, path, |parent, _| match subtree_control::enable(point, parent) {
                // On a hybrid host only `hugetlb` uses v2, and a limit that needs it reports its
                // own error.
                Err(error) if error.kind() == ErrorKind::ResourceBusy && !self.is_unified() => {
                    Ok(())
                }
                result => result,
            })?;

            // systemd creates a slice before this call, and never enables `hugetlb` for it.
            let has_huge_pages = resources.hugepage_limits.iter().any(|size| size.limit > 0);
            if has_huge_pages && self.v1_dir("hugetlb", path).is_none() && !self.is_unprivileged {
                subtree_control::enable_above(point, &under(point, path))?;
            }
        }

        self.update(path, resources)?;
        match &self.unified {
            _ if self.is_unprivileged => Ok(()),
            Some(point) if self.is_unified() => filter_devices(&under(point, path), devices),
            _ => self.apply(path, &settings::v1_devices(devices)),
        }
    }

    /// Changes the limits of a group.
    ///
    /// # Errors
    /// The kernel refuses a limit.
    pub fn update(&self, path: &str, resources: &LinuxContainerResources) -> io::Result<()> {
        if self.is_unified() {
            self.apply(path, &settings::v2(resources))?;
        } else {
            let rows = settings::v1(resources);
            // The memory limit may not exceed the memory+swap limit, so the right order depends on
            // the current values.
            self.apply(path, &rows)
                .or_else(|_| self.apply(path, &rows.into_iter().rev().collect::<Vec<_>>()))?;
        }

        // Last, because the kernel refuses a limit below the usage, and the others still apply.
        let is_v1 = self.v1_dir("hugetlb", path).is_some();
        self.apply(path, &settings::huge_pages(resources, is_v1))
    }

    fn apply(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        for setting in settings {
            // A CRI client chooses the names of `unified` files and of page sizes.
            if setting.file.contains('/') {
                let text = format!("{:?} is not the name of a cgroup file", setting.file);
                return Err(io::Error::new(ErrorKind::InvalidInput, text));
            }

            // A cgroup v2 setting names no controller.
            let dir = match (setting.controller, &self.unified) {
                ("", Some(point)) => under(point, path),
                (controller, _) => match self.v1_dir(controller, path) {
                    Some(dir) => dir,
                    None => continue,
                },
            };

            let file = dir.join(&setting.file);
            match fs::write(&file, &setting.value) {
                Err(error) if (setting.optional || self.is_unprivileged) && is_missing(&error) => {}
                Err(error) => return Err(named(&file, error)),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Moves a process into a group.
    ///
    /// # Errors
    /// The group or the process is gone.
    pub fn add(&self, path: &str, pid: i32) -> io::Result<()> {
        if !self.has_cgroups() {
            return labels::add(path, pid);
        }
        self.dirs(path).try_for_each(|dir| add_process(&dir, pid))
    }

    /// Moves a process into the cgroup of a running container whose first process is `init`.
    ///
    /// A v2 cgroup that has enabled controllers for its children takes no process. The process then
    /// joins `init`, as with runc, unless that has left the container's subtree.
    pub(crate) fn add_exec(&self, path: &str, pid: i32, init: i32) -> io::Result<()> {
        if !self.has_cgroups() {
            return labels::add(path, pid);
        }

        self.v1.iter().try_for_each(|(_, point)| add_process(&under(point, path), pid))?;

        let Some(point) = &self.unified else { return Ok(()) };
        add_process(&under(point, path), pid).or_else(|error| {
            let groups = fs::read_to_string(format!("/proc/{init}/cgroup")).unwrap_or_default();
            let group = groups.lines().find_map(|line| line.strip_prefix("0::"));
            match group.filter(|group| Path::new(group).starts_with(path)) {
                Some(group) => add_process(&under(point, group), pid),
                None => Err(error),
            }
        })
    }

    /// A cgroup's count of OOM kills.
    pub(crate) fn oom_kills(&self, path: &str) -> u64 {
        let dir = match (&self.unified, self.v1_dir("memory", path)) {
            (_, Some(dir)) => dir.join("memory.oom_control"),
            (Some(point), None) => under(point, path).join("memory.events"),
            (None, None) => return 0,
        };
        let text = fs::read_to_string(dir).unwrap_or_default();
        let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
    }

    /// A cgroup's memory, if it has had an OOM kill.
    pub(crate) fn oom_record(&self, path: &str, time: i64) -> Option<OomRecord> {
        if self.oom_kills(path) == 0 {
            return None;
        }
        let (dir, key) = match self.v1_dir("memory", path) {
            Some(dir) => (dir, "total_shmem "),
            None => (under(self.unified.as_ref()?, path), "shmem "),
        };
        let text = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let shared = text.lines().find_map(|line| line.strip_prefix(key)?.parse().ok());
        let CgroupStats { memory_peak, memory_limit: limit, .. } = self.stats(path);
        Some(OomRecord { time, peak: Some(memory_peak).filter(|peak| *peak > 0), limit, shared })
    }

    /// The limit of a group's memory in bytes, if there is one.
    pub(crate) fn memory_limit(&self, path: &str) -> Option<i64> {
        let file = match (&self.unified, self.v1_dir("memory", path)) {
            (_, Some(dir)) => dir.join("memory.limit_in_bytes"),
            (Some(point), None) => under(point, path).join("memory.max"),
            (None, None) => return None,
        };
        // cgroup v1 shows no limit as a huge number.
        let limit = fs::read_to_string(file).ok()?.trim().parse::<i64>().ok();
        limit.filter(|limit| *limit < i64::MAX / 2)
    }

    /// The CPU and memory usage of a cgroup. Inactive file cache is excluded, as upstream does.
    ///
    /// # Errors
    /// There is no such group.
    pub fn usage(&self, path: &str) -> io::Result<(CpuUsage, MemoryUsage)> {
        if let Some(stats) = self.stats_of_processes(path) {
            let usage_bytes = stats.memory_usage;
            let working_set_bytes = stats.memory_working_set;
            let cpu = CpuUsage { usage_core_nano_seconds: stats.cpu };
            return Ok((cpu, MemoryUsage { usage_bytes, working_set_bytes }));
        }

        let unified_dir = || match &self.unified {
            Some(point) => Ok(under(point, path)),
            None => Err(io::Error::from(ErrorKind::NotFound)),
        };

        let usage_core_nano_seconds = match self.v1_dir("cpuacct", path) {
            Some(dir) => read_counter(&dir.join("cpuacct.usage"), "")?,
            None => 1000 * read_counter(&unified_dir()?.join("cpu.stat"), "usage_usec ")?,
        };

        let (dir, usage_file, inactive_key) = match self.v1_dir("memory", path) {
            Some(dir) => (dir, "memory.usage_in_bytes", "total_inactive_file "),
            None => (unified_dir()?, "memory.current", "inactive_file "),
        };
        let inactive = read_counter(&dir.join("memory.stat"), inactive_key)?;
        let used = read_counter(&dir.join(usage_file), "")?;

        let memory =
            MemoryUsage { usage_bytes: used, working_set_bytes: used.saturating_sub(inactive) };
        Ok((CpuUsage { usage_core_nano_seconds }, memory))
    }

    /// The statistics of an existing group from `/proc`, if it has no memory controller.
    fn stats_of_processes(&self, path: &str) -> Option<CgroupStats> {
        let has_memory =
            || self.v1_dir("memory", path).is_some() || self.has_v2_file(path, "memory.current");
        let is_needed = self.is_unprivileged && !has_memory() && self.exists(path);
        is_needed.then(|| labels::stats(&self.processes(path)))
    }

    /// All available statistics of a cgroup; empty if it does not exist.
    #[must_use]
    pub fn stats(&self, path: &str) -> CgroupStats {
        if let Some(stats) = self.stats_of_processes(path) {
            return stats;
        }

        let read = |dir: PathBuf, file: &str| fs::read_to_string(dir.join(file)).ok();
        match &self.unified {
            Some(point) if self.is_unified() => {
                let mut stats = cgroup_stats::v2(|file| read(under(point, path), file));
                for io in &mut stats.io {
                    let link = fs::read_link(format!("/sys/dev/block/{}", io.device));
                    if let Some(name) = link.as_ref().ok().and_then(|link| link.file_name()) {
                        io.device = format!("/dev/{}", name.display());
                    }
                }
                stats
            }
            _ => cgroup_stats::v1(|controller, file| read(self.v1_dir(controller, path)?, file)),
        }
    }

    /// The number of tasks in a cgroup and its descendants.
    pub(crate) fn process_count(&self, path: &str) -> io::Result<u64> {
        if let Some(stats) = self.stats_of_processes(path) {
            return Ok(stats.tasks);
        }
        let unified = || self.unified.as_ref().map(|point| under(point, path));
        let dir = self.v1_dir("pids", path).or_else(unified).ok_or(ErrorKind::NotFound)?;
        let file = dir.join("pids.current");
        let text = fs::read_to_string(&file).map_err(|error| named(&file, error))?;
        Ok(text.trim().parse().unwrap_or(0))
    }

    /// The processes of a cgroup and its descendants, in any hierarchy.
    pub fn processes(&self, path: &str) -> Vec<i32> {
        if !self.has_cgroups() {
            return labels::processes(path);
        }
        let mut pids: Vec<i32> = self.dirs(path).flat_map(|dir| processes_below(&dir)).collect();
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Kills all processes of a group and those below it, and waits until none is left.
    ///
    /// # Errors
    /// They did not end within ten seconds.
    pub fn kill(&self, path: &str) -> io::Result<()> {
        let deadline = Instant::now() + EMPTY_WITHIN;
        let kill_file = self.unified.as_ref().map(|point| under(point, path).join("cgroup.kill"));
        loop {
            if let Some(file) = &kill_file {
                // `cgroup.kill` is absent before Linux 5.14 and for a removed group; processes are
                // then killed one by one.
                let _ = fs::write(file, "1");
            }

            let pids = self.processes(path);
            if pids.is_empty() {
                return Ok(());
            }
            for pid in &pids {
                let _ = sys::kill(*pid, libc::SIGKILL);
            }

            if Instant::now() > deadline {
                let text = format!("processes {pids:?} of cgroup {path} did not exit");
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            wait_for_end(&pids);
        }
    }

    /// Removes a group and those below it, in every hierarchy; a missing one is fine.
    ///
    /// # Errors
    /// A process still lives in it.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        self.dirs(path).try_for_each(|dir| remove_tree(&dir))
    }
    /// Removes a cgroup if it is empty.
    pub fn remove_if_empty(&self, path: &str) {
        for dir in self.dirs(path) {
            let _ = fs::remove_dir(dir);
        }
    }
}

/// The number on the first line that starts with `prefix`, or 0 if there is none.
fn read_counter(file: &Path, prefix: &str) -> io::Result<u64> {
    let text = fs::read_to_string(file).map_err(|error| named(file, error))?;
    let value = text.lines().find_map(|line| line.strip_prefix(prefix));
    Ok(value.and_then(|value| value.trim().parse().ok()).unwrap_or(0))
}

fn under(point: &Path, path: &str) -> PathBuf {
    point.join(path.trim_start_matches('/'))
}

fn add_process(dir: &Path, pid: i32) -> io::Result<()> {
    let file = dir.join("cgroup.procs");
    fs::write(&file, pid.to_string()).map_err(|error| named(&file, error))
}

/// Attaches the BPF device filter of cgroup v2, unless there are no rules.
fn filter_devices(dir: &Path, rules: &[DeviceRule]) -> io::Result<()> {
    use std::os::fd::AsFd;
    if rules.is_empty() {
        return Ok(());
    }
    let group = fs::File::open(dir)?;
    sys::attach_device_filter(group.as_fd(), &device_filter::program(rules))
        .map_err(|error| io::Error::new(error.kind(), format!("device rules: {error}")))
}

fn is_missing(error: &io::Error) -> bool {
    // A kernel without swap accounting lacks the file; creating one in cgroupfs is EACCES/EPERM.
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
}

/// Makes each missing folder of `path`, calling `prepare(parent, child)` for each level.
fn make_dirs(
    point: &Path,
    path: &str,
    prepare: impl Fn(&Path, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let full_path = under(point, path);
    if full_path.is_dir() {
        return Ok(());
    }

    let mut parent = point.to_path_buf();
    for part in path.split('/').filter(|part| !part.is_empty()) {
        let child = parent.join(part);
        let is_new = match fs::create_dir(&child) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
            result => result.map(|()| true).map_err(|error| named(&child, error))?,
        };

        if let Err(error) = prepare(&parent, &child) {
            if is_new {
                // Otherwise the next attempt would treat it as prepared. The first error is
                // reported.
                let _ = fs::remove_dir(&child);
            }
            return Err(error);
        }
        parent = child;
    }
    Ok(())
}

/// Copies the parent's cpuset: a new v1 cpuset is empty, and no process can join it.
fn inherit_cpuset(parent: &Path, child: &Path) -> io::Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if fs::read_to_string(child.join(file))?.trim().is_empty() {
            fs::write(child.join(file), fs::read_to_string(parent.join(file))?)?;
        }
    }
    Ok(())
}

fn processes_below(dir: &Path) -> Vec<i32> {
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    let mut pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
    // A process that is missed here keeps its cgroup from being removed, which is an error.
    for name in crate::state::folder_names(dir).unwrap_or_default() {
        pids.extend(processes_below(&dir.join(name)));
    }
    pids
}

/// Waits up to 100 ms for the processes to exit, without polling.
fn wait_for_end(pids: &[i32]) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let Some(Ok(handle)) = pids.first().map(|pid| sys::pidfd_open(*pid)) else { return };
    let tenth = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    let _ = poll(&mut [PollFd::new(&handle, PollFlags::IN)], Some(&tenth));
}

fn remove_tree(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {}
        _ => return Ok(()),
    }
    for name in crate::state::folder_names(dir)? {
        remove_tree(&dir.join(name))?;
    }
    match fs::remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(named(dir, error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use knarr_sandbox_core::spec::DeviceKind;

    use super::*;

    #[test]
    fn cgroup_layout_is_detected_from_mountinfo() {
        let v1 = "1 2 0:1 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                  1 2 0:1 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n";
        let v2 = "1 2 0:1 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let pure = Hierarchies::from_mountinfo(v2);
        let hybrid = Hierarchies::from_mountinfo(&format!("{v1}{v2}"));
        assert!(pure.is_unified() && !hybrid.is_unified());
        assert_eq!(
            hybrid.v1,
            [(vec!["cpu".into(), "cpuacct".into()], "/sys/fs/cgroup/cpu".into())]
        );
        let point = Some(PathBuf::from("/sys/fs/cgroup/unified"));
        assert_eq!((&hybrid.unified, &pure.unified), (&point, &point));
    }

    #[test]
    fn cgroup_v2_restricts_devices_with_a_bpf_program() {
        let found = Hierarchies::detect().expect("a mount table");
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let point = found.unified.expect("this test needs a cgroup v2 hierarchy");
        let dir = point.join(format!("knarr-devices-{}", std::process::id()));
        fs::create_dir(&dir).expect("a group");

        let rule = |allow, kind, major, minor, access: &str| DeviceRule {
            allow,
            kind,
            major,
            minor,
            access: access.into(),
        };
        let rules = [
            rule(false, DeviceKind::All, None, None, "rwm"),
            rule(true, DeviceKind::Char, None, None, "m"),
            rule(true, DeviceKind::Char, Some(1), Some(3), "rwm"),
            rule(true, DeviceKind::Char, Some(1), Some(9), "r"),
        ];
        let filtered = filter_devices(&dir, &rules);

        let script = format!(
            "echo $$ > {}/cgroup.procs; cd /tmp; n=knarr-node-$$; \
             true < /dev/null && echo null; true < /dev/zero || echo no zero; \
             true < /dev/urandom && echo read; true > /dev/urandom || echo no write; \
             mknod $n c 1 7 && rm $n && echo made",
            dir.display()
        );
        let ran = Command::new("sh").args(["-c", &script]).output();
        fs::remove_dir(&dir).expect("the shell has ended");

        filtered.expect("the kernel takes the program");
        let out = String::from_utf8(ran.expect("a shell").stdout).expect("text");
        assert_eq!(out, "null\nno zero\nread\nno write\nmade\n");
    }
}
