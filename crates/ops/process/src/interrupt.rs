//! SIGINT and SIGTERM end a command at once, except during an [`AtomicStep`].

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// Whether a signal has its default action.
static IS_INTERRUPTIBLE: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(true.into()));
/// The number of the last signal; 0 without one.
static PENDING: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);
/// Whether the process waits for an answer. A server's signals then end it too.
pub(crate) static IS_PROMPTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Defers the signals until it is dropped, for writes that must not be left half done.
#[must_use]
pub struct AtomicStep {
    is_outermost: bool,
}

impl AtomicStep {
    pub fn begin() -> io::Result<Self> {
        static HAS_HANDLERS: OnceLock<()> = OnceLock::new();
        if HAS_HANDLERS.set(()).is_ok() {
            for signal in [SIGINT, SIGTERM].into_iter().filter(|it| is_ignored(*it) != Some(true)) {
                flag::register_usize(signal, PENDING.clone(), signal as usize)?;
                flag::register_conditional_default(signal, IS_INTERRUPTIBLE.clone())?;
            }
        }

        Ok(Self { is_outermost: IS_INTERRUPTIBLE.swap(false, Ordering::SeqCst) })
    }
}

impl Drop for AtomicStep {
    fn drop(&mut self) {
        if !self.is_outermost {
            return;
        }

        IS_INTERRUPTIBLE.store(true, Ordering::SeqCst);
        let pending = PENDING.load(Ordering::SeqCst) as i32;
        if pending != 0 {
            low_level::emulate_default_handler(pending).expect("both signals are known");
        }
    }
}

/// Whether this process was started with a signal ignored, as by `nohup`.
pub(crate) fn is_ignored(signal: i32) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u64::from_str_radix(mask.trim(), 16).ok()? >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn signal_ends_the_process_after_the_outermost_step() {
        const CHILD: &str = "INTERRUPTED_CHILD";
        if std::env::var_os(CHILD).is_some() {
            let outer = AtomicStep::begin().unwrap();
            let inner = AtomicStep::begin().unwrap();
            low_level::raise(SIGTERM).unwrap();
            drop(inner);
            println!("step done");
            drop(outer);
            return println!("went on");
        }

        let name = "interrupt::tests::signal_ends_the_process_after_the_outermost_step";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", name, "--nocapture"]).env(CHILD, "1").output().unwrap();

        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("step done") && !text.contains("went on"), "{text}");
        assert_eq!(output.status.signal(), Some(SIGTERM));
    }
}
