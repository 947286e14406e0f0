//! Connects our standard streams and terminal to a process in a container.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use knarr_kubectl_core::Result;
use knarr_kubectl_core::cli::Invocation;
use knarr_kubectl_core::detach::DetachKeys;
use rustix::termios::{self, OptionalActions};
use tokio::signal::unix::{SignalKind, signal};

use super::link::CHUNK;
use super::remote_command::{Input, Mode, Process};
use crate::api::{self, RUNTIME};
use crate::console::{self, Blocking};

/// The mode for `--stdin`. `wants_tty` says whether the container's side has or would get a
/// terminal.
pub(crate) fn mode(flags: &Invocation<'_>, wants_tty: bool) -> Mode {
    match (flags.is_on("stdin"), wants_tty) {
        (false, _) => Mode::OutputOnly,
        (true, true) if io::stdin().is_terminal() => Mode::Terminal,
        (true, _) => {
            if wants_tty && !flags.is_on("quiet") {
                console::note(
                    "Unable to use a TTY - input is not a terminal or the right kind of file",
                );
            }
            Mode::Stdin
        }
    }
}

/// Runs a session until the process ends or, on a terminal, the user types `keys`.
pub(crate) fn interact(mut process: Process, mode: Mode, mut keys: DetachKeys) -> Result<()> {
    let _raw = if mode == Mode::Terminal { Some(RawMode::enter(&process.input)?) } else { None };
    let has_detached = Arc::new(AtomicBool::new(false));

    if mode != Mode::OutputOnly {
        let mut input = process.input.clone();
        let has_detached = has_detached.clone();
        std::thread::spawn(move || {
            let mut buffer = vec![0; CHUNK];
            while let Ok(count @ 1..) = Blocking(io::stdin()).read(&mut buffer) {
                let (bytes, should_detach) = keys.filter(&buffer[..count]);
                has_detached.store(should_detach, Ordering::SeqCst);
                let has_failed = input.write_all(&bytes).is_err();
                if should_detach {
                    input.hang_up();
                }
                if has_failed || should_detach {
                    return;
                }
            }
            input.finish();
        });
    }

    let outcome = process.wait(console::write);
    if has_detached.load(Ordering::SeqCst) { Ok(()) } else { outcome }
}

/// Restores the terminal on drop, and when a signal ends the process.
struct RawMode;

impl RawMode {
    fn enter(input: &Input) -> Result<Self> {
        let failed =
            |error: &dyn std::fmt::Display| format!("failed to set up the terminal: {error}");
        let saved = termios::tcgetattr(io::stdin()).map_err(|error| failed(&error))?;

        let _runtime = RUNTIME.enter();
        let kinds =
            [SignalKind::hangup, SignalKind::interrupt, SignalKind::quit, SignalKind::terminate];
        for kind in kinds.map(|kind| kind()) {
            let mut signals = signal(kind).map_err(|error| failed(&error))?;
            api::spawn(async move {
                signals.recv().await;
                console::exit(1);
            });
        }

        let mut changes = signal(SignalKind::window_change()).map_err(|error| failed(&error))?;
        let input = input.clone();
        std::thread::spawn(move || {
            // A different size first makes a program that is already running redraw its screen.
            send_size(&input, 1);
            send_size(&input, 0);
            while RUNTIME.block_on(changes.recv()).is_some() {
                send_size(&input, 0);
            }
        });

        let mut raw = saved.clone();
        raw.make_raw();
        *knarr_os::sync::lock(&console::SAVED_TERMINAL) = Some(saved);
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)
            .map_err(|error| failed(&error))?;
        Ok(Self)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        console::restore_terminal();
    }
}

fn send_size(input: &Input, extra: u16) {
    if let Ok(size) = termios::tcgetwinsize(io::stdout()) {
        input.resize(size.ws_col.saturating_add(extra), size.ws_row.saturating_add(extra));
    }
}
