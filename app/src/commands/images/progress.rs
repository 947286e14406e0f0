//! Shows pull progress: a bar per layer on a terminal, otherwise a line per finished layer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_images::{Progress, Stage, Watcher};
use knarr_sync::lock;

const FRAME: Duration = Duration::from_millis(100);
const WIDTH: u64 = 30;

/// The size and stage of each layer, in order of first appearance.
#[derive(Default)]
struct Layers {
    order: Vec<String>,
    known: BTreeMap<String, (u64, Stage)>,
    /// The number of lines that the next frame overwrites.
    drawn: usize,
}

/// Shows a pull on standard error.
#[derive(Clone, Default)]
pub(crate) struct Display(Arc<Mutex<Layers>>);

impl Display {
    /// The progress callback for the puller.
    pub(crate) fn watcher(&self) -> Watcher {
        let layers = self.0.clone();
        let terminal = std::io::stderr().is_terminal();
        Arc::new(move |news: Progress<'_>| {
            let mut layers = lock(&layers);
            if !layers.known.contains_key(news.digest) {
                layers.order.push(news.digest.to_owned());
            }
            layers.known.insert(news.digest.to_owned(), (news.size, news.stage));
            if !terminal && matches!(news.stage, Stage::Done | Stage::Present) {
                eprintln!("{}", line(news.digest, news.size, news.stage));
            }
        })
    }

    /// Redraws the progress bars if standard error is a terminal. Never returns.
    pub(crate) async fn draw(&self) -> Infallible {
        if !std::io::stderr().is_terminal() {
            return std::future::pending().await;
        }
        loop {
            self.frame();
            tokio::time::sleep(FRAME).await;
        }
    }

    /// Draws the final frame.
    pub(crate) fn last(&self) {
        if std::io::stderr().is_terminal() {
            self.frame();
        }
    }

    fn frame(&self) {
        let mut layers = lock(&self.0);
        let mut text = String::new();
        if layers.drawn > 0 {
            // Writing to a String does not fail.
            let _ = write!(text, "\x1b[{}A", layers.drawn);
        }
        for digest in &layers.order {
            let (size, stage) = layers.known[digest];
            let _ = writeln!(text, "\r\x1b[K{}", line(digest, size, stage));
        }
        layers.drawn = layers.order.len();
        // A terminal that went away is no reason to stop.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}

fn line(digest: &str, size: u64, stage: Stage) -> String {
    let name: String = digest.trim_start_matches("sha256:").chars().take(12).collect();
    let total = size as f64 / 1e6;
    match stage {
        Stage::Waiting => format!("{name} waiting"),
        Stage::Downloading(length) => {
            let filled = (length.min(size) * WIDTH).checked_div(size).unwrap_or(WIDTH) as usize;
            let (bar, rest) = ("=".repeat(filled), " ".repeat(WIDTH as usize - filled));
            format!("{name} [{bar}{rest}] {:.1}/{total:.1} MB", length as f64 / 1e6)
        }
        Stage::Unpacking => format!("{name} unpacking"),
        Stage::Done => format!("{name} done, {total:.1} MB"),
        Stage::Present => format!("{name} already present"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bar_fills_without_overflowing() {
        let bar = |length, size| line("sha256:0123456789abcdef", size, Stage::Downloading(length));
        assert!(bar(0, 100).starts_with("0123456789ab [   "));
        assert!(bar(50, 100).contains(&format!("[{}{}]", "=".repeat(15), " ".repeat(15))));
        assert!(bar(200, 100).contains(&"=".repeat(30)));
        assert!(bar(0, 0).contains(&"=".repeat(30)), "nothing to fetch is all fetched");
    }
}
