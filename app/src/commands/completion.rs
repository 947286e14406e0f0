//! `knarr completion`: prints shell completion scripts.

use std::io::{self, Write as _};

use clap::Args;
use clap_complete::Shell;
use knarr_process::fatal::Fatal;

/// Flags of `knarr completion`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompletionFlags {
    /// Shell to complete for.
    ///
    /// Example: `source <(knarr completion bash)`.
    #[arg(value_parser = clap::builder::EnumValueParser::<Shell>::new())]
    pub(crate) shell: Shell,
}

pub(crate) fn run(flags: &CompletionFlags, mut root: clap::Command) -> Result<(), Fatal> {
    let mut text = Vec::new();
    clap_complete::generate(flags.shell, &mut root, "knarr", &mut text);
    Ok(io::stdout().write_all(&text)?)
}
