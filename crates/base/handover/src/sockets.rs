//! The sockets that this process has inherited, and those that it passes on.
//!
//! Both processes then hold the same socket, so its queue is never lost. A successor may be of
//! another release, and finds a socket by its name: do not change names.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, Weak};

use knarr_os::sync::lock;
use tokio::net::TcpListener;

static INHERITED: Mutex<BTreeMap<String, OwnedFd>> = Mutex::new(BTreeMap::new());
static OPEN: Mutex<BTreeMap<String, Weak<OwnedFd>>> = Mutex::new(BTreeMap::new());

/// Offers a socket of the predecessor to [`open`].
pub fn inherit(name: String, socket: OwnedFd) {
    lock(&INHERITED).insert(name, socket);
}

/// Whether [`open`] would return a socket of the predecessor.
pub fn is_inherited(name: &str) -> bool {
    lock(&INHERITED).contains_key(name)
}

/// Whether an unclaimed [`Listener`] of the predecessor keeps an address from being bound.
pub fn conflicts_with_inherited(address: SocketAddr) -> bool {
    let inherited = lock(&INHERITED);
    let mut bound = inherited.keys().filter_map(|name| name.strip_prefix("tcp ")?.parse().ok());

    bound.any(|other: SocketAddr| {
        other.port() == address.port() && [address, other].iter().any(|it| it.ip().is_unspecified())
    })
}

/// Closes the inherited sockets that this process has no use for.
pub fn close_unclaimed() {
    lock(&INHERITED).clear();
}

/// The inherited socket of this name, or else a new one. A successor gets it until it is dropped.
pub fn open<E>(name: &str, create: impl FnOnce() -> Result<OwnedFd, E>) -> Result<Arc<OwnedFd>, E> {
    let inherited = lock(&INHERITED).remove(name);
    let socket = Arc::new(inherited.map_or_else(create, Ok)?);

    let mut open = lock(&OPEN);
    open.retain(|_, socket| socket.strong_count() > 0);
    open.insert(name.to_owned(), Arc::downgrade(&socket));
    Ok(socket)
}

/// The sockets for a successor.
pub fn open_sockets() -> Vec<(String, Arc<OwnedFd>)> {
    let open = lock(&OPEN);
    open.iter().filter_map(|(name, socket)| Some((name.clone(), socket.upgrade()?))).collect()
}

/// A TCP listener that a successor inherits.
#[derive(Debug)]
pub struct Listener {
    listener: TcpListener,
    _for_successor: Arc<OwnedFd>,
}

impl Listener {
    /// The inherited listener for an address, or else the result of `bind`.
    pub fn open(
        address: SocketAddr,
        bind: impl FnOnce(SocketAddr) -> io::Result<TcpListener>,
    ) -> io::Result<Self> {
        let create = || bind(address)?.into_std().map(OwnedFd::from);
        let socket = open(&format!("tcp {address}"), create)?;

        let listener = TcpListener::from_std(socket.try_clone()?.into())?;
        Ok(Self { listener, _for_successor: socket })
    }
}

impl Deref for Listener {
    type Target = TcpListener;

    fn deref(&self) -> &TcpListener {
        &self.listener
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    fn bind(address: SocketAddr) -> io::Result<TcpListener> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(address)?;
        socket.listen(1)
    }

    #[tokio::test]
    async fn successor_accepts_a_connection_that_was_queued_for_its_predecessor() {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let predecessor = Listener::open(any_port, bind).unwrap();
        let client = std::net::TcpStream::connect(predecessor.local_addr().unwrap()).unwrap();

        for (name, socket) in open_sockets() {
            inherit(name, socket.try_clone().unwrap());
        }
        drop(predecessor);
        assert!(open_sockets().is_empty());

        let successor = Listener::open(any_port, |_| panic!("it is inherited")).unwrap();
        assert_eq!(successor.accept().await.unwrap().1, client.local_addr().unwrap());
    }
}
