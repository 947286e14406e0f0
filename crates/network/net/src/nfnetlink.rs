//! Low-level netlink: messages with nested attributes, batches and replies. Used for netfilter,
//! rtnetlink and generic netlink.
//!
//! The kernel processes a request during `send`, so replies are available when it returns and
//! nothing blocks. A batch is one datagram and one transaction.

use std::fmt;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, getsockname,
    netlink, recv, send, socket_with, sockopt,
};

/// The lengths of the netlink header and of the netfilter header after it.
const HEADER: usize = 16;
const FAMILY_HEADER: usize = 4;
/// The socket's receive buffer, for all responses to one request.
const ANSWERS: usize = 4 << 20;
/// The buffer for one response. An error response includes the request.
const ANSWER: usize = 128 << 10;

const F_REQUEST: u16 = 1;
/// `NLM_F_ACK`: request an acknowledgement.
pub const F_ACK: u16 = 4;
/// `NLM_F_REPLACE`: replace an existing object.
pub const F_REPLACE: u16 = 0x100;
/// `NLM_F_EXCL`: fail if the object exists.
pub const F_EXCL: u16 = 0x200;
/// `NLM_F_CREATE`.
pub const F_CREATE: u16 = 0x400;
/// `NLM_F_APPEND`: add to the end of the list.
pub const F_APPEND: u16 = 0x800;
/// `NLM_F_DUMP`: return all objects.
pub const F_DUMP: u16 = 0x300;
const F_NESTED: u16 = 0x8000;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;

/// Why a netlink request failed.
#[derive(Debug, thiserror::Error)]
pub enum NetfilterError {
    /// The socket cannot be opened, or cannot carry the request.
    #[error("netfilter's netlink: {0}")]
    Socket(#[source] Errno),
    /// The kernel rejected a message: its position in the batch, and the error.
    #[error("netfilter refused message {0}: {1}")]
    Refused(u32, #[source] Errno),
    /// The kernel's reply was lost, so the outcome is unknown.
    #[error("netfilter's reply was lost")]
    Unanswered,
}

impl NetfilterError {
    /// The errno without the batch position, so that it stays the same across attempts.
    pub(crate) fn errno_text(&self) -> String {
        std::error::Error::source(self).map_or_else(|| self.to_string(), ToString::to_string)
    }
}

/// A builder for a sequence of netlink messages.
#[derive(Debug, Default)]
pub struct Messages {
    bytes: Vec<u8>,
    count: u32,
    open: usize,
}

impl Messages {
    /// Bytes of the message under construction.
    pub fn length(&self) -> usize {
        self.bytes.len() - self.open
    }

    /// Begins a message of netfilter; `subsystem << 8 | type`.
    pub fn begin(&mut self, kind: u16, flags: u16, family: u8, resource: u16) {
        let [high, low] = resource.to_be_bytes();
        self.begin_with(kind, flags, &[family, 0, high, low]);
    }

    /// Begins a message whose family has a header of its own.
    pub fn begin_with(&mut self, kind: u16, flags: u16, header: &[u8]) {
        self.open = self.bytes.len();
        self.bytes.extend([0; 4]);
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend((F_REQUEST | flags).to_ne_bytes());
        self.bytes.extend(self.count.to_ne_bytes());
        self.bytes.extend([0; 4]);
        self.bytes.extend(header);
        self.pad();
        self.count += 1;
    }

    /// Ends the message.
    pub fn end(&mut self) {
        let length = u32::try_from(self.length()).expect("a message is far below 4 GiB");
        self.bytes[self.open..self.open + 4].copy_from_slice(&length.to_ne_bytes());
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }

    /// Appends an attribute.
    pub fn put(&mut self, kind: u16, value: &[u8]) {
        let length = u16::try_from(value.len() + 4).expect("an attribute is below 64 KiB");
        self.bytes.extend(length.to_ne_bytes());
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend(value);
        self.pad();
    }

    /// Appends already encoded attributes.
    pub fn raw(&mut self, attributes: &[u8]) {
        self.bytes.extend(attributes);
    }

    /// Appends a NUL-terminated string.
    pub fn text(&mut self, kind: u16, text: impl fmt::Display) {
        self.put(kind, format!("{text}\0").as_bytes());
    }

    /// Appends a number in network byte order, which netfilter uses throughout.
    pub fn number(&mut self, kind: u16, number: u32) {
        self.put(kind, &number.to_be_bytes());
    }

    /// Appends a nested attribute.
    pub fn nest(&mut self, kind: u16, inner: impl FnOnce(&mut Self)) {
        let start = self.open_nest(kind);
        inner(self);
        self.close_nest(start);
    }

    /// Begins a nested attribute and returns its offset.
    pub fn open_nest(&mut self, kind: u16) -> usize {
        let start = self.bytes.len();
        self.bytes.extend([0; 2]);
        self.bytes.extend((kind | F_NESTED).to_ne_bytes());
        start
    }

    /// Ends what [`Messages::open_nest`] began.
    pub fn close_nest(&mut self, start: usize) {
        let length = u16::try_from(self.bytes.len() - start).expect("lists are cut below 64 KiB");
        self.bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
    }

    /// Begins a batch for a subsystem.
    pub fn begin_batch(&mut self, subsystem: u16) {
        self.begin(BATCH_BEGIN, 0, 0, subsystem);
        self.end();
    }

    /// Ends a batch, requesting an acknowledgement for its last message.
    pub fn end_batch(&mut self, subsystem: u16) {
        let flags = self.open + 6;
        let with_ack = u16::from_ne_bytes([self.bytes[flags], self.bytes[flags + 1]]) | F_ACK;
        self.bytes[flags..flags + 2].copy_from_slice(&with_ack.to_ne_bytes());
        self.begin(BATCH_END, 0, 0, subsystem);
        self.end();
    }

    /// Splits a whole batch into batches of about `limit` bytes.
    pub(crate) fn split_batch(&self, subsystem: u16, limit: usize) -> Vec<Self> {
        let mut parts: Vec<Self> = Vec::new();
        let requests =
            messages(&self.bytes).filter(|it| ![BATCH_BEGIN, BATCH_END].contains(&it.kind));
        for Message { kind, flags, body, .. } in requests {
            if parts.last().is_none_or(|part| part.bytes.len() > limit) {
                parts.push_mut(Self::default()).begin_batch(subsystem);
            }
            let part = parts.last_mut().expect("there is at least one");
            part.begin_with(kind, flags, body);
            part.end();
        }
        parts.iter_mut().for_each(|part| part.end_batch(subsystem));
        parts
    }

    /// The encoded messages.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Attributes of a message or of an attribute: (kind, value).
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let (head, rest) = bytes.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]])).checked_sub(4)?;
        let value = rest.get(..length)?;
        bytes = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([head[2], head[3]]) & !F_NESTED, value))
    })
}

/// The value of the first attribute of a kind.
pub fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

/// One message of a datagram.
pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    flags: u16,
    sequence: u32,
    /// In a notification, the port of the socket whose request caused it.
    pub(crate) port: u32,
    /// The payload after the header.
    pub(crate) body: &'a [u8],
}

/// The messages of a datagram.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let (head, _) = bytes.split_first_chunk::<HEADER>()?;
        let length = u32::from_ne_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        let sequence = u32::from_ne_bytes([head[8], head[9], head[10], head[11]]);
        let port = u32::from_ne_bytes([head[12], head[13], head[14], head[15]]);
        let [kind, flags] = [4, 6].map(|at| u16::from_ne_bytes([head[at], head[at + 1]]));
        Some(Message { kind, flags, sequence, port, body })
    })
}

pub(crate) fn plain_socket(protocol: Option<Protocol>) -> Result<OwnedFd, NetfilterError> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)
        .map_err(NetfilterError::Socket)
}

/// A non-blocking netlink socket with room for large answers.
pub(crate) fn open_socket(protocol: Option<Protocol>) -> Result<OwnedFd, NetfilterError> {
    let fd = plain_socket(protocol)?;
    // A user namespace gets at most `net.core.rmem_max`.
    sockopt::set_socket_recv_buffer_size_force(&fd, ANSWERS)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&fd, ANSWERS))
        .map_err(NetfilterError::Socket)?;
    Ok(fd)
}

/// A socket to netfilter, in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    room: usize,
    header: usize,
}

impl From<Socket> for OwnedFd {
    fn from(socket: Socket) -> Self {
        socket.fd
    }
}

impl Socket {
    /// Opens a netfilter socket.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`].
    pub fn open() -> Result<Self, NetfilterError> {
        Self::to(Some(netlink::NETFILTER), FAMILY_HEADER)
    }

    /// Opens an rtnetlink socket. Its payloads begin with the family's header.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`].
    pub(crate) fn open_route() -> Result<Self, NetfilterError> {
        // The default buffers suffice for single requests, and larger ones need CAP_NET_ADMIN.
        plain_socket(None).map(Self::of)
    }

    /// Wraps a socket for small requests, whose payloads begin with the family's header.
    pub(crate) fn of(fd: OwnedFd) -> Self {
        Self { fd, room: usize::MAX, header: 0 }
    }

    /// Opens a generic netlink socket, whose family IDs must be looked up. Its payloads are
    /// attributes.
    ///
    /// # Errors
    /// [`NetfilterError::Socket`].
    pub fn open_generic() -> Result<Self, NetfilterError> {
        Self::to(Some(netlink::GENERIC), FAMILY_HEADER)
    }

    fn to(protocol: Option<Protocol>, header: usize) -> Result<Self, NetfilterError> {
        Ok(Self { fd: open_socket(protocol)?, room: 0, header })
    }

    /// The socket's netlink port; it gets one if it has sent nothing yet.
    pub(crate) fn port(&self) -> Result<u32, NetfilterError> {
        let port = || Ok(netlink::SocketAddrNetlink::try_from(getsockname(&self.fd)?)?.pid());
        let bound = port().and_then(|known| match known {
            0 => bind(&self.fd, &netlink::SocketAddrNetlink::new(0, 0)).and_then(|()| port()),
            _ => Ok(known),
        });
        bound.map_err(NetfilterError::Socket)
    }

    /// Sends the messages together and reads the replies; all but acknowledgements go to `each`.
    ///
    /// # Errors
    /// [`NetfilterError`]; in a user namespace, `EMSGSIZE` beyond twice `net.core.wmem_max`.
    pub fn exchange(
        &mut self,
        messages: &Messages,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), NetfilterError> {
        let length = messages.bytes.len();
        // The batch is one datagram, which must fit into the send buffer.
        if length + 4096 > self.room {
            self.room = length * 2 + 4096;
            sockopt::set_socket_send_buffer_size_force(&self.fd, self.room)
                .or_else(|_| sockopt::set_socket_send_buffer_size(&self.fd, self.room))
                .map_err(NetfilterError::Socket)?;
        }
        send(&self.fd, &messages.bytes, SendFlags::empty()).map_err(NetfilterError::Socket)?;

        let mut buffer = vec![0; ANSWER];
        let mut refused = None;
        let mut is_answered = false;
        while self.receive(&mut buffer, &mut refused, &mut each)? {
            is_answered = true;
        }

        match (refused, is_answered) {
            (Some((position, errno)), _) => Err(NetfilterError::Refused(position, errno)),
            (None, true) => Ok(()),
            (None, false) => Err(NetfilterError::Unanswered),
        }
    }

    /// Reads until a response arrives; false if there is nothing more.
    fn receive(
        &self,
        buffer: &mut [u8],
        refused: &mut Option<(u32, Errno)>,
        each: &mut impl FnMut(&[u8]),
    ) -> Result<bool, NetfilterError> {
        loop {
            let length = match recv(&self.fd, &mut *buffer, RecvFlags::empty()) {
                Ok((length, _)) => length,
                Err(Errno::AGAIN) => return Ok(false),
                Err(Errno::INTR) => continue,
                Err(Errno::NOBUFS) => return Err(NetfilterError::Unanswered),
                Err(errno) => return Err(NetfilterError::Socket(errno)),
            };

            let mut is_answered = false;
            for Message { kind, sequence, body, .. } in messages(&buffer[..length]) {
                match kind {
                    NLMSG_ERROR | NLMSG_DONE => {
                        let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                        if code != 0 {
                            refused.get_or_insert((sequence, Errno::from_raw_os_error(-code)));
                        }
                        is_answered = true;
                    }
                    _ => each(body.get(self.header..).unwrap_or_default()),
                }
            }
            if is_answered {
                return Ok(true);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_messages_round_trip() {
        let mut written = Messages::default();
        written.begin(0x0a03, F_CREATE, 1, 0);
        written.text(3, "chain");
        written.nest(4, |inner| {
            inner.number(1, 2);
            inner.put(2, &[7]);
        });
        written.end();

        let Message { kind, sequence, body, .. } =
            messages(written.bytes()).next().expect("one message");
        assert_eq!((kind, sequence), (0x0a03, 0));
        let outer: Vec<_> = attributes(&body[FAMILY_HEADER..]).collect();
        assert_eq!(outer[0], (3, &b"chain\0"[..]));
        let inner: Vec<_> = attributes(outer[1].1).collect();
        assert_eq!(inner, [(1, &[0, 0, 0, 2][..]), (2, &[7][..])]);
    }

    #[test]
    fn malformed_netlink_bytes_end_the_iteration() {
        for bytes in [&[3, 0, 1, 0][..], &[9, 0, 1, 0, 1], &[1], &[4, 0]] {
            assert_eq!(attributes(bytes).count(), 0, "{bytes:?}");
        }
        assert_eq!(messages(&[255; 40]).count(), 0);
    }
}
