//! The root file system of a container, built inside its own mount namespace.
//!
//! These mounts end with the container. In the node's mount namespace a Pod has at most two mounts
//! in its sandbox directory: `shm` and, for a shared PID namespace, `proc`. The runtime unmounts
//! both when it tears down the sandbox ([`knarr_mount::unmount_below`]).
//!
//! Every container path is resolved within the container's root (`RESOLVE_IN_ROOT`), so a symbolic
//! link in an image never leads to the node. /proc, /sys, and the masked and read-only paths in
//! them are mounted only on targets reached without symbolic links, from node sources that were
//! opened and verified beforehand, because a volume may hold anything and change at any moment.

mod devices;
mod mount_points;
mod volumes;

use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use knarr_cri_core::MountPropagation;
use knarr_mount::beneath;
use knarr_sandbox_core::spec::{ContainerSpec, MountFlag, MountKind, MountSpec, Rootfs};
use knarr_sandbox_core::user::Identity;
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, StatxFlags, Uid, XattrFlags,
};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags};

pub(super) use self::devices::{HostDevice, mount_console};
use super::child::{self, Processes, Users};
use crate::cgroup::{CgroupView, Hierarchies};
use crate::overlay::Overlay;
use crate::state::ContainerDir;
use crate::sys::{self, Recursion};

/// An error message.
pub(super) type Failure = String;

/// Adds the failed operation to an error.
pub(super) trait FailureContext<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Failure>;
}

impl<T, E: std::fmt::Display> FailureContext<T> for Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Failure> {
        self.map_err(|error| format!("{}: {error}", what()))
    }
}

/// Builds a container's root file system and pivots into it.
///
/// `proc` is the procfs to mount at /proc; `None` for that of this process's PID namespace.
/// If the container has hooks, `run_hooks` gets its user once its mounts and devices exist.
pub(super) fn enter(
    dir: &ContainerDir,
    spec: &ContainerSpec,
    hierarchies: &Hierarchies,
    proc: Option<OwnedFd>,
    users: Option<Users<'_>>,
    run_hooks: impl FnOnce(&Identity) -> Result<(), Failure>,
) -> Result<(), Failure> {
    sys::clear_umask();
    // Open the sources before this namespace leaves the node's peer groups: slave mounts need them.
    let mut sources = open_sources(dir, spec, proc, users)?;

    let groups = hierarchies.view(spec);
    if matches!(groups, CgroupView::Namespace) {
        sys::unshare(libc::CLONE_NEWCGROUP).context(|| "cgroup namespace".into())?;
    }
    let host_devices = if spec.all_host_devices { devices::host_devices() } else { Vec::new() };
    let null = null_device()?;

    make_private()?;
    let point = dir.rootfs();
    let label = spec.mount_label.as_deref();
    mount_overlay(dir, &spec.rootfs, &point, users, label)?;
    for (number, (mount, source)) in spec.mounts.iter().zip(&mut sources).enumerate() {
        if let MountKind::Image { rootfs, sub_path } = &mount.kind {
            let image_point = dir.0.join(format!("image-{number}"));
            *source = Some(open_image(&image_point, rootfs, sub_path, users, label)?);
        }
    }

    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root_fd =
        rustix::fs::open(&point, flags, Mode::empty()).context(|| "open the root".into())?;
    let root = Root { dir: root_fd, owner: users.map_or(0, |users| users.range.first), label };
    for (number, (mount, source)) in spec.mounts.iter().zip(sources).enumerate() {
        let volume = dir.volumes().join(number.to_string());
        root.mount(mount, source, &groups, &volume)
            .context(|| format!("mount {}", mount.target))?;
    }

    let requested = spec.devices.iter().map(HostDevice::of).collect::<Result<Vec<_>, _>>()?;
    let shared = host_devices.iter().map(|(node, host)| (node, host));
    let user = || child::identity(&spec.process, |path, flags| root.open(path, flags));
    for device in spec.devices.iter().zip(&requested).chain(shared) {
        root.create_device(device, user, users.map(|users| users.range))?;
    }
    root.create_dev_links();
    // If it cannot be created, the chdir reports why.
    let _ = root.make_dir(&spec.process.cwd);

    if !spec.hooks.is_empty() {
        sys::usual_umask();
        run_hooks(&user()?)?;
        sys::clear_umask();
    }

    let mut empty_dir = None;
    spec.masked_paths.iter().try_for_each(|path| root.mask(path, &null, &mut empty_dir))?;
    spec.readonly_paths.iter().try_for_each(|path| root.make_read_only(path))?;
    root.pivot()?;
    if spec.readonly_rootfs {
        make_root_read_only()?;
    }
    sys::usual_umask();
    Ok(())
}

/// One entry for each mount: the detached source of a bind mount or of /proc, or else `None`.
fn open_sources(
    dir: &ContainerDir,
    spec: &ContainerSpec,
    proc: Option<OwnedFd>,
    users: Option<Users<'_>>,
) -> Result<Vec<Option<OwnedFd>>, Failure> {
    let shm = dir.sandbox().shm();
    let mut sources = Vec::new();
    for mount in &spec.mounts {
        sources.push(open_source(mount, &shm, users)?);
    }

    let is_proc = |mount: &MountSpec| match &mount.kind {
        MountKind::Fs { fs_type, .. } => fs_type == "proc",
        _ => false,
    };
    if let Some(index) = spec.mounts.iter().position(is_proc) {
        sources[index] = proc;
    }
    Ok(sources)
}

fn make_root_read_only() -> Result<(), Failure> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let top = rustix::fs::open("/", flags, Mode::empty()).context(|| "open /".into())?;
    let readonly = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
    sys::mount_setattr(top.as_fd(), readonly, 0, Recursion::Top)
        .context(|| "make / read-only".into())
}

/// From here on, no mount propagates out of this namespace.
fn make_private() -> Result<(), Failure> {
    use rustix::mount::{MountPropagationFlags, mount_change};
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .context(|| "make mounts private".into())
}

/// The node's /dev/null.
fn null_device() -> Result<OwnedFd, Failure> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let null =
        rustix::fs::open("/dev/null", flags, Mode::empty()).context(|| "/dev/null".into())?;
    let found = rustix::fs::fstat(&null).context(|| "/dev/null".into())?;
    let is_device = FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice;
    match is_device && found.st_rdev == rustix::fs::makedev(1, 3) {
        true => Ok(null),
        false => Err("the node's /dev/null is not the null device".into()),
    }
}

/// Gives this process an empty read-only root, and mounts its namespace's procfs at `proc` on the
/// node, for later containers.
pub(super) fn enter_empty_root(proc: &Path) -> Result<(), Failure> {
    let mount = |fs: &OwnedFd| {
        let point = rustix::fs::open(proc, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        attach(fs, &point)
    };

    let processes =
        new_fs("proc", "", None, MountAttrFlags::empty()).context(|| "new proc".into())?;
    mount(&processes).context(|| "mount proc".into())?;

    sys::unshare(libc::CLONE_NEWNS).context(|| "own mounts".into())?;
    make_private()?;
    let dir = new_fs("tmpfs", "nr_inodes=1", None, MountAttrFlags::MOUNT_ATTR_RDONLY)
        .context(|| "new tmpfs".into())?;
    mount(&dir).context(|| "mount an empty root".into())?;
    Root { dir, owner: 0, label: None }.pivot()
}

/// A detached procfs mount of an existing PID namespace: the Pod's, or else the target container's.
pub(super) fn proc_of(processes: &Processes<'_>) -> Result<OwnedFd, Failure> {
    let tree = match &processes.proc {
        Some(dir) => clone_tree(CWD, &dir.to_string_lossy()).context(|| "open proc".into())?,
        None => {
            let original = fs::File::open("/proc/self/ns/mnt").context(|| "own mounts".into())?;
            let join = |fd: BorrowedFd<'_>| {
                sys::setns(fd, libc::CLONE_NEWNS).context(|| "join mounts".into())
            };
            join(processes.member)?;
            let tree = clone_tree(CWD, "/proc");
            join(original.as_fd())?;
            tree.context(|| "open proc".into())?
        }
    };

    // A clone joins its source's peer group: this container's masks would appear on the node, and
    // in every later clone.
    sys::mount_setattr(tree.as_fd(), 0, libc::MS_PRIVATE, Recursion::Tree)
        .context(|| "make proc private".into())?;
    if is_on_proc(&tree).context(|| "open proc".into())? { Ok(tree) } else { Err("no proc".into()) }
}

/// Whether a file is on a procfs.
pub(super) fn is_on_proc(fd: impl AsFd) -> Result<bool, Errno> {
    Ok(rustix::fs::fstatfs(fd)?.f_type == rustix::fs::PROC_SUPER_MAGIC)
}

/// A detached clone of a bind mount's host path, which is created if missing.
///
/// The Pod's `shm` is not ID-mapped: it already has the right owner, and tmpfs supports ID-mapped
/// mounts only since Linux 6.3.
fn open_source(
    mount: &MountSpec,
    shm: &Path,
    users: Option<Users<'_>>,
) -> Result<Option<OwnedFd>, Failure> {
    let MountKind::Bind { source, sub_path, propagation, .. } = &mount.kind else {
        return Ok(None);
    };

    let tree = if sub_path.is_empty() {
        if fs::metadata(source).is_err() {
            // The umask is 0 here.
            let created = fs::DirBuilder::new().recursive(true).mode(0o755).create(source);
            created.context(|| format!("make {source}"))?;
        }
        clone_tree(CWD, source)
    } else {
        beneath::open(Path::new(source), sub_path).and_then(|place| clone_tree(place.as_fd(), ""))
    };
    let tree = tree.context(|| format!("open {source}"))?;
    let id_mapping = if Path::new(source) == shm { None } else { users };
    map_ids(&tree, id_mapping).context(|| format!("map the users of {source}"))?;

    let propagation = match propagation {
        MountPropagation::Private => libc::MS_PRIVATE,
        MountPropagation::HostToContainer => libc::MS_SLAVE,
        MountPropagation::Bidirectional => libc::MS_SHARED,
    };
    sys::mount_setattr(tree.as_fd(), 0, propagation, Recursion::Tree)
        .context(|| format!("set the propagation of {source}"))?;
    Ok(Some(tree))
}

/// ID-maps a mount tree, if the Pod has a user namespace.
fn map_ids(tree: &OwnedFd, users: Option<Users<'_>>) -> std::io::Result<()> {
    users.map_or(Ok(()), |users| sys::map_ids(tree.as_fd(), users.namespace))
}

fn clone_tree(dir: BorrowedFd<'_>, path: &str) -> Result<OwnedFd, Errno> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE
        | OpenTreeFlags::AT_EMPTY_PATH;
    rustix::mount::open_tree(dir, path, flags)
}

/// Mounts the overlay of the writable directory on the layers, which are ID-mapped if the Pod has a
/// user namespace.
fn mount_overlay(
    dir: &ContainerDir,
    rootfs: &Rootfs,
    point: &Path,
    users: Option<Users<'_>>,
    label: Option<&str>,
) -> Result<(), Failure> {
    let upper = dir.0.join("upper");
    if let Some(Users { range, .. }) = users {
        let root = Some(range.first);
        std::os::unix::fs::chown(&upper, root, root).context(|| "chown the root".into())?;
    }

    let layers = id_mapped_layers(&dir.0.join("layer"), rootfs, users)?;
    let overlay = Overlay { lower: &layers, writable: Some(&dir.0), label };
    overlay.mount(point).context(|| "mount the overlay".into())
}

/// A detached mount of an image, or of a subPath of it. `point` is where the overlay is assembled.
fn open_image(
    point: &Path,
    rootfs: &Rootfs,
    sub_path: &str,
    users: Option<Users<'_>>,
    label: Option<&str>,
) -> Result<OwnedFd, Failure> {
    let mut layers = id_mapped_layers(point, rootfs, users)?;
    if label.is_some() {
        // A single layer would be bind-mounted, and keep its SELinux context from the node.
        let empty = point.with_extension("empty");
        fs::create_dir_all(&empty).context(|| "make a layer".into())?;
        layers.push(empty.to_string_lossy().into_owned());
    }

    let image_root = match layers.as_slice() {
        // overlayfs refuses a single lower layer without an upper one.
        [only] => Path::new(only),
        layers => {
            fs::create_dir_all(point).context(|| "make a volume".into())?;
            let overlay = Overlay { lower: layers, writable: None, label };
            overlay.mount(point).context(|| "mount an image".into())?;
            point
        }
    };

    let tree = match sub_path {
        "" => clone_tree(CWD, &image_root.to_string_lossy()),
        part => beneath::open(image_root, part).and_then(|place| clone_tree(place.as_fd(), "")),
    };
    tree.context(|| format!("open {sub_path:?} of an image"))
}

/// The layers as ID-mapped mounts in this namespace, at paths that start with `points`. Without a
/// user namespace they are returned as they are.
fn id_mapped_layers(
    points: &Path,
    rootfs: &Rootfs,
    users: Option<Users<'_>>,
) -> Result<Vec<String>, Failure> {
    let Some(users) = users else { return Ok(rootfs.lower.clone()) };

    let mut layers = Vec::new();
    for (number, layer) in rootfs.lower.iter().enumerate() {
        let point = points.with_extension(number.to_string());
        fs::create_dir_all(&point).context(|| "make a layer".into())?;
        let tree = clone_tree(CWD, layer).context(|| format!("open {layer}"))?;
        map_ids(&tree, Some(users)).context(|| format!("map the users of {layer}"))?;

        let target = rustix::fs::open(&point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        target.and_then(|target| attach(&tree, &target)).context(|| "mount a layer".into())?;
        layers.push(point.to_string_lossy().into_owned());
    }
    Ok(layers)
}

fn attributes(flags: &[MountFlag]) -> MountAttrFlags {
    flags.iter().fold(MountAttrFlags::empty(), |set, flag| {
        set | match flag {
            MountFlag::ReadOnly => MountAttrFlags::MOUNT_ATTR_RDONLY,
            MountFlag::NoSuid => MountAttrFlags::MOUNT_ATTR_NOSUID,
            MountFlag::NoDev => MountAttrFlags::MOUNT_ATTR_NODEV,
            MountFlag::NoExec => MountAttrFlags::MOUNT_ATTR_NOEXEC,
        }
    })
}

/// A new file system that is not attached anywhere yet.
fn new_fs(
    fs_type: &str,
    data: &str,
    label: Option<&str>,
    attributes: MountAttrFlags,
) -> Result<OwnedFd, Errno> {
    use rustix::mount as m;
    let fs = m::fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC)?;
    let source = if fs_type == "cgroup2" { "cgroup" } else { fs_type };
    m::fsconfig_set_string(fs.as_fd(), "source", source)?;

    for option in data.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some((key, value)) => m::fsconfig_set_string(fs.as_fd(), key, value)?,
            None => m::fsconfig_set_flag(fs.as_fd(), option)?,
        }
    }
    if let Some(label) = label {
        m::fsconfig_set_string(fs.as_fd(), "context", label)?;
    }

    m::fsconfig_create(fs.as_fd())?;
    m::fsmount(fs, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// The container's root folder while it is built.
struct Root<'a> {
    dir: OwnedFd,
    /// The user and group ID of files created in it.
    owner: u32,
    /// The SELinux context of its files.
    label: Option<&'a str>,
}

/// Whether path resolution may follow symlinks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Links {
    Followed,
    Refused,
}

impl Root<'_> {
    /// A new detached file system, with the container's SELinux context if it supports one.
    fn new_fs(
        &self,
        fs_type: &str,
        data: &str,
        attributes: MountAttrFlags,
    ) -> Result<OwnedFd, Errno> {
        let has_context_option = matches!(fs_type, "tmpfs" | "devpts");
        let label = if has_context_option { self.label } else { None };
        let fs = new_fs(fs_type, data, label, attributes)?;

        if fs_type == "mqueue"
            && let Some(label) = self.label
        {
            let flags = XattrFlags::empty();
            // An O_PATH descriptor needs its /proc path for setxattr.
            let root = fd_path(&fs);
            match rustix::fs::setxattr(root, c"security.selinux", label.as_bytes(), flags) {
                // The policy gives this file system a single context.
                Err(Errno::OPNOTSUPP) => {}
                result => result?,
            }
        }
        Ok(fs)
    }

    fn open(&self, path: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
        self.find(path, flags, Links::Followed)
    }

    fn find(&self, path: &str, flags: OFlags, links: Links) -> Result<OwnedFd, Errno> {
        let limit = match links {
            Links::Followed => ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
            Links::Refused => ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
        };
        let path = if path.is_empty() { "/" } else { path };
        beneath::resolve(&self.dir, path, flags | OFlags::CLOEXEC, limit)
    }

    /// Chowns a new file to the container's root user.
    fn chown_to_root(&self, parent: &OwnedFd, name: &str) -> Result<(), Errno> {
        let uid = Uid::from_raw(self.owner);
        let gid = Gid::from_raw(self.owner);
        match self.owner {
            0 => Ok(()),
            _ => {
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                rustix::fs::chownat(parent, name, Some(uid), Some(gid), flags)
            }
        }
    }

    /// Makes one mount. `volume` is where it is stored, if it is a volume that the image declares.
    fn mount(
        &self,
        mount: &MountSpec,
        source: Option<OwnedFd>,
        groups: &CgroupView,
        volume: &Path,
    ) -> Result<(), Failure> {
        let attributes = attributes(&mount.flags);
        let path = &mount.target;

        match (&mount.kind, source) {
            (MountKind::Bind { recursive_read_only, .. }, Some(tree)) => {
                let depth = if *recursive_read_only { Recursion::Tree } else { Recursion::Top };
                self.bind(path, &tree, attributes, depth).context(|| "bind".into())
            }
            (MountKind::Image { .. }, Some(tree)) => {
                self.bind(path, &tree, attributes, Recursion::Tree).context(|| "bind".into())
            }
            (MountKind::Fs { .. }, Some(tree)) => {
                sys::mount_setattr(tree.as_fd(), attributes.bits().into(), 0, Recursion::Top)
                    .context(|| "attributes".into())?;
                self.mount_standard_fs(path, &tree)
            }
            (MountKind::Fs { fs_type, data }, None) => {
                let data = self.owned(fs_type, data);
                let fs =
                    self.new_fs(fs_type, &data, attributes).context(|| format!("new {fs_type}"))?;
                if fs_type == "devpts" {
                    let owned =
                        [".", "ptmx"].iter().try_for_each(|name| self.chown_to_root(&fs, name));
                    owned.context(|| "chown devpts".into())?;
                }
                self.mount_standard_fs(path, &fs)
            }
            (MountKind::Cgroup, _) => self.mount_cgroups(path, attributes, groups),
            (MountKind::Volume, _) => self.mount_volume(path, volume),
            (MountKind::Bind { .. } | MountKind::Image { .. }, None) => Err("no source".into()),
        }
    }

    /// Refuses the container's root as a mount point: masked and read-only paths would be below
    /// such a mount, and `/..` leads above it.
    fn check_target(&self, target: &OwnedFd) -> Result<(), std::io::Error> {
        let inode = |dir| rustix::fs::fstat(dir).map(|stat| (stat.st_dev, stat.st_ino));
        if inode(target)? == inode(&self.dir)? {
            return Err(std::io::Error::other("nothing can be mounted over the container's root"));
        }
        Ok(())
    }

    fn attach(&self, tree: &OwnedFd, target: &OwnedFd) -> Result<(), std::io::Error> {
        self.check_target(target)?;
        Ok(attach(tree, target)?)
    }

    /// Mounts a standard file system. Its mount point may not involve a symlink, so that later
    /// masks apply to it.
    fn mount_standard_fs(&self, path: &str, fs: &OwnedFd) -> Result<(), Failure> {
        self.make_dir(path).context(|| "target".into())?;
        let target = self.find(path, OFlags::PATH | OFlags::DIRECTORY, Links::Refused);
        self.attach(fs, &target.context(|| "target".into())?).context(|| "attach".into())
    }

    /// Mount options that give a file system's files to the container's root user and groups.
    fn owned(&self, fs_type: &str, data: &str) -> String {
        let owner = self.owner;
        match fs_type {
            "devpts" if knarr_mount::has_one_user() => data.replace(",gid=5", ""),
            _ if owner == 0 => data.to_string(),
            "tmpfs" => format!("{data},uid={owner},gid={owner}"),
            "devpts" => data.replace("gid=5", &format!("gid={}", owner.saturating_add(5))),
            _ => data.to_string(),
        }
    }

    fn bind(
        &self,
        path: &str,
        tree: &OwnedFd,
        attributes: MountAttrFlags,
        depth: Recursion,
    ) -> Result<(), std::io::Error> {
        let stat = rustix::fs::statx(tree, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE)?;
        let is_dir = FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Directory;
        let target = if is_dir { self.make_dir(path)? } else { self.make_file(path)? };

        if self.is_in_own_proc(&target)? && !IN_PROC.contains(&path) {
            let text = format!("{path:?} cannot be mounted because it is inside /proc");
            return Err(std::io::Error::other(text));
        }

        if !attributes.is_empty() {
            sys::mount_setattr(tree.as_fd(), u64::from(attributes.bits()), 0, depth)?;
        }
        self.attach(tree, &target)
    }

    /// Whether a file is in the procfs at the container's /proc, and not in a volume elsewhere.
    fn is_in_own_proc(&self, file: &OwnedFd) -> Result<bool, std::io::Error> {
        if !is_on_proc(file)? {
            return Ok(false);
        }
        let proc = self.open("/proc", OFlags::PATH)?;
        Ok(fs::read_link(fd_path(file))?.starts_with(fs::read_link(fd_path(&proc))?))
    }

    fn mount_cgroups(
        &self,
        path: &str,
        attributes: MountAttrFlags,
        view: &CgroupView,
    ) -> Result<(), Failure> {
        let target = self.make_dir(path).context(|| "target".into())?;
        let groups = match view {
            CgroupView::Namespace => {
                let fs = self.new_fs("cgroup2", "", attributes).context(|| "new cgroup2".into())?;
                return self.attach(&fs, &target).context(|| "attach".into());
            }
            // A new mount in the node's namespace would reset the node's options (`nsdelegate`).
            CgroupView::Host(point) => {
                let tree = clone_tree(CWD, &point.to_string_lossy()).context(|| "open".into())?;
                return self
                    .bind(path, &tree, attributes, Recursion::Top)
                    .context(|| "bind".into());
            }
            CgroupView::V1(groups) => groups,
        };

        // The tmpfs stays writable until it has the controllers' mount points.
        let fs = self
            .new_fs("tmpfs", "mode=755", attributes - MountAttrFlags::MOUNT_ATTR_RDONLY)
            .context(|| "new tmpfs".into())?;
        self.attach(&fs, &target).context(|| "attach".into())?;

        for (name, dir) in groups {
            let tree =
                clone_tree(CWD, &dir.to_string_lossy()).context(|| format!("open {name}"))?;
            self.bind(&format!("{path}/{name}"), &tree, attributes, Recursion::Top)
                .context(|| format!("bind {name}"))?;
            // Symlinks such as `cpu` and `cpuacct` point to `cpu,cpuacct`.
            for controller in name.split(',').filter(|controller| controller != name) {
                rustix::fs::symlinkat(name, &fs, controller)
                    .context(|| format!("link {controller}"))?;
            }
        }

        sys::mount_setattr(fs.as_fd(), u64::from(attributes.bits()), 0, Recursion::Top)
            .context(|| "attributes".into())
    }

    /// Creates the usual links in /dev. Existing entries of a user's own /dev stay.
    fn create_dev_links(&self) {
        const LINKS: [(&str, &str); 5] = [
            ("fd", "/proc/self/fd"),
            ("stdin", "/proc/self/fd/0"),
            ("stdout", "/proc/self/fd/1"),
            ("stderr", "/proc/self/fd/2"),
            ("ptmx", "pts/ptmx"),
        ];
        let Ok(dev) = self.open("/dev", OFlags::PATH) else { return };
        let core = Path::new("/proc/kcore").exists().then_some(("core", "/proc/kcore"));
        for (name, target) in LINKS.into_iter().chain(core) {
            let _ = rustix::fs::symlinkat(target, &dev, name)
                .and_then(|()| self.chown_to_root(&dev, name));
        }
    }

    /// Opens a path to mask or make read-only; `None` if it is missing.
    fn open_mask_target(&self, path: &str) -> Result<Option<OwnedFd>, Failure> {
        let is_kernel_path = ["/proc", "/sys"].iter().any(|dir| Path::new(path).starts_with(dir));
        let links = if is_kernel_path { Links::Refused } else { Links::Followed };
        match self.find(path, OFlags::PATH, links) {
            Ok(target) => Ok(Some(target)),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(format!("find {path}: {error}")),
        }
    }

    /// Masks a path with an empty directory or the node's null device.
    ///
    /// `empty_dir` holds the first directory's mask for the others. There is one for each CPU, and
    /// a tmpfs for each would slow down the container's exit.
    fn mask(
        &self,
        path: &str,
        null: &OwnedFd,
        empty_dir: &mut Option<OwnedFd>,
    ) -> Result<(), Failure> {
        let Some(target) = self.open_mask_target(path)? else { return Ok(()) };
        let stat = rustix::fs::fstat(&target).context(|| format!("mask {path}"))?;
        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        let cover = match empty_dir.as_ref() {
            _ if !is_dir => clone_tree(null.as_fd(), ""),
            Some(dir) => clone_tree(dir.as_fd(), ""),
            None => self.new_fs("tmpfs", "nr_inodes=2", MountAttrFlags::MOUNT_ATTR_RDONLY),
        };
        let cover = cover.context(|| format!("mask {path}"))?;

        // Read-only, or a chmod would change the node's device.
        let readonly = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
        sys::mount_setattr(cover.as_fd(), readonly, 0, Recursion::Tree)
            .context(|| format!("mask {path}"))?;
        self.attach(&cover, &target).context(|| format!("mask {path}"))?;

        if is_dir {
            *empty_dir = Some(cover);
        }
        Ok(())
    }

    /// Makes a path read-only.
    fn make_read_only(&self, path: &str) -> Result<(), Failure> {
        let Some(target) = self.open_mask_target(path)? else { return Ok(()) };
        let attach_frozen = || -> Result<(), std::io::Error> {
            let tree = clone_tree(target.as_fd(), "")?;
            let readonly = u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits());
            sys::mount_setattr(tree.as_fd(), readonly, 0, Recursion::Tree)?;
            self.attach(&tree, &target)
        };
        attach_frozen().context(|| format!("make {path} read-only"))
    }

    /// Pivots into this root and unmounts the old one.
    fn pivot(&self) -> Result<(), Failure> {
        rustix::process::fchdir(&self.dir).context(|| "enter the root".into())?;
        rustix::process::pivot_root(".", ".").context(|| "change the root".into())?;
        rustix::mount::unmount(".", rustix::mount::UnmountFlags::DETACH)
            .context(|| "unmount the old root".into())?;
        rustix::process::chdir("/").context(|| "enter the root".into())
    }
}

/// The paths in /proc that may be mounted over, as in runc; lxcfs needs them.
const IN_PROC: [&str; 10] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/slabinfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/sys/crypto/fips_enabled",
    "/proc/sys/kernel/ns_last_pid",
    "/proc/uptime",
];

fn attach(tree: &OwnedFd, target: &OwnedFd) -> Result<(), Errno> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(tree, "", target, "", flags)
}

/// A path to an open file, valid until the root is entered.
fn fd_path(fd: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Splits a path into its parent and its last component.
fn split(path: &str) -> (&str, &str) {
    path.trim_end_matches('/').rsplit_once('/').unwrap_or(("", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_that_share_a_v1_hierarchy_get_a_link_each() {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let [top, group] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(group.path().join("cpu.shares"), "").unwrap();
        let view = CgroupView::V1(vec![("cpu,cpuacct".into(), group.path().into())]);

        let in_own_namespace = || {
            sys::unshare(libc::CLONE_NEWNS).unwrap();
            make_private().unwrap();
            let dir = rustix::fs::open(top.path(), OFlags::PATH, Mode::empty()).unwrap();
            let root = Root { dir, owner: 0, label: None };
            root.mount_cgroups("/cgroup", MountAttrFlags::MOUNT_ATTR_RDONLY, &view).unwrap();
            for name in ["cpu,cpuacct", "cpu", "cpuacct"] {
                assert!(top.path().join("cgroup").join(name).join("cpu.shares").exists(), "{name}");
            }
        };

        std::thread::scope(|scope| scope.spawn(in_own_namespace).join().unwrap());
    }
}
