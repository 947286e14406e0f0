//! Standard input, output and error.

use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::sync::LazyLock;

use knarr_kubectl_core::Result;
use knarr_printers_core::terminal::escape_all;

use crate::files::cause;

/// The exit code of a process that `SIGPIPE` ends.
const BROKEN_PIPE: i32 = 128 + 13;

/// Writes bytes to standard output as they are. The process ends if that fails.
pub(crate) fn write(bytes: &[u8]) {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(BROKEN_PIPE),
        Err(error) => {
            note(format!("error: write /dev/stdout: {}", cause(&error)));
            std::process::exit(1);
        }
    }
}

/// Writes text to standard output. A terminal gets no control characters.
pub(crate) fn print(text: &str) {
    print_bytes(text.as_bytes());
}

/// The same for output that may be binary, which a pipe gets unchanged.
pub(crate) fn print_bytes(bytes: &[u8]) {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL {
        write(escape_all(&String::from_utf8_lossy(bytes)).as_bytes())
    } else {
        write(bytes)
    }
}

/// Writes a line to standard output.
pub(crate) fn line(text: impl AsRef<str>) {
    print(&format!("{}\n", text.as_ref()));
}

/// Writes bytes to standard error as they are.
pub(crate) fn write_error(bytes: &[u8]) {
    _ = io::stderr().write_all(bytes);
}

/// Writes a line to standard error. A terminal gets no control characters.
pub(crate) fn note(text: impl AsRef<str>) {
    let line = format!("{}\n", text.as_ref());
    write_error(if io::stderr().is_terminal() { escape_all(&line) } else { line }.as_bytes());
}

pub(crate) fn notes(lines: Vec<String>) {
    lines.into_iter().for_each(note);
}

pub(crate) fn read_stdin() -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = io::stdin().read_to_end(&mut bytes);
    read.map_err(|error| format!("read /dev/stdin: {}", cause(&error)))?;
    Ok(bytes)
}

/// Asks a question whose default answer is no.
pub(crate) fn confirm(question: &str) -> bool {
    print(&format!("{question} (y/N): "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && answer.trim().eq_ignore_ascii_case("y")
}
