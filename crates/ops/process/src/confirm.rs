//! Confirmation of destructive commands: `--yes`, `--dry-run`, and a prompt on a terminal.

use std::io::{self, IsTerminal as _};
use std::sync::atomic::Ordering;

use crate::fatal::Fatal;
use crate::interrupt::IS_PROMPTING;

/// Flags of every destructive command.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct ConfirmFlags {
    /// Do not ask for confirmation.
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Print the effect and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// What a command does without `--yes` when standard input is not a terminal. One that can lose
/// data refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unattended {
    Proceed,
    Refuse,
}

impl ConfirmFlags {
    /// Prints the effect and returns whether to proceed: `false` after `--dry-run`.
    ///
    /// The effect goes to standard error except in a dry run, so that scripts can keep parsing
    /// standard output.
    ///
    /// # Errors
    /// The user declined, or confirmation is required and there is no terminal.
    pub fn confirm(self, effect: &str, unattended: Unattended) -> Result<bool, Fatal> {
        if self.dry_run {
            println!("{effect}\nDry run: nothing was changed.");
            return Ok(false);
        }

        let can_ask = io::stdin().is_terminal();
        if !self.yes && !can_ask && unattended == Unattended::Refuse {
            let effect = effect.replace('\n', " ");
            return Err(Fatal(format!("{effect} Nothing was changed: add --yes to do it")));
        }

        eprintln!("{effect}");
        if self.yes || !can_ask {
            return Ok(true);
        }

        match ask("Continue?")? {
            true => Ok(true),
            false => Err(Fatal("cancelled: nothing was changed".into())),
        }
    }
}

/// Asks a question on standard error. Any answer but yes is no.
///
/// # Errors
/// Standard input cannot be read.
pub fn ask(question: &str) -> io::Result<bool> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    IS_PROMPTING.store(true, Ordering::SeqCst);
    let read = io::stdin().read_line(&mut answer);
    IS_PROMPTING.store(false, Ordering::SeqCst);
    read?;

    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
