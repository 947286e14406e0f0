//! Messages between two processes over a Unix stream socket.
//!
//! A frame is the lengths of its message and its payload (four bytes each, big-endian), one byte
//! that is 1 if a descriptor comes with it, the message as JSON, and the payload. Releases talk to
//! each other in this format.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use bytes::{Buf as _, Bytes, BytesMut};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;

const HEADER_BYTES: usize = 9;
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// More than any object, and any page of metrics.
const MAX_PAYLOAD_BYTES: usize = 64 << 20;
const READ_BYTES: usize = 16 << 10;
/// One of the current frame, and one of a later frame in the same read.
const MAX_QUEUED_DESCRIPTORS: usize = 2;

/// A received message with its attachments.
#[derive(Debug)]
pub struct Frame<T> {
    /// The message.
    pub message: T,
    /// Opaque bytes; mostly none.
    pub payload: Bytes,
    /// A descriptor of the sender.
    pub descriptor: Option<OwnedFd>,
}

/// One end of a connection.
#[derive(Debug)]
pub struct Channel {
    stream: UnixStream,
    received: BytesMut,
    descriptors: VecDeque<OwnedFd>,
}

impl Channel {
    /// Wraps a connected socket.
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, true)?;
        let stream = UnixStream::from_std(socket.into())?;

        Ok(Self { stream, received: BytesMut::new(), descriptors: VecDeque::new() })
    }

    /// A new connection, and the socket for its other end.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (local, remote) = std::os::unix::net::UnixStream::pair()?;
        Ok((Self::new(local.into())?, remote.into()))
    }

    /// Sends a message. If this is cancelled, the channel must be dropped.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, &[], None).await
    }

    /// As [`Self::send`], with attachments.
    pub async fn send_with(
        &mut self,
        message: &impl Serialize,
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.write(&serde_json::to_vec(message)?, payload, descriptor).await
    }

    async fn write(
        &mut self,
        message: &[u8],
        payload: &[u8],
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        check_lengths(message.len(), payload.len())?;
        let lengths = [message, payload].map(|part| (part.len() as u32).to_be_bytes());
        let has_descriptor = [u8::from(descriptor.is_some())];
        let frame = [lengths.as_flattened(), &has_descriptor, message, payload].concat();

        // The descriptor travels with the first bytes; the rest is an ordinary write.
        let send_start = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if descriptor.is_some() {
                control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
            }
            Ok(sendmsg(&self.stream, &[IoSlice::new(&frame)], &mut control, SendFlags::NOSIGNAL)?)
        };
        let sent = self.stream.async_io(Interest::WRITABLE, send_start).await?;

        self.stream.write_all(&frame[sent..]).await
    }

    /// Waits for the next frame. Cancel safe.
    ///
    /// # Errors
    /// `UnexpectedEof` if the other end is closed.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Frame<T>> {
        loop {
            if let Some(Frame { message, payload, descriptor }) = self.take_frame()? {
                let message = serde_json::from_slice(&message)?;
                return Ok(Frame { message, payload, descriptor });
            }
            self.read().await?;
        }
    }

    /// Ends this direction. The other stays open.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        self.stream.shutdown().await
    }

    /// Waits until the other end is closed, and discards what it sends. Cancel safe.
    pub async fn closed(&mut self) {
        while self.receive::<serde::de::IgnoredAny>().await.is_ok() {}
    }

    fn take_frame(&mut self) -> io::Result<Option<Frame<BytesMut>>> {
        let Some(mut header) = self.received.get(..HEADER_BYTES) else { return Ok(None) };
        let message_length = header.get_u32() as usize;
        let payload_length = header.get_u32() as usize;
        let has_descriptor = header.get_u8() == 1;

        check_lengths(message_length, payload_length)?;
        if self.received.len() < HEADER_BYTES + message_length + payload_length {
            return Ok(None);
        }

        self.received.advance(HEADER_BYTES);
        let message = self.received.split_to(message_length);
        let payload = self.received.split_to(payload_length).freeze();
        if self.received.is_empty() {
            // An idle channel holds no memory.
            self.received = BytesMut::new();
        }

        let descriptor = has_descriptor.then(|| self.descriptors.pop_front()).flatten();
        if has_descriptor && descriptor.is_none() {
            return Err(io::Error::other("failed to receive a descriptor: too many open files"));
        }
        Ok(Some(Frame { message, payload, descriptor }))
    }

    async fn read(&mut self) -> io::Result<()> {
        let Self { stream, received, descriptors } = self;
        let read = || {
            let mut buffer = [0; READ_BYTES];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let parts = &mut [IoSliceMut::new(&mut buffer)];
            let length = recvmsg(&*stream, parts, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;

            received.extend_from_slice(&buffer[..length]);
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(passed) = message {
                    descriptors.extend(passed);
                }
            }
            Ok(length)
        };

        if stream.async_io(Interest::READABLE, read).await? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the process has ended"));
        }
        if descriptors.len() > MAX_QUEUED_DESCRIPTORS {
            return Err(io::Error::other("received descriptors that belong to no message"));
        }
        Ok(())
    }
}

fn check_lengths(message: usize, payload: usize) -> io::Result<()> {
    if message > MAX_MESSAGE_BYTES || payload > MAX_PAYLOAD_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too large"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;

    use knarr_random_core::Random;

    use super::*;

    #[tokio::test]
    async fn frames_of_seeded_sizes_keep_their_payloads_and_descriptors() {
        let mut random = Random(1);
        let mut size = || (random.below(1 << 19) >> random.below(20)) as usize;
        let sizes: Vec<usize> = (0..200).map(|_| size()).collect();
        let (mut sender, other) = Channel::pair().unwrap();
        let mut receiver = Channel::new(other).unwrap();

        let send = async {
            for size in &sizes {
                let pipe = (size % 2 == 0).then(|| io::pipe().unwrap().0);
                let inode = pipe.as_ref().map(|pipe| rustix::fs::fstat(pipe).unwrap().st_ino);
                let descriptor = pipe.as_ref().map(|pipe| pipe.as_fd());
                sender.send_with(&inode, &vec![*size as u8; *size], descriptor).await.unwrap();
            }
        };
        let receive = async {
            for size in &sizes {
                let frame = receiver.receive::<Option<u64>>().await.unwrap();
                let inode = frame.descriptor.map(|it| rustix::fs::fstat(it).unwrap().st_ino);
                assert_eq!(inode, frame.message);
                assert!(frame.payload == vec![*size as u8; *size]);
            }
        };
        tokio::join!(send, receive);
    }

    #[tokio::test]
    async fn documented_format_is_read_and_an_oversized_frame_is_refused() {
        let (mut receiver, other) = Channel::pair().unwrap();
        rustix::io::write(&other, b"\0\0\0\x01\0\0\0\x02\x007ab\0\0\0\x01\xff\0\0\0\0").unwrap();

        let frame = receiver.receive::<u8>().await.unwrap();
        assert_eq!((frame.message, &frame.payload[..]), (7, &b"ab"[..]));
        assert_eq!(receiver.receive::<u8>().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
