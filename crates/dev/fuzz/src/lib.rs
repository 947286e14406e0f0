//! Seeded mutation fuzzing for the parsers that read untrusted input. Used only as a
//! dev-dependency: it replaces the global allocator.
//!
//! A seed stands for 100 inputs. A panic prints its input and its seed. A stack overflow, a hang
//! and a huge allocation abort the process and print only the seed; `KNARR_SEED=n` then prints
//! each input before it is checked. Tests in a module `fuzz::long` run in `scripts/test --all`.

mod memory;
mod mutator;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;
use std::{process, thread};

use knarr_test_runner::seeds;
pub use memory::{count_allocations, with_memory_limit};
use mutator::Mutator;
pub use mutator::{Element, Framing};

const INPUTS_PER_SEED: usize = 100;
/// The stack of Tokio's worker threads.
const STACK_BYTES: usize = 2 << 20;
const PATIENCE: Duration = Duration::from_secs(120);

/// Calls `check` with mutations of the valid inputs in `corpus`. It panics if a property is
/// violated, and returns whether the parser accepted the input.
///
/// # Panics
/// Also if the corpus is not accepted, or the mutations are almost all accepted or all rejected.
pub fn run(
    seed_count: u64,
    corpus: &[Vec<u8>],
    framing: Option<Framing>,
    check: impl Fn(&[u8]) -> bool + Sync,
) {
    for input in corpus {
        assert!(check_input(input, &check), "the corpus has the invalid {}", literal(input));
    }

    let mut accepted = 0;
    let mut total = 0;
    seeds::for_each(seed_count, |seed| {
        let mut mutator = Mutator::new(seed, corpus, framing);
        let inputs = (0..INPUTS_PER_SEED).map(|_| mutator.next_input());
        accepted += on_thread(seed, || inputs.filter(|input| check_input(input, &check)).count());
        total += INPUTS_PER_SEED;
    });

    let is_mixed = (total / 100..total - total / 100).contains(&accepted);
    assert!(is_mixed || seeds::selected().is_some(), "{accepted} of {total} inputs are accepted");
    eprintln!("{accepted} of {total} inputs are accepted");
}

fn check_input(input: &[u8], check: &impl Fn(&[u8]) -> bool) -> bool {
    if seeds::selected().is_some() {
        eprintln!("checking {}", literal(input));
    }
    catch_unwind(AssertUnwindSafe(|| check(input))).unwrap_or_else(|panic| {
        eprintln!("failing input: {}", literal(input));
        resume_unwind(panic)
    })
}

/// The thread is named after the seed, because the report of a stack overflow has only that name.
fn on_thread<T: Send>(seed: u64, work: impl FnOnce() -> T + Send) -> T {
    let (running, finished) = channel::<()>();
    let builder = thread::Builder::new().name(format!("KNARR_SEED={seed}")).stack_size(STACK_BYTES);

    thread::scope(|scope| {
        let worker = builder.spawn_scoped(scope, move || {
            let _running = running;
            work()
        });

        if finished.recv_timeout(PATIENCE) == Err(RecvTimeoutError::Timeout) {
            eprintln!("KNARR_SEED={seed} hangs");
            process::abort();
        }
        worker.expect("a thread starts").join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// An input in Rust's syntax, to paste into a regression test.
fn literal(input: &[u8]) -> String {
    format!("b\"{}\"", input.escape_ascii())
}
