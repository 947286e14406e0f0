//! Reading container logs (CRI format: `TIME STREAM F|P TEXT`), and following them as they grow.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use jiff::Timestamp;
use rustix::fs::inotify;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::watch;

use crate::query::Query;

/// Bytes read at a time.
const BLOCK: usize = 64 << 10;

/// core/v1 PodLogOptions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogOptions {
    /// Only the last lines.
    pub(crate) tail: Option<usize>,
    /// Only lines from this time on.
    pub(crate) since: Option<Timestamp>,
    /// Prefix each line with its time.
    pub(crate) timestamps: bool,
    /// `limitBytes`.
    pub(crate) limit: Option<usize>,
    /// Read the log of the container's previous instance.
    pub(crate) previous: bool,
    /// Continue until the container exits.
    pub(crate) follow: bool,
    /// Only this stream (`stdout`, `stderr`).
    pub(crate) stream: Option<&'static [u8]>,
}

impl LogOptions {
    pub(crate) fn parse(query: &Query, now: Timestamp) -> Self {
        let number = |key: &str| query.get(key).and_then(|value| value.parse().ok());
        let seconds = query.get("sinceSeconds").and_then(|value| value.parse().ok());
        let ago = seconds.map(jiff::SignedDuration::from_secs);
        let since = ago.and_then(|ago| now.saturating_sub(ago).ok());

        Self {
            tail: number("tailLines"),
            since: since.or_else(|| query.get("sinceTime")?.parse().ok()),
            timestamps: query.flag("timestamps"),
            limit: number("limitBytes"),
            previous: query.flag("previous"),
            follow: query.flag("follow"),
            stream: match query.get("stream") {
                Some("Stdout") => Some(b"stdout"),
                Some("Stderr") => Some(b"stderr"),
                _ => None,
            },
        }
    }
}

/// A log being read.
pub(crate) struct Log {
    path: PathBuf,
    file: File,
    options: LogOptions,
    /// An incomplete last line.
    rest: Vec<u8>,
    /// The previous record was partial, and the next one continues its line.
    is_mid_line: bool,
    bytes_left: usize,
    /// Remaining `tailLines`. Unlimited without that option, or with `follow`.
    records_left: usize,
}

impl Log {
    /// Opens a log at the position that the options select.
    ///
    /// # Errors
    /// File system errors.
    pub(crate) fn open(path: &Path, options: LogOptions) -> io::Result<Self> {
        let mut file = File::open(path)?;
        if let Some(lines) = options.tail {
            let offset = tail(&mut file, lines)?;
            file.seek(SeekFrom::Start(offset))?;
        }

        let left = options.limit.unwrap_or(usize::MAX);
        let records_left =
            if options.follow { usize::MAX } else { options.tail.unwrap_or(usize::MAX) };
        Ok(Self {
            path: path.to_owned(),
            file,
            options,
            rest: Vec::new(),
            is_mid_line: false,
            bytes_left: left,
            records_left,
        })
    }

    /// The next chunk of output; `None` if there is no more for now.
    ///
    /// # Errors
    /// File system errors.
    pub(crate) fn read(&mut self) -> io::Result<Option<Bytes>> {
        let mut out = Vec::new();
        while out.is_empty() && !self.is_done() {
            let before = self.rest.len();
            self.rest.resize(before + BLOCK, 0);
            let count = self.file.read(&mut self.rest[before..])?;
            self.rest.truncate(before + count);
            if count == 0 && !self.rotated()? {
                return Ok(None);
            }
            self.render(&mut out);
        }

        out.truncate(self.bytes_left);
        self.bytes_left -= out.len();
        Ok((!out.is_empty()).then(|| out.into()))
    }

    /// Switches to a new file at the path, and returns whether there was one.
    fn rotated(&mut self) -> io::Result<bool> {
        let Ok(next) = File::open(&self.path) else { return Ok(false) };
        let same =
            |a: &File, b: &File| Ok::<_, io::Error>(a.metadata()?.ino() == b.metadata()?.ino());
        if same(&next, &self.file)? {
            return Ok(false);
        }
        // Read what was written to the old file before the rotation.
        let Self { file, rest, .. } = self;
        file.read_to_end(rest)?;
        self.file = next;
        Ok(true)
    }

    /// Whether a limit has been reached.
    fn is_done(&self) -> bool {
        self.bytes_left == 0 || self.records_left == 0
    }

    /// Renders the complete lines read so far.
    fn render(&mut self, out: &mut Vec<u8>) {
        let rest = std::mem::take(&mut self.rest);
        let mut lines = rest.split_inclusive(|byte| *byte == b'\n').peekable();
        while let Some(line) = lines.next_if(|line| line.ends_with(b"\n")) {
            self.render_line(&line[..line.len() - 1], out);
        }
        self.rest = lines.next().unwrap_or_default().to_vec();
    }

    fn render_line(&mut self, line: &[u8], out: &mut Vec<u8>) {
        let Some(left) = self.records_left.checked_sub(1) else { return };
        self.records_left = left;

        let mut parts = line.splitn(4, |byte| *byte == b' ');
        let (Some(time), Some(stream), Some(tag)) = (parts.next(), parts.next(), parts.next())
        else {
            return;
        };
        if self.options.stream.is_some_and(|wanted| wanted != stream) || self.is_old(time) {
            return;
        }

        if self.options.timestamps && !self.is_mid_line {
            out.extend([time, b" "].concat());
        }
        out.extend_from_slice(parts.next().unwrap_or_default());
        self.is_mid_line = tag == b"P";
        if !self.is_mid_line {
            out.push(b'\n');
        }
    }

    fn is_old(&self, time: &[u8]) -> bool {
        let at = || std::str::from_utf8(time).ok()?.parse::<Timestamp>().ok();
        self.options.since.is_some_and(|since| at().is_none_or(|at| at < since))
    }
}

/// The offset of a file's last `lines` lines, found by reading backwards.
fn tail(file: &mut File, lines: usize) -> io::Result<u64> {
    let size = file.metadata()?.len();
    let mut end = size;
    let mut block = vec![0; BLOCK];
    let mut lines_found = 0;

    while end > 0 {
        let begin = end.saturating_sub(BLOCK as u64);
        let block = &mut block[..usize::try_from(end - begin).unwrap_or(BLOCK)];
        file.seek(SeekFrom::Start(begin))?;
        file.read_exact(block)?;

        for (index, byte) in block.iter().enumerate().rev() {
            let next_offset = begin + index as u64 + 1;
            // The final newline does not start another line.
            if *byte == b'\n' && next_offset != size {
                lines_found += 1;
            }
            if lines_found == lines {
                return Ok(next_offset);
            }
        }
        end = begin;
    }
    Ok(0)
}

/// An inotify watch for files that are written, created or moved into a directory.
pub(crate) fn watch_folder(folder: &Path) -> io::Result<pipe::Receiver> {
    let events =
        inotify::WatchFlags::MODIFY | inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO;
    watch_folder_for(folder, events)
}

/// An inotify watch for these events in a directory.
pub(crate) fn watch_folder_for(
    folder: &Path,
    events: inotify::WatchFlags,
) -> io::Result<pipe::Receiver> {
    let flags = inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK;
    let watcher = inotify::init(flags)?;
    inotify::add_watch(&watcher, folder, events)?;
    pipe::Receiver::from_owned_fd_unchecked(watcher)
}

/// A log that is followed while its container runs.
pub(crate) struct Follow {
    log: Log,
    /// Notifies of changes in the log's directory.
    inotify: pipe::Receiver,
    /// Notifies of container exits.
    exits: watch::Receiver<u64>,
}

impl Follow {
    /// # Errors
    /// The folder cannot be watched.
    pub(crate) fn new(log: Log, exits: watch::Receiver<u64>) -> io::Result<Self> {
        let folder = log.path.parent().unwrap_or(Path::new("/"));
        Ok(Self { inotify: watch_folder(folder)?, log, exits })
    }

    /// The next chunk; `None` once the container has exited and the log is drained. `runs` checks
    /// the container.
    pub(crate) async fn next<F>(&mut self, runs: impl Fn() -> F) -> Option<Bytes>
    where
        F: Future<Output = bool>,
    {
        loop {
            self.exits.mark_unchanged();
            // Check before reading: if it has exited, its last output is already in the file.
            let running = runs().await;
            match self.log.read() {
                Ok(Some(bytes)) => return Some(bytes),
                Ok(None) if running && !self.log.is_done() => {}
                Ok(None) | Err(_) => return None,
            }

            let mut events = [0; 4096];
            tokio::select! {
                read = self.inotify.read(&mut events) => drop(read.ok()?),
                changed = self.exits.changed() => changed.ok()?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn read(path: &Path, query: &str) -> String {
        let now: Timestamp = "2026-01-01T00:00:05Z".parse().expect("a time");
        let options = LogOptions::parse(&Query::parse(query), now);
        let mut log = Log::open(path, options).expect("opened");
        let mut text = Vec::new();
        while let Some(bytes) = log.read().expect("read") {
            text.extend_from_slice(&bytes);
        }
        String::from_utf8(text).expect("text")
    }

    #[test]
    fn log_options_select_tail_since_limit_and_stream() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("0.log");
        std::fs::write(
            &path,
            "2026-01-01T00:00:01.000000001Z stdout F one\n\
             2026-01-01T00:00:02Z stderr P tw\n2026-01-01T00:00:02Z stderr F o\n\
             2026-01-01T00:00:03Z stdout F \n2026-01-01T00:00:04Z stdout F four x\n",
        )
        .expect("written");

        let shown = |query: &str| read(&path, query);
        assert_eq!(shown(""), "one\ntwo\n\nfour x\n");
        assert_eq!(shown("tailLines=1"), "four x\n");
        assert_eq!(shown("tailLines=2"), "\nfour x\n");
        assert_eq!(shown("tailLines=0"), "");
        assert_eq!(shown("tailLines=100"), "one\ntwo\n\nfour x\n");
        assert_eq!(shown("sinceSeconds=2"), "\nfour x\n");
        assert_eq!(shown("limitBytes=5"), "one\nt");
        assert_eq!(shown("timestamps=true&tailLines=1"), "2026-01-01T00:00:04Z four x\n");
        assert_eq!(shown("sinceTime=2026-01-01T00%3A00%3A04Z"), "four x\n");
        assert_eq!(shown("stream=Stderr"), "two\n");
        assert_eq!(shown("stream=Stdout"), "one\n\nfour x\n");
    }

    #[test]
    fn tail_keeps_its_length_while_the_log_grows() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let add = |text| writeln!(&file, "2026-01-01T00:00:01Z stdout F {text}").expect("written");
        for (tail, follow, expected) in
            [(1, false, "old\n"), (0, false, ""), (1, true, "old\nnew\n")]
        {
            add("old");
            let options = LogOptions { tail: Some(tail), follow, ..LogOptions::default() };
            let mut log = Log::open(file.path(), options).expect("opened");
            add("new");
            assert_eq!(log.read().expect("read").unwrap_or_default(), expected);
            assert_eq!(log.read().expect("read"), None);
        }
    }

    #[test]
    fn tail_of_a_long_log_is_found_from_its_end() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("0.log");
        let line = |at: usize| format!("2026-01-01T00:00:01Z stdout F {at:0100}\n");
        std::fs::write(&path, (0..2000).map(line).collect::<String>()).expect("written");
        let text = read(&path, "tailLines=1500");
        assert_eq!(text.lines().count(), 1500);
        assert_eq!(text.lines().next(), Some(format!("{:0100}", 500).as_str()));
    }

    #[tokio::test]
    async fn followed_log_is_complete_across_rotation_and_container_exit() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("0.log");
        let line = |text: &str| format!("2026-01-01T00:00:01Z stdout F {text}\n");
        std::fs::write(&path, line("one")).expect("written");

        let (exited, exits) = watch::channel(0);
        let log = Log::open(&path, LogOptions::default()).expect("opened");
        let mut follow = Follow::new(log, exits).expect("followed");
        let running = std::sync::atomic::AtomicBool::new(true);
        let runs = async || running.load(std::sync::atomic::Ordering::SeqCst);
        assert_eq!(follow.next(&runs).await.as_deref(), Some(&b"one\n"[..]));

        let mut file = File::options().append(true).open(&path).expect("opened");
        let (got, ()) = tokio::join!(follow.next(&runs), async {
            tokio::task::yield_now().await;
            file.write_all(line("two").as_bytes()).expect("written");
        });
        assert_eq!(got.as_deref(), Some(&b"two\n"[..]));

        // The old file gets more output after it has been rotated.
        std::fs::rename(&path, dir.path().join("0.log.old")).expect("renamed");
        std::fs::write(&path, line("four")).expect("written");
        file.write_all(line("three").as_bytes()).expect("written");
        let mut text = follow.next(&runs).await.expect("more").to_vec();
        text.extend(follow.next(&runs).await.unwrap_or_default());
        assert_eq!(String::from_utf8_lossy(&text), "three\nfour\n");

        let (end, ()) = tokio::join!(follow.next(&runs), async {
            tokio::task::yield_now().await;
            running.store(false, std::sync::atomic::Ordering::SeqCst);
            exited.send_modify(|count| *count += 1);
        });
        assert_eq!(end, None);
    }
}
