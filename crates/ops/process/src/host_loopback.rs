//! Lets every local node pull from registries on the host's loopback.
//!
//! The process of `knarr up` can connect there itself. For child nodes it relays connections from a
//! Unix socket: the client sends an address and a newline, and gets one byte if it is connected.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_images::HostLoopback;
use knarr_net::connect_on_host;
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional,
};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tracing::{debug, warn};

const SOCKET: &str = "host-loopback.sock";
/// Longer than any socket address.
const MAX_REQUEST: u64 = 64;
const MAX_CONNECTIONS: usize = 2048;
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// Connects through the relay in a directory, or else directly.
pub fn dialer(relay: Option<PathBuf>) -> HostLoopback {
    match relay {
        Some(dir) => HostLoopback::new(move |address| connect(dir.clone(), address)),
        None => HostLoopback::new(connect_on_host),
    }
}

/// The socket's path through an open directory, since socket paths are limited to 108 bytes.
fn short_path(dir: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd())
}

async fn connect(dir: PathBuf, address: SocketAddr) -> io::Result<UnixStream> {
    let dir = File::open(dir)?;
    let mut stream = UnixStream::connect(short_path(&dir)).await?;
    stream.write_all(format!("{address}\n").as_bytes()).await?;
    stream.read_u8().await.map(|_| stream)
}

/// Creates the relay's socket in a directory. Only this process's user can use it.
pub fn listen(dir: &Path) -> io::Result<UnixListener> {
    let dir = File::open(dir)?;
    let path = short_path(&dir);
    // If one from the last start cannot be removed, binding fails.
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map(|()| listener)
}

/// Relays connections until it is dropped.
pub async fn serve(listener: UnixListener) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(result) = connections.join_next() => if let Ok(Err(error)) = result {
                debug!(%error, "failed to relay a connection to the host's loopback");
            },
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => drop(connections.spawn(relay(stream))),
                Err(error) => {
                    warn!(%error, "failed to accept a connection from a child node");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

async fn relay(stream: UnixStream) -> io::Result<()> {
    if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut client = BufReader::new(stream);
    let mut line = String::new();
    (&mut client).take(MAX_REQUEST).read_line(&mut line).await?;
    let address = line.trim_end().parse::<SocketAddr>().ok();
    let address = address.filter(|address| address.ip().to_canonical().is_loopback());
    let mut server = connect_on_host(address.ok_or(io::ErrorKind::InvalidInput)?).await?;
    server.set_nodelay(true)?;
    client.write_u8(0).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn relay_in_a_long_path_connects_only_to_loopback_addresses() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("long".repeat(40));
        fs::create_dir(&dir).unwrap();
        tokio::spawn(serve(listen(&dir).unwrap()));
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        connect(dir.clone(), address).await.unwrap().write_u8(7).await.unwrap();
        assert_eq!(server.accept().await.unwrap().0.read_u8().await.unwrap(), 7);
        // Without the check, this would reach the same listener.
        assert!(connect(dir, ([0, 0, 0, 0], address.port()).into()).await.is_err());
    }
}
