//! Addresses for Unix sockets whose paths exceed `sun_path`, as those of local nodes can.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

const MAX_BYTES: usize = 107;

/// A path to bind or connect to. It is valid until this is dropped.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _dir: Option<File>,
}

impl SocketPath {
    /// Leads through an open directory if `path` is too long.
    ///
    /// # Errors
    /// That directory cannot be opened.
    pub fn new(path: &Path) -> io::Result<Self> {
        match path.parent().zip(path.file_name()) {
            Some((dir, name)) if path.as_os_str().len() > MAX_BYTES => {
                let dir = File::open(dir)?;
                let path = Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
                Ok(Self { path, _dir: Some(dir) })
            }
            _ => Ok(Self { path: path.to_owned(), _dir: None }),
        }
    }

    /// The path for the system call.
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn socket_with_a_long_path_is_bound_and_reached() {
        let dir = tempfile::Builder::new().prefix(&"a".repeat(MAX_BYTES)).tempdir().unwrap();
        let socket = dir.path().join("a.sock");

        let _listener = UnixListener::bind(SocketPath::new(&socket).unwrap().as_path()).unwrap();
        UnixStream::connect(SocketPath::new(&socket).unwrap().as_path()).unwrap();
        assert!(socket.exists());
    }
}
