//! `knarr kubeconfig`: installs or prints the admin credentials.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use knarr_config::instance::InstanceFlags;
use knarr_process::fatal::Fatal;
use knarr_process::kubeconfig::{KubeconfigOwner, install, passwd};

/// Flags of `knarr kubeconfig`.
#[derive(Clone, Debug, Args)]
pub(crate) struct KubeconfigFlags {
    #[command(flatten)]
    place: InstanceFlags,
    /// User whose ~/.kube/config is updated [default: the user who ran sudo, or root].
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    user: Option<String>,
    /// Merge into this file instead; `-` prints the kubeconfig.
    file: Option<PathBuf>,
}

/// Merges the administrator's entries into a kubeconfig, where they are kept up to date.
pub(crate) fn run(flags: &KubeconfigFlags) -> Result<(), Fatal> {
    let admin = knarr_os::paths::kubeconfig(&flags.place.data_dir);
    let text = fs::read_to_string(&admin).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::NotFound => "start the cluster first, with `knarr up`",
            _ => "run this with sudo",
        };
        Fatal(format!("failed to read {}: {error}; {remedy}", admin.display()))
    })?;

    let owner = match (&flags.file, &flags.user) {
        (Some(file), _) if file == Path::new("-") => {
            println!("{}", text.trim_end());
            return Ok(());
        }
        (Some(file), _) => Some(KubeconfigOwner::with(file)),
        (None, Some(name)) => KubeconfigOwner::in_passwd(&passwd(), 0, name),
        (None, None) => KubeconfigOwner::of_this_process(),
    };

    let unknown = "the user is not in /etc/passwd; use `sudo knarr kubeconfig - > FILE`";
    let file = install(&owner.ok_or(Fatal(unknown.to_owned()))?, &flags.place.data_dir)?;
    println!("kubeconfig: {}", file.display());
    Ok(())
}
