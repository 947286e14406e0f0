//! `kubectl cp`: a tar archive through `exec`.
//!
//! The container is not trusted. Only files and directories below the destination are written.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use knarr_kubeconfig_core::path;
use knarr_kubectl_core::copy::{RemotePath, Transfer};
use knarr_kubectl_core::{Error, Result};
use serde_json::Value;
use tar::EntryType;

use super::exec;
use crate::console;
use crate::context::Context;
use crate::files::{self, failed};
use crate::streams::remote_command::{Input, Mode, Process};

struct Container<'a> {
    cx: &'a Context<'a>,
    pod: &'a Value,
    name: &'a str,
}

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let transfer = Transfer::parse(&cx.flags.args)?;
    let (Transfer::Upload(local, remote) | Transfer::Download(remote, local)) = transfer;
    let is_upload = matches!(transfer, Transfer::Upload(..));
    let problem = format!("{local} doesn't exist in local filesystem");
    Error::when(is_upload && fs::symlink_metadata(local).is_err(), &problem)?;
    let mut target = cx.target(&format!("pods/{}", remote.pod))?;
    if let Some(namespace) = remote.namespace {
        namespace.clone_into(&mut target.namespace);
    }
    let pod = cx.get(&target)?;
    let container = Container { cx, pod: &pod, name: exec::exec_container(cx, &pod)? };
    if is_upload {
        container.upload(local, remote.path)
    } else {
        container.download(remote, Path::new(local))
    }
}

impl Container<'_> {
    fn start(&self, command: &[&str], mode: Mode) -> Result<Process> {
        exec::start(self.cx, self.pod, self.name, command, mode)
    }

    fn upload(&self, local: &str, remote: &str) -> Result<()> {
        let (local, mut remote) = (path::clean(local), path::clean(remote));
        if self.start(&["test", "-d", &remote], Mode::OutputOnly)?.wait(|_| {}).is_ok() {
            remote = path::join(&remote, path::base(&local).trim_start_matches(".."));
        }
        let (dir, mut command) = (path::dir(&remote), vec!["tar"]);
        if self.cx.flags.is_on("no-preserve") {
            command.extend(["--no-same-permissions", "--no-same-owner"]);
        }
        command.extend(["-xmf", "-", "-C", &dir]);
        let mut process = self.start(&command, Mode::Stdin)?;
        let input = process.input.clone();
        let packing = std::thread::spawn(move || {
            let packed = pack(input.clone(), Path::new(&local), path::base(&remote));
            input.finish();
            // tar may end before it has read the archive's padding.
            packed.or_else(|it| {
                if it.kind() == io::ErrorKind::BrokenPipe {
                    Ok(())
                } else {
                    Err(failed("read", &local)(it))
                }
            })
        });
        process.wait(console::write)?;
        packing.join().expect("packing does not panic")
    }

    fn download(&self, remote: RemotePath<'_>, local: &Path) -> Result<()> {
        let mut download = Download {
            container: self,
            path: remote.path,
            process: None,
            offset: 0,
            retries: 0,
            error: None,
        };
        let extracted = extract(&mut download, remote, local);
        // The rest is the archive's padding, and the exit status.
        let drained = extracted.and_then(|()| {
            io::copy(&mut download, &mut io::sink()).map_err(failed("read", remote.path))
        });
        download.error.map_or(drained.map(drop), Err)
    }
}

fn pack(input: Input, local: &Path, name: &str) -> io::Result<()> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(32 << 10, input));
    archive.follow_symlinks(false);
    archive.sparse(false);
    if fs::symlink_metadata(local)?.is_dir() {
        archive.append_dir_all(name, local)?;
    } else {
        archive.append_path_with_name(local, name)?;
    }
    archive.into_inner()?.flush()
}

/// The archive of a remote path, which `--retries` resumes where it broke off.
struct Download<'a> {
    container: &'a Container<'a>,
    path: &'a str,
    process: Option<Process>,
    offset: usize,
    retries: i64,
    /// Why the archive has ended early.
    error: Option<Error>,
}

impl Download<'_> {
    fn read_once(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let process = match &mut self.process {
            Some(process) => process,
            None if self.offset == 0 => self
                .process
                .insert(self.container.start(&["tar", "cf", "-", self.path], Mode::OutputOnly)?),
            None => {
                let script = format!("tar cf - \"$1\" | tail -c+{}", self.offset + 1);
                self.process.insert(
                    self.container
                        .start(&["sh", "-c", &script, "sh", self.path], Mode::OutputOnly)?,
                )
            }
        };
        match process.read(buffer).unwrap_or_default() {
            0 => process.wait(|_| {}).map(|()| 0),
            count => Ok(count),
        }
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = self.container.cx.flags.integer("retries");
        while self.error.is_none() && !buffer.is_empty() {
            match self.read_once(buffer) {
                Ok(count) => {
                    self.offset += count;
                    return Ok(count);
                }
                Err(error) if matches!(error, Error::Exit { .. }) || self.retries == limit => {
                    self.error = Some(error)
                }
                Err(_) => {
                    (self.process, self.retries) = (None, self.retries + 1);
                    console::line(format!(
                        "Resuming copy at {} bytes, retry {}/{limit}",
                        self.offset, self.retries
                    ));
                    std::thread::sleep(std::time::Duration::from_millis(200));
                }
            }
        }
        Ok(0)
    }
}

fn extract(archive: impl Read, remote: RemotePath<'_>, local: &Path) -> Result<()> {
    let corrupt =
        |error: io::Error| Error::from(format!("tar contents corrupted: {}", files::cause(&error)));
    for entry in tar::Archive::new(archive).entries().map_err(corrupt)? {
        let mut entry = entry.map_err(corrupt)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let Some(file) = remote.relative(&name).and_then(|relative| destination(local, &relative))
        else {
            console::note(format!(
                "warning: file {name:?} is outside target destination, skipping"
            ));
            continue;
        };
        match entry.header().entry_type() {
            EntryType::Directory => fs::create_dir_all(&file).map_err(failed("mkdir", &file))?,
            EntryType::Regular | EntryType::GNUSparse => {
                let dir = file.parent().unwrap_or(local);
                fs::create_dir_all(dir).map_err(failed("mkdir", dir))?;
                let mut options = File::options();
                let mut out = options
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o666)
                    .open(&file)
                    .map_err(failed("open", &file))?;
                io::copy(&mut entry, &mut out).map_err(failed("write", &file))?;
            }
            EntryType::Link => {
                let link = String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default())
                    .into_owned();
                let original =
                    remote.relative(&link).and_then(|relative| destination(local, &relative));
                let original = original
                    .filter(|it| *it != file)
                    .ok_or_else(|| format!("invalid hard link {name:?}"))?;
                fs::copy(original, &file).map_err(failed("write", &file))?;
            }
            EntryType::Symlink => {
                let link = entry.link_name_bytes().unwrap_or_default();
                console::note(format!(
                    "warning: skipping symlink: {file:?} -> {:?}",
                    String::from_utf8_lossy(&link)
                ));
            }
            _ => console::note(format!("warning: skipping special file {file:?}")),
        }
    }
    Ok(())
}

/// The path below `root`, unless it leads through a symlink that is there already.
fn destination(root: &Path, relative: &str) -> Option<PathBuf> {
    let mut parts = relative.split('/').filter(|part| !part.is_empty());
    parts
        .try_fold(root.to_owned(), |path, part| Some(path.join(part)).filter(|it| !it.is_symlink()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_outside_the_destination() {
        let dir = tempfile::tempdir().unwrap();
        let (local, outside) = (dir.path().join("local"), dir.path().join("outside"));
        [&local, &outside].iter().for_each(|dir| fs::create_dir(dir).unwrap());
        std::os::unix::fs::symlink(&outside, local.join("old")).unwrap();
        let mut archive = tar::Builder::new(Vec::new());
        for name in [
            "data/link",
            "data/link/a",
            "data/../outside/b",
            "data/old/c",
            "database/d",
            "data/sub/e",
        ] {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            if name == "data/link" {
                header.set_entry_type(EntryType::Symlink);
                header.set_link_name(&outside).unwrap();
            }
            header.set_size(0);
            header.set_cksum();
            archive.append(&header, io::empty()).unwrap();
        }
        let remote = RemotePath { namespace: None, pod: "web", path: "/data" };
        extract(&archive.into_inner().unwrap()[..], remote, &local).unwrap();
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        assert!(local.join("sub/e").is_file() && local.join("link/a").is_file());
    }
}
