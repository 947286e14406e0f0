//! Standard input, output and error.

use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::sync::{LazyLock, Mutex};

use knarr_kubeconfig::{Host, System};
use knarr_kubectl_core::Result;
use knarr_os::sync::lock;
use knarr_printers_core::colour;
use knarr_printers_core::terminal::escape_all;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcsetattr};

use crate::files::cause;

/// The exit code of a process that `SIGPIPE` ends.
const BROKEN_PIPE: i32 = 128 + 13;

pub(crate) static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// The terminal's settings, while it is in raw mode.
pub(crate) static SAVED_TERMINAL: Mutex<Option<Termios>> = Mutex::new(None);

/// A standard stream that waits even if another process has made it non-blocking.
pub(crate) struct Blocking<T>(pub(crate) T);

impl<T: AsFd> Blocking<T> {
    fn retry(
        &self,
        ready: PollFlags,
        mut call: impl FnMut(&T) -> rustix::io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match call(&self.0) {
                Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&self.0, ready)], None),
                Err(Errno::INTR) => {}
                done => return Ok(done?),
            }
        }
    }
}

impl<T: AsFd> Read for Blocking<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, |stream| rustix::io::read(stream, &mut *buffer))
    }
}

impl<T: AsFd> Write for Blocking<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, |stream| rustix::io::write(stream, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn restore_terminal() {
    if let Some(saved) = lock(&SAVED_TERMINAL).take() {
        _ = tcsetattr(io::stdin(), OptionalActions::Now, &saved);
    }
}

/// Ends the process, and leaves the terminal as it was.
pub(crate) fn exit(code: i32) -> ! {
    restore_terminal();
    std::process::exit(code)
}

/// Writes bytes to standard output as they are. The process ends if that fails.
pub(crate) fn write(bytes: &[u8]) {
    match Blocking(io::stdout().lock()).write_all(bytes) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => exit(BROKEN_PIPE),
        Err(error) => {
            note(format!("error: write /dev/stdout: {}", cause(&error)));
            exit(1);
        }
    }
}

/// Writes text to standard output. A terminal gets no control characters.
pub(crate) fn print(text: &str) {
    print_bytes(text.as_bytes());
}

/// Like [`print()`], for output that may be binary, which a pipe gets unchanged.
pub(crate) fn print_bytes(bytes: &[u8]) {
    if *IS_TERMINAL {
        write(escape_all(&String::from_utf8_lossy(bytes)).as_bytes())
    } else {
        write(bytes)
    }
}

/// As [`print`], with colours on a terminal.
pub(crate) fn print_coloured(text: &str, paint: fn(&str) -> String) {
    if *IS_TERMINAL { write(for_terminal(text, paint).as_bytes()) } else { write(text.as_bytes()) }
}

fn for_terminal(text: &str, paint: fn(&str) -> String) -> String {
    let [no_color, term] = ["NO_COLOR", "TERM"].map(|name| System.variable(name));
    let text = escape_all(text);
    if colour::is_wanted(no_color.as_deref(), term.as_deref()) { paint(&text) } else { text }
}

/// Writes a line to standard output.
pub(crate) fn line(text: impl AsRef<str>) {
    print(&format!("{}\n", text.as_ref()));
}

/// Writes bytes to standard error as they are.
pub(crate) fn write_error(bytes: &[u8]) {
    _ = Blocking(io::stderr().lock()).write_all(bytes);
}

/// Writes a line to standard error. A terminal gets no control characters.
pub(crate) fn note(text: impl AsRef<str>) {
    let line = format!("{}\n", text.as_ref());
    let line = if io::stderr().is_terminal() { for_terminal(&line, colour::message) } else { line };
    write_error(line.as_bytes());
}

pub(crate) fn notes(lines: Vec<String>) {
    lines.into_iter().for_each(note);
}

pub(crate) fn read_stdin() -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = Blocking(io::stdin()).read_to_end(&mut bytes);
    read.map_err(|error| format!("read /dev/stdin: {}", cause(&error)))?;
    Ok(bytes)
}

/// Asks a question whose default answer is no.
pub(crate) fn confirm(question: &str) -> bool {
    print(&format!("{question} (y/N): "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && answer.trim().eq_ignore_ascii_case("y")
}
