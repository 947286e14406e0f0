//! Finds the cgroups that a process without the host's root privileges may use.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::Access;

use super::{Hierarchies, under};

/// Whether this process may create cgroups in a directory, and move processes between them. The
/// directory of a mount that another one covers has no `cgroup.procs`.
fn is_writable(dir: &Path) -> bool {
    let files = [dir.to_owned(), dir.join("cgroup.procs")];
    files.iter().all(|file| rustix::fs::access(file, Access::WRITE_OK).is_ok())
}

/// Kills the processes of a cgroup, and removes its directory and those below it.
///
/// # Errors
/// A process does not end, or a directory cannot be removed.
pub fn remove_cgroup(dir: &Path) -> io::Result<()> {
    let subtree = Hierarchies { v1: Vec::new(), unified: Some(dir.into()), is_unprivileged: false };
    subtree.kill("/").and_then(|()| subtree.remove("/"))
}

impl Hierarchies {
    /// Drops the hierarchies that this process cannot change.
    pub(super) fn writable(mut self) -> Self {
        self.v1.retain(|(_, point)| is_writable(point));
        self.unified = self.unified.filter(|point| is_writable(point));
        self
    }

    /// The subtrees below this process's own cgroups, in the hierarchies where it may change them.
    ///
    /// # Errors
    /// The mount table or the process's cgroups cannot be read.
    pub fn delegated() -> io::Result<Self> {
        let mounted = Self::from_mountinfo(&fs::read_to_string("/proc/self/mountinfo")?);
        Ok(mounted.below_own(&fs::read_to_string("/proc/self/cgroup")?).writable())
    }

    /// `cgroups` is the text of `/proc/PID/cgroup`.
    fn below_own(self, cgroups: &str) -> Self {
        let dir = |controller: &str, point: &Path| {
            let path = cgroup_of_controller(cgroups, controller)?;
            // An earlier start has moved the caller there, to enable controllers.
            Some(under(point, path.strip_suffix("/init").unwrap_or(path)))
        };

        let v1 = self
            .v1
            .iter()
            .filter_map(|(names, point)| Some((names.clone(), dir(names.first()?, point)?)));
        Self { v1: v1.collect(), unified: self.unified.and_then(|point| dir("", &point)), ..self }
    }

    /// The subtrees below a group.
    #[must_use]
    pub fn below(&self, path: &str) -> Self {
        let v1 = self.v1.iter().map(|(names, point)| (names.clone(), under(point, path)));
        let unified = self.unified.as_ref().map(|point| under(point, path));
        Self { v1: v1.collect(), unified, ..*self }
    }

    /// The root of each hierarchy, with its usual mount point below `/sys/fs/cgroup`.
    pub fn roots(&self) -> Vec<(String, PathBuf)> {
        let v1 = self.v1.iter().map(|(names, point)| (names.join(","), point.clone()));
        let name = if self.is_unified() { "" } else { "unified" };
        v1.chain(self.unified.clone().map(|point| (name.to_owned(), point))).collect()
    }
}

/// Looks a controller up in `/proc/PID/cgroup`. The unified hierarchy has the empty name.
fn cgroup_of_controller<'a>(cgroups: &'a str, controller: &str) -> Option<&'a str> {
    cgroups.lines().find_map(|line| {
        let (_id, rest) = line.split_once(':')?;
        let (names, path) = rest.split_once(':')?;
        names.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_cgroup_is_found_in_each_hierarchy() {
        let table = "1 2 0:1 / /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                     1 2 0:1 / /cg/pids rw - cgroup cgroup rw,pids\n\
                     1 2 0:1 / /cg/unified rw - cgroup2 cgroup2 rw\n";
        let cgroups = "3:name=systemd:/x\n2:cpu,cpuacct:/a\n0::/b:c/init\n";
        let expected = [("cpu,cpuacct", "/cg/cpu,cpuacct/a"), ("unified", "/cg/unified/b:c")];
        let roots = Hierarchies::from_mountinfo(table).below_own(cgroups).roots();
        assert_eq!(roots, expected.map(|(name, dir)| (name.to_owned(), PathBuf::from(dir))));
    }
}
