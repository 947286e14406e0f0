//! The client's side of a SPDY session: several streams over one link.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use knarr_kubectl_core::Result;
use knarr_os::sync::lock;
use knarr_wsstream::spdy::{self, Frame, Reader, Writer};
use tokio::sync::mpsc;

use super::link::{CHUNK, Link, PING_PERIOD};
use crate::api;

/// Upstream's limit for the creation of a stream.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A chunk of a stream, with the tag that the stream was opened with.
pub(crate) type Piece = (u8, Bytes);

/// A queue for the chunks of some streams. It closes when all of them have ended.
pub(crate) fn queue() -> (SyncSender<Piece>, Receiver<Piece>) {
    sync_channel(16)
}

struct Stream {
    reply: SyncSender<()>,
    output: Option<(u8, SyncSender<Piece>)>,
}

pub(crate) struct Session {
    link: mpsc::Sender<Bytes>,
    /// The header compressor and the next stream's id. Both require frames to be sent in order.
    opener: Mutex<(Writer, u32)>,
    streams: Mutex<BTreeMap<u32, Stream>>,
}

impl Session {
    /// The session, and the thread that ends when its connection does.
    pub(crate) fn start(Link { sender, receiver }: Link) -> (Arc<Self>, JoinHandle<()>) {
        let pings = sender.clone();
        api::spawn(async move {
            // A client's pings have odd ids.
            while pings.send(spdy::pong(1)).await.is_ok() {
                tokio::time::sleep(PING_PERIOD).await;
            }
        });

        let opener = Mutex::new((Writer::default(), 1));
        let session = Arc::new(Self { link: sender, opener, streams: Mutex::default() });

        let reading = session.clone();
        let thread = std::thread::spawn(move || {
            reading.read(receiver);
            lock(&reading.streams).clear();
        });
        (session, thread)
    }

    /// Opens a stream, whose bytes go to `output` with a tag.
    pub(crate) fn open(
        &self,
        headers: &[(&str, &str)],
        output: Option<(u8, SyncSender<Piece>)>,
    ) -> Result<u32> {
        let (reply, replied) = sync_channel(1);

        let mut opener = lock(&self.opener);
        let (writer, next_id) = &mut *opener;
        let id = *next_id;
        // A client's streams have odd ids.
        *next_id += 2;
        lock(&self.streams).insert(id, Stream { reply, output });
        let sent = self.send(writer.open(id, headers));
        drop(opener);

        let is_open = sent.is_ok() && replied.recv_timeout(REPLY_TIMEOUT).is_ok();
        if is_open { Ok(id) } else { Err("the server did not accept a stream".into()) }
    }

    pub(crate) fn write(&self, stream: u32, bytes: &[u8]) -> io::Result<()> {
        bytes.chunks(CHUNK).try_for_each(|chunk| self.send(spdy::data(stream, chunk, false)))
    }

    /// Ends our direction of a stream.
    pub(crate) fn finish(&self, stream: u32) {
        _ = self.send(spdy::data(stream, &[], true));
    }

    /// Ends both directions of a stream.
    pub(crate) fn reset(&self, stream: u32) {
        lock(&self.streams).remove(&stream);
        _ = self.send(spdy::reset(stream));
    }

    pub(crate) fn close(&self) {
        _ = self.send(Bytes::new());
    }

    fn send(&self, frame: Bytes) -> io::Result<()> {
        self.link.blocking_send(frame).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn read(&self, mut receiver: mpsc::Receiver<Bytes>) {
        let mut reader = Reader::default();
        while let Some(bytes) = receiver.blocking_recv() {
            reader.push(&bytes);
            loop {
                match reader.next() {
                    Ok(Some(frame)) => self.receive(frame),
                    Ok(None) => break,
                    Err(_) => return,
                }
            }
        }
    }

    fn receive(&self, frame: Frame) {
        match frame {
            Frame::Reply(id) => drop(lock(&self.streams).get(&id).map(|it| it.reply.try_send(()))),
            Frame::Data { stream, bytes, last } => {
                let output = lock(&self.streams).get(&stream).and_then(|it| it.output.clone());
                if let Some((tag, queue)) = output {
                    _ = queue.send((tag, bytes));
                }
                if last {
                    lock(&self.streams).remove(&stream);
                }
            }
            Frame::Reset(id) => drop(lock(&self.streams).remove(&id)),
            // Do not wait for queue space, which could deadlock both directions.
            Frame::Ping(id) if id % 2 == 0 => drop(self.link.try_send(spdy::pong(id))),
            Frame::Ping(_) | Frame::Open { .. } | Frame::GoAway | Frame::Other => {}
        }
    }
}
