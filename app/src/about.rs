//! What the binary says of itself: its version, completions for shells, manual pages.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory as _, ValueEnum};
use clap_complete::Shell;
use serde_json::json;

use crate::flags::Cli;
use crate::process::Fatal;
use crate::server::VERSION;

/// The Kubernetes version whose behaviour this is.
pub(crate) const KUBERNETES: &str = "v1.36.2";
/// The commit that a release was built of; `scripts/build` says it.
pub(crate) const COMMIT: Option<&str> = option_env!("KNARR_COMMIT");

/// How to say it.
#[derive(Clone, Debug, Args)]
pub(crate) struct VersionFlags {
    /// The form of the answer.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// A form for people, and two for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people.
    Text,
    /// For programs.
    Json,
    /// For both.
    Yaml,
}

impl Format {
    /// Prints a tree, or, for people, `text`.
    pub(crate) fn print(self, tree: &serde_json::Value, text: &str) -> Result<(), Fatal> {
        let text = match self {
            Self::Text => text.to_owned(),
            Self::Json => serde_json::to_string_pretty(tree)?,
            Self::Yaml => serde_saphyr::to_string(tree)?,
        };
        println!("{}", text.trim_end());
        Ok(())
    }
}

/// For whom to complete command lines.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompletionFlags {
    /// The shell: `source <(knarr completion bash)`.
    #[arg(value_parser = clap::builder::EnumValueParser::<Shell>::new())]
    pub(crate) shell: Shell,
}

/// Where manual pages go.
#[derive(Clone, Debug, Args)]
pub(crate) struct ManFlags {
    /// The folder to write them into.
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
}

/// Says which version this is; the words for programs are those of upstream's `/version`.
pub(crate) fn version(flags: &VersionFlags) -> Result<(), Fatal> {
    let (own, commit) = (env!("CARGO_PKG_VERSION"), COMMIT.unwrap_or("unknown"));
    let platform = format!("{}/{}", std::env::consts::OS, architecture());
    let tree = json!({"gitVersion": VERSION, "gitCommit": commit, "platform": platform,
        "kubernetesVersion": KUBERNETES, "knarrVersion": own,
        "stateFormat": crate::upgrade::format::FORMAT.to_string()});
    let text = format!("Kubernetes {KUBERNETES}\nknarr {own}\ncommit {commit}\n{platform}");
    flags.output.print(&tree, &text)
}

/// Go's name for it, which images and nodes carry too.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Prints a shell's completions.
pub(crate) fn completion(flags: &CompletionFlags) -> Result<(), Fatal> {
    let mut text = Vec::new();
    clap_complete::generate(flags.shell, &mut Cli::command(), "knarr", &mut text);
    Ok(io::stdout().write_all(&text)?)
}

/// Writes a manual page for each command.
pub(crate) fn manual(flags: &ManFlags) -> Result<(), Fatal> {
    let failed = |error: io::Error| Fatal(format!("cannot write {}: {error}", flags.dir.display()));
    std::fs::create_dir_all(&flags.dir).map_err(failed)?;
    write_pages(&flags.dir).map_err(failed)
}

fn write_pages(dir: &Path) -> io::Result<()> {
    clap_mangen::generate_to(Cli::command().disable_help_subcommand(true), dir)
}
