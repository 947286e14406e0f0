//! `knarr man`: writes man pages.

use std::io;
use std::path::PathBuf;

use clap::Args;
use knarr_process::fatal::Fatal;

/// Flags of `knarr man`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManFlags {
    /// Output directory.
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
}

pub(crate) fn run(flags: &ManFlags, root: clap::Command) -> Result<(), Fatal> {
    let failed =
        |error: io::Error| Fatal(format!("failed to write {}: {error}", flags.dir.display()));
    std::fs::create_dir_all(&flags.dir).map_err(failed)?;
    clap_mangen::generate_to(root.disable_help_subcommand(true), &flags.dir).map_err(failed)
}
