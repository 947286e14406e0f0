//! `/logs/`: serves the files under the machine's log directory, for `kubectl get --raw
//! /api/v1/nodes/NODE/proxy/logs/`.
//!
//! A Pod may write there (`hostPath`), so symbolic links cannot lead outside that directory.

use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use futures_util::stream;
use hyper::body::Frame;
use knarr_mount::beneath;
use rustix::fs::{CWD, Dir, FileType, Mode, OFlags, ResolveFlags};

use crate::agent::blocking;
use crate::serve::{Answer, answer, body};

const PIECE: usize = 64 << 10;

/// A file or a directory listing.
enum LogEntry {
    Folder(Vec<String>),
    File(File),
}

/// A file's content, or a directory listing.
pub(crate) async fn read(folder: &Path, path: &str) -> Answer {
    let folder = folder.to_owned();
    let path = path.trim_matches('/').to_owned();

    match blocking(move || open(&folder, &path)).await {
        Ok(LogEntry::Folder(names)) => {
            let line = |name: &String| format!("<a href=\"{0}\">{0}</a>\n", escaped(name));
            let lines: String = names.iter().map(line).collect();
            let mut page = answer(200, format!("<pre>\n{lines}</pre>\n"));
            let html = http::HeaderValue::from_static("text/html; charset=utf-8");
            page.headers_mut().insert(http::header::CONTENT_TYPE, html);
            page
        }
        Ok(LogEntry::File(file)) => content(file, ()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            answer(404, "404 page not found\n")
        }
        Err(error) => answer(403, format!("{error}\n")),
    }
}

/// Streams a file; `held` is dropped when it is sent.
pub(crate) fn content(file: File, held: impl Send + 'static) -> Answer {
    body(stream::unfold((file, held), |(mut file, held)| async {
        let (piece, file) = blocking(move || {
            let mut piece = vec![0; PIECE];
            let length = file.read(&mut piece).unwrap_or(0);
            piece.truncate(length);
            (piece, file)
        })
        .await;
        (!piece.is_empty()).then(|| (Ok(Frame::data(Bytes::from(piece))), (file, held)))
    }))
}

fn escaped(name: &str) -> String {
    name.replace('&', "&amp;").replace('"', "&#34;").replace('<', "&lt;").replace('>', "&gt;")
}

fn open(folder: &Path, path: &str) -> io::Result<LogEntry> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let root = rustix::fs::openat(CWD, folder, flags | OFlags::DIRECTORY, Mode::empty())?;
    let path = if path.is_empty() { "." } else { path };
    let limit = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = beneath::resolve(&root, path, flags, limit)?;
    match FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) {
        FileType::Directory => names(Dir::read_from(&found)?).map(LogEntry::Folder),
        FileType::RegularFile => Ok(LogEntry::File(File::from(found))),
        _ => Err(io::Error::other("neither a file nor a directory")),
    }
}

/// The sorted entry names, with a trailing slash for directories.
fn names(dir: Dir) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in dir {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy();
        if !matches!(&*name, "." | "..") {
            let is_dir = entry.file_type() == FileType::Directory;
            names.push(if is_dir { format!("{name}/") } else { name.into_owned() });
        }
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn node_log_paths_cannot_escape_the_log_directory() {
        let dir = tempfile::tempdir().expect("a folder");
        let logs = dir.path().join("log");
        std::fs::create_dir_all(logs.join("apt")).expect("made");
        std::fs::write(dir.path().join("secret"), "x").expect("written");
        std::fs::write(logs.join("messages"), "hello\n").expect("written");
        std::os::unix::fs::symlink("../secret", logs.join("link")).expect("made");

        let read = async |path: &str| {
            let answer = read(&logs, path).await;
            let code = answer.status().as_u16();
            let bytes = answer.into_body().collect().await.expect("no error").to_bytes();
            (code, String::from_utf8_lossy(&bytes).into_owned())
        };

        assert_eq!(read("/messages").await, (200, "hello\n".to_owned()));
        let (code, page) = read("/").await;
        assert!(code == 200 && page.contains("<a href=\"apt/\">apt/</a>"), "{page}");
        assert_eq!(read("/link").await.0, 404);
        assert_eq!(read("/../secret").await.0, 404);
    }
}
