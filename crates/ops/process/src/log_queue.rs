//! Standard error behind a bounded queue, so that a stalled disk or pipe does not stop traffic.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

const MAX_QUEUED_BYTES: usize = 4 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static QUEUE: OnceLock<Sender<Vec<u8>>> = OnceLock::new();
static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
static DROPPED_LINES: AtomicUsize = AtomicUsize::new(0);

/// Standard error. It is written directly unless [`start`] was called.
pub struct Output;

impl Write for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the thread that writes the queue.
pub fn start() -> io::Result<()> {
    let (sender, lines) = channel::<Vec<u8>>();
    std::thread::Builder::new().name("log".into()).spawn(move || {
        for line in lines {
            io::stderr().write_all(&line).ok();

            let is_last = QUEUED_BYTES.fetch_sub(line.len(), Ordering::Relaxed) == line.len();
            if is_last && let lines @ 1.. = DROPPED_LINES.swap(0, Ordering::Relaxed) {
                tracing::warn!(lines, "dropped log lines while the log was not writable");
            }
        }
    })?;

    QUEUE.get_or_init(|| sender);
    Ok(())
}

/// A failure is ignored: there is no other place to report it.
pub fn write_line(line: &[u8]) {
    let Some(queue) = QUEUE.get() else {
        io::stderr().write_all(line).ok();
        return;
    };

    if QUEUED_BYTES.load(Ordering::Relaxed) > MAX_QUEUED_BYTES {
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    } else {
        QUEUED_BYTES.fetch_add(line.len(), Ordering::Relaxed);
        queue.send(line.to_vec()).ok();
    }
}

/// Waits briefly until the queue is written.
pub fn flush() {
    let began = Instant::now();
    while QUEUED_BYTES.load(Ordering::Relaxed) > 0 && began.elapsed() < FLUSH_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
}
