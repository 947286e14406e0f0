//! Exposes the built-in plugins as executable files, so that other plugins can delegate to them.
//!
//! flannel and Multus search `CNI_PATH` for `bridge` or `host-local`. The directory of links made
//! here comes last in it. The links lead to `/proc/PID/exe`, which stays this program when its file
//! is replaced, and they are renewed by each process that calls plugins.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

pub(crate) fn link_plugins(dir: &Path) -> io::Result<()> {
    let program = Path::new("/proc").join(fs::read_link("/proc/self")?).join("exe");
    fs::create_dir_all(dir)?;
    let next = dir.join(".next");
    match fs::remove_file(&next) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    knarr_cni_plugins::PLUGINS.iter().try_for_each(|plugin| {
        symlink(&program, &next)?;
        fs::rename(&next, dir.join(plugin.name))
    })
}
