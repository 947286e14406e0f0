//! `knarr images`: what the node's image store holds. It works beside a running agent, as the
//! store is locked by whoever changes it.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knarr_images::{PullOptions, Puller, Scheme, Store};
use knarr_oci_core::credentials::AuthConfig;
use knarr_oci_core::cri::Image;
use knarr_oci_core::reference::Reference;

use crate::credential_providers;
use crate::paths::NodePaths;
use crate::process::{self, Fatal};
use crate::pull_progress::Display;

/// Images of a node.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImagesFlags {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: ImagesCommand,
    /// The cluster's name, if it was started with one.
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// The node's root.
    #[arg(long, default_value = "/", global = true, value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
}

/// What to pull, and how.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PullFlags {
    /// Its name.
    pub(crate) image: String,
    /// Who asks for it.
    #[arg(long, value_name = "USER:PASSWORD", env = "KNARR_PULL_CREDS", hide_env_values = true)]
    pub(crate) creds: Option<String>,
    /// Speak to the registry by plain HTTP.
    #[arg(long)]
    pub(crate) plain_http: bool,
}

/// What can be done with images.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum ImagesCommand {
    /// Bring in an OCI or docker archive.
    Import {
        /// The archive, plain or compressed; `-` is the standard input.
        file: PathBuf,
        /// The name to give to an image that has none.
        #[arg(long, value_name = "NAME")]
        image_name: Option<String>,
    },
    /// Pull an image from its registry.
    Pull(PullFlags),
    /// Write an image to an OCI archive.
    Export {
        /// Its name or id.
        image: String,
        /// The archive to write.
        file: PathBuf,
    },
    /// Remove all images that no container uses.
    Prune,
    /// List images.
    Ls,
    /// Remove an image.
    Rm {
        /// Its name or id.
        image: String,
    },
}

/// Carries out an images command.
pub(crate) fn run(flags: ImagesFlags) -> Result<(), Fatal> {
    let paths = NodePaths::new(&flags.root_dir);
    paths.create_state()?;
    let store = Store::open(paths.state.join("images"))?;
    match flags.command {
        ImagesCommand::Import { file, image_name } => {
            import(store, &paths, &file, image_name.as_deref())
        }
        ImagesCommand::Export { image, file } => export(&store, &image, &file),
        ImagesCommand::Pull(flags) => pull(store, &paths, &flags),
        ImagesCommand::Ls => list(&store),
        ImagesCommand::Rm { image } => {
            if store.status(&image)?.is_none() {
                return Err(unknown(&image));
            }
            store.remove(&image, &in_use(&paths)?)?;
            println!("{image} removed");
            Ok(())
        }
        ImagesCommand::Prune => prune(&store, &paths),
    }
}

/// Brings an archive in, for every node of this machine: nobody knows where Pods will be.
fn import(store: Store, paths: &NodePaths, file: &Path, name: Option<&str>) -> Result<(), Fatal> {
    let cannot = |error: io::Error| Fatal(format!("cannot read {}: {error}", file.display()));
    let further = paths.further();
    let mut archive = match file == Path::new("-") {
        // Read once for each node, so it must have a beginning to go back to.
        true => spool(&paths.state)?,
        false => File::open(file).map_err(cannot)?,
    };
    let images = store.import(&archive, name)?;
    for node in further.values() {
        archive.rewind().map_err(cannot)?;
        Store::open(node.state.join("images"))?.import(&archive, name)?;
    }
    for image in images {
        for tag in &image.repo_tags {
            println!("{tag} {}", image.id);
        }
    }
    if !further.is_empty() {
        println!("on {} nodes", further.len() + 1);
    }
    Ok(())
}

/// The standard input as a file without a name, on the disk that the images will be on.
fn spool(dir: &Path) -> Result<File, Fatal> {
    if io::stdin().is_terminal() {
        return Err(Fatal("images import - reads an archive from a pipe".to_owned()));
    }
    let path = dir.join(format!(".import-{}", std::process::id()));
    let cannot = |error: io::Error| Fatal(format!("cannot write below {}: {error}", dir.display()));
    let options = OpenOptions::new().read(true).write(true).create_new(true).open(&path);
    let mut file = options.map_err(cannot)?;
    std::fs::remove_file(&path)?;
    io::copy(&mut io::stdin().lock(), &mut file).map_err(cannot)?;
    file.rewind()?;
    Ok(file)
}

fn unknown(image: &str) -> Fatal {
    Fatal(format!("there is no image {image}: see `knarr images ls`"))
}

/// Layers of living containers stay: their sandboxes say which those are.
fn in_use(paths: &NodePaths) -> Result<BTreeSet<String>, Fatal> {
    knarr_sandbox::layers_in_use(&paths.state.join("runtime")).map_err(|error| {
        Fatal(format!("failed to find the images in use: {error}; start the node, and try again"))
    })
}

fn pull(store: Store, paths: &NodePaths, flags: &PullFlags) -> Result<(), Fatal> {
    let wrong = || Fatal("--creds is USER:PASSWORD".to_owned());
    let credentials = flags.creds.as_deref().map(|text| AuthConfig::parse(text).ok_or_else(wrong));
    let options = |display: &Display| -> Result<PullOptions, Fatal> {
        Ok(PullOptions {
            credentials: credentials.transpose()?.or_else(|| node_credentials(paths, &flags.image)),
            scheme: if flags.plain_http { Scheme::Plain } else { Scheme::Usual },
            watcher: Some(display.watcher()),
            peers: None,
        })
    };
    let display = Display::default();
    let options = options(&display)?;
    let puller = Puller::open(Arc::new(store), Some(paths.certs.clone()))?;
    process::run(|mut drain| async move {
        let image = tokio::select! {
            image = puller.pull(&flags.image, &options) => image,
            _ = drain.changed() => return Err(Fatal("interrupted; what came is kept".to_owned())),
            never = display.draw() => match never {},
        };
        display.last();
        let image = image?;
        let digest = image.repo_digests.first().unwrap_or(&image.id);
        println!("{digest} {}", megabytes(image.size));
        Ok(())
    })
}

/// The most specific of the node's own credentials for an image.
fn node_credentials(paths: &NodePaths, image: &str) -> Option<AuthConfig> {
    let (home, repository) = (credential_providers::home(), Reference::parse(image).ok()?.name());
    knarr_kubelet::node_credentials(&paths.pods, Some(&home), &repository).into_iter().next()
}

fn export(store: &Store, image: &str, file: &Path) -> Result<(), Fatal> {
    if store.status(image)?.is_none() {
        return Err(unknown(image));
    }
    let cannot = |error: std::io::Error| Fatal(format!("cannot write {}: {error}", file.display()));
    // Beside its place first: a broken export never looks like a good one.
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let part = dir.join(format!(".{}.{}", std::process::id(), "part"));
    let mut out = std::io::BufWriter::new(File::create(&part).map_err(cannot)?);
    let written = store.export(image, &mut out).map_err(Fatal::from);
    let placed = written
        .and_then(|()| out.flush().and_then(|()| std::fs::rename(&part, file)).map_err(cannot));
    if placed.is_err() {
        // The first error is the one to tell.
        let _ = std::fs::remove_file(&part);
    }
    placed
}

/// Removes every image that no container stands on.
fn prune(store: &Store, paths: &NodePaths) -> Result<(), Fatal> {
    let in_use = in_use(paths)?;
    let (mut count, mut bytes) = (0, 0);
    for image in store.list()? {
        let top = store.unpacked(&image.id)?.rootfs.lower.into_iter().next();
        if top.is_some_and(|top| in_use.contains(&top)) {
            continue;
        }
        store.remove(&image.id, &in_use)?;
        println!("{} removed", names(&image).next().unwrap_or(&image.id));
        (count, bytes) = (count + 1, bytes + image.size);
    }
    store.forget_broken_off()?;
    println!("{count} images removed, {}", megabytes(bytes));
    Ok(())
}

fn names(image: &Image) -> impl Iterator<Item = &String> {
    image.repo_tags.iter().chain(&image.repo_digests)
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

fn list(store: &Store) -> Result<(), Fatal> {
    println!("{:<60} {:<14} {:>10}", "IMAGE", "ID", "SIZE");
    for image in store.list()? {
        let id = image.id.trim_start_matches("sha256:");
        let id = &id[..id.len().min(12)];
        let size = megabytes(image.size);
        for tag in names(&image) {
            println!("{tag:<60} {id:<14} {size:>10}");
        }
    }
    Ok(())
}
