//! Read-ahead for files, using direct I/O where available.
//!
//! Consumed buffers are reused, because faulting in fresh pages costs as much as reading into them.

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use crate::disk::Aligned;

/// A thread that reads the next buffer while the previous one is processed. Dropping this joins it.
#[derive(Debug)]
pub(crate) struct ReadAheadThread {
    /// The channels for filled buffers and for returning used ones.
    ends: Option<(Receiver<io::Result<Aligned>>, Sender<Aligned>)>,
    piece: Option<Aligned>,
    thread: Option<JoinHandle<()>>,
}

impl ReadAheadThread {
    /// Starts the thread, which calls `read` until that returns `None`.
    pub(crate) fn begin(
        mut read: impl FnMut(&mut Aligned) -> Option<io::Result<()>> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, pieces) = mpsc::channel();
        let (recycle, free) = mpsc::channel();

        // Two buffers circulate: the consumer returns each through `recycle`.
        let work = move || {
            for mut piece in [Aligned::default(), Aligned::default()].into_iter().chain(free) {
                let Some(result) = read(&mut piece) else { return };
                // The consumer may stop early.
                if sender.send(result.map(|()| piece)).is_err() {
                    return;
                }
            }
        };

        let thread = thread::Builder::new().name("knarr-read".into()).spawn(work)?;
        Ok(Self { ends: Some((pieces, recycle)), piece: None, thread: Some(thread) })
    }

    /// The next buffer, if any. The previous one is recycled.
    pub(crate) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        let Some((pieces, taken)) = &self.ends else { return Ok(None) };
        if let Some(piece) = self.piece.take() {
            // The thread has exited at the end of the input.
            let _ = taken.send(piece);
        }
        self.piece = pieces.recv().ok().transpose()?;
        Ok(self.piece.as_ref().map(Aligned::bytes))
    }
}

/// Joins the thread, so that it releases its files and the directory lock.
impl Drop for ReadAheadThread {
    fn drop(&mut self) {
        self.ends = None;
        if let Some(thread) = self.thread.take() {
            // A panic has already been reported.
            let _ = thread.join();
        }
    }
}
