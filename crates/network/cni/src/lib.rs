//! The runtime side of CNI, like libcni: loads configurations, executes plugins and records
//! attachments.
//!
//! `cni-core` implements the protocol; this crate handles files and processes. An attachment is
//! recorded before its first plugin runs, so that it can be torn down after any crash. The record
//! includes the configuration, so that DEL uses the same one as ADD.

mod built_in;
mod program;
mod published;
mod records;
mod selection;
mod watchers;

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

pub use knarr_cni_core::{AttachRequest, BUILT_IN, BuiltInLink, List, port_mappings, status};
use knarr_cni_core::{Attachment, Plugin, Verb, addresses, result};
use knarr_json_core::Value;
use knarr_os::sync::lock;

use published::Published;
pub use published::{hand_over, unpublish};
use records::Records;
use selection::Selection;

/// Upstream's timeout for a runtime call.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// The prefix of [`CniError::NotInitialized`]: containerd's wording, which users search for.
pub const NOT_INITIALIZED: &str = "cni plugin not initialized";
/// The timeout for STATUS and GC, which block the node's heartbeat and startup.
const BRIEF_PATIENCE: Duration = Duration::from_secs(10);
/// The running binary.
const OWN: &str = "/proc/self/exe";
/// The maximum number of undeletable attachments per secondary network; more than a node has Pods.
/// With a wrong definition, each start attempt may leave one, and all are retried.
const MAX_STUCK: usize = 128;

/// Directories and settings for CNI.
#[derive(Clone, Debug)]
pub struct Config {
    /// The configuration directory. The first file that is not podman's, nerdctl's or the built-in
    /// network's is used.
    pub conf_dir: PathBuf,
    /// Whether Pods wait for a configuration, rather than use the built-in network without one.
    pub wait_for_config: bool,
    /// Plugin directories, in search order. Teardown also searches those used for setup.
    pub bin_dirs: Vec<PathBuf>,
    /// The attachment records. Links to the built-in plugins are next to it, with the extension
    /// `bin`.
    pub state_dir: PathBuf,
    /// Timeout of one plugin call.
    pub patience: Duration,
}

/// Why a Pod's network could not be set up or torn down.
#[derive(Debug, thiserror::Error)]
pub enum CniError {
    /// A configuration is invalid.
    #[error("failed to load CNI config list file {}: {}", .0.display(), .1)]
    Config(PathBuf, Box<dyn std::error::Error + Send + Sync>),
    /// This directory has no configuration yet.
    #[error("{NOT_INITIALIZED}: no configuration in {}", .0.display())]
    NotInitialized(PathBuf),
    /// A plugin failed: its name, the operation, and its message.
    #[error("plugin {} failed ({}): {}", .0, .1.word(), .2)]
    Plugin(String, Verb, String),
    /// The network assigned no address to the Pod.
    #[error("network {0:?} assigned no address to the Pod")]
    NoAddress(String),
    /// A secondary network has too many attachments that cannot be deleted.
    #[error("failed to delete {MAX_STUCK} attachments to network {0}")]
    Stuck(String),
    /// An attachment record or the built-in network's file cannot be written or read.
    #[error("{}: {}", .0.display(), .1)]
    Record(PathBuf, io::Error),
}

/// The CNI attachments of a node's Pods.
#[derive(Debug)]
pub struct Cni {
    config: Config,
    records: Mutex<Records>,
    selection: Mutex<Selection>,
    /// Links to the built-in plugins.
    built_in: PathBuf,
}

impl Cni {
    /// Loads the attachment records.
    ///
    /// # Errors
    /// [`CniError::Record`].
    pub fn open(config: Config) -> Result<Self, CniError> {
        let records = Mutex::new(Records::open(&config.state_dir)?);
        let built_in = config.state_dir.with_extension("bin");
        built_in::link_plugins(&built_in)
            .map_err(|error| CniError::Record(built_in.clone(), error))?;
        Ok(Self { config, records, selection: Mutex::default(), built_in })
    }

    /// A provider's network, or else the plugins that are chained to the built-in network; `None`
    /// for the built-in network alone.
    ///
    /// # Errors
    /// [`CniError::Config`] if the first file is invalid, or [`CniError::NotInitialized`].
    pub fn network(&self) -> Result<Option<List>, CniError> {
        match self.configured()? {
            None if self.config.wait_for_config => {
                Err(CniError::NotInitialized(self.config.conf_dir.clone()))
            }
            network => Ok(network),
        }
    }

    fn configured(&self) -> Result<Option<List>, CniError> {
        let (network, selection) = selection::select(&self.config)?;
        selection.replace(&mut lock(&self.selection));
        Ok(network)
    }

    /// Keeps the built-in network's file in the configuration directory while new Pods use that
    /// network, and disables it otherwise.
    ///
    /// # Errors
    /// [`CniError::Record`].
    pub fn publish(&self) -> Result<(), CniError> {
        let Config { conf_dir, state_dir, wait_for_config, .. } = &self.config;
        let published = Published { conf_dir, state_dir };
        match self.configured() {
            _ if *wait_for_config => published.disable(),
            Ok(Some(list)) if !list.is_chained => published.disable(),
            Ok(_) => published.enable(),
            // The configuration may be half written. `check_status` reports the error.
            Err(_) => Ok(()),
        }
    }

    /// Asks the configured network whether it is ready for Pods (STATUS).
    ///
    /// # Errors
    /// As [`Self::network`]; the first plugin that is not ready.
    pub async fn check_status(&self) -> Result<(), CniError> {
        let Some(list) = self.network()? else { return Ok(()) };
        for (plugin, input) in list.status_calls() {
            self.call_network(plugin, Verb::Status, &input).await?;
        }
        Ok(())
    }

    /// Has the configured network free the resources of unknown attachments (GC). No attachment may
    /// be created meanwhile.
    ///
    /// # Errors
    /// As [`Self::network`]; the first plugin that failed, after all were called.
    pub async fn collect_garbage(&mut self) -> Result<(), CniError> {
        let Some(list) = self.configured()? else { return Ok(()) };
        let calls = list.gc_calls(self.records().all());
        let mut outcome = Ok(());
        for (plugin, input) in calls {
            outcome = outcome.and(self.call_network(plugin, Verb::Gc, &input).await);
        }
        outcome
    }

    async fn call_network(
        &self,
        plugin: &Plugin,
        verb: Verb,
        input: &Value,
    ) -> Result<(), CniError> {
        let failed = |cause| CniError::Plugin(plugin.description(), verb, cause);
        let dirs: Vec<_> = self.bin_dirs().collect();
        let input = input.to_string();

        let program = find(&plugin.kind, &dirs).map_err(failed)?;
        let program = (&*program, &*plugin.kind);
        let environment = verb.environment(&self.search_path(&dirs));

        let output = program::run(program, environment, input.as_bytes(), BRIEF_PATIENCE);
        output.await.map(drop).map_err(failed)
    }

    /// Attaches a Pod to a network and returns its addresses; the primary network must assign at
    /// least one. After an error, call [`Self::disconnect`].
    ///
    /// # Errors
    /// The first plugin that failed.
    pub async fn connect(
        &self,
        list: List,
        wanted: AttachRequest,
    ) -> Result<Vec<IpAddr>, CniError> {
        let begun = self.begin(list, wanted)?;
        self.complete(begun).await
    }

    /// Records an attachment for [`Self::complete`] to create. Until then the sandbox is listed by
    /// [`Self::unfinished`].
    ///
    /// # Errors
    /// A plugin is missing, in which case there is nothing to undo; [`CniError::Stuck`];
    /// [`CniError::Record`].
    pub fn begin(&self, list: List, wanted: AttachRequest) -> Result<Attachment, CniError> {
        let bin_dirs: Vec<String> = self.bin_dirs().collect();
        for plugin in &list.plugins {
            let missing = |cause| CniError::Plugin(plugin.description(), Verb::Add, cause);
            for program in plugin.programs() {
                find(program, &bin_dirs).map_err(missing)?;
            }
        }

        let network = &wanted.network;
        let is_stuck = |it: &&Attachment| it.wanted.network == *network && is_lost(it);
        if !network.is_empty() && self.records().all().filter(is_stuck).count() >= MAX_STUCK {
            return Err(CniError::Stuck(wanted.network));
        }

        let netns_inode = inode(&wanted.netns);
        let attachment = Attachment { list, wanted, bin_dirs, netns_inode, result: None };
        self.records().put(&attachment)?;
        Ok(attachment)
    }

    /// Creates an attachment that was recorded; returns the same as [`Self::connect`].
    ///
    /// # Errors
    /// The first plugin that failed.
    pub async fn complete(&self, mut attachment: Attachment) -> Result<Vec<IpAddr>, CniError> {
        for plugin in attachment.list.plugins.clone() {
            let output = self.call(&attachment, &plugin, Verb::Add).await?;
            let result = result(&attachment.list.version, &output).map_err(|refused| {
                CniError::Plugin(plugin.description(), Verb::Add, refused.to_string())
            })?;
            attachment.result = Some(result);
        }

        let ips = given(&attachment);
        if ips.is_empty() && attachment.wanted.network.is_empty() {
            return Err(CniError::NoAddress(attachment.list.name));
        }
        self.records().put(&attachment)?;
        Ok(ips)
    }

    /// Runs the recorded plugins that are chained to the built-in network, once that has connected
    /// the Pod.
    ///
    /// # Errors
    /// The first plugin that failed.
    pub async fn complete_chain(
        &self,
        mut begun: Attachment,
        link: &BuiltInLink<'_>,
    ) -> Result<(), CniError> {
        begun.result = Some(link.result(&begun.list.version, &begun.wanted));
        self.complete(begun).await.map(drop)
    }

    /// Deletes a sandbox's attachments, if any, even incomplete ones. Idempotent.
    ///
    /// # Errors
    /// The first plugin that failed; the attachment stays recorded.
    pub async fn disconnect(&self, sandbox: &str) -> Result<(), CniError> {
        let attachments: Vec<Attachment> = self.records().of(sandbox).cloned().collect();
        for attachment in attachments.into_iter().rev() {
            self.delete_attachment(attachment).await?;
        }
        Ok(())
    }

    async fn delete_attachment(&self, mut attachment: Attachment) -> Result<(), CniError> {
        if is_lost(&attachment) {
            attachment.wanted.netns.clear();
        }
        for dir in self.bin_dirs() {
            if !attachment.bin_dirs.contains(&dir) {
                attachment.bin_dirs.push(dir);
            }
        }

        for plugin in attachment.list.plugins.iter().rev() {
            // Uninstalling a service mesh removes its plugin, but its Pods must still be able to
            // terminate.
            if attachment.list.is_chained
                && let Err(error) = find(&plugin.kind, &attachment.bin_dirs)
            {
                tracing::warn!(why = error, "skipping DEL of a chained CNI plugin");
                continue;
            }
            self.call(&attachment, plugin, Verb::Del).await?;
        }

        self.records().remove(&attachment.wanted)
    }

    async fn call(
        &self,
        doing: &Attachment,
        plugin: &Plugin,
        verb: Verb,
    ) -> Result<Vec<u8>, CniError> {
        let failed = |why| CniError::Plugin(plugin.description(), verb, why);
        let program = find(&plugin.kind, &doing.bin_dirs).map_err(failed)?;
        let program = (&*program, &*plugin.kind);
        let environment = doing.wanted.environment(verb, &self.search_path(&doing.bin_dirs));
        let input = doing.input(plugin, verb);
        let said = program::run(program, environment, &input, self.config.patience).await;
        said.map_err(failed)
    }

    /// The `CNI_PATH`, in which plugins find their delegates.
    fn search_path(&self, dirs: &[String]) -> Vec<String> {
        dirs.iter().cloned().chain([self.built_in.display().to_string()]).collect()
    }

    fn bin_dirs(&self) -> impl Iterator<Item = String> {
        self.config.bin_dirs.iter().map(|dir| dir.display().to_string())
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        lock(&self.records)
    }

    /// The addresses that plugins assigned to a sandbox.
    pub fn addresses(&self, sandbox: &str) -> Vec<IpAddr> {
        self.records().first(sandbox).map(given).unwrap_or_default()
    }

    /// The network status of a Pod with secondary networks, its primary network first. Empty for
    /// other Pods.
    pub fn status(&self, sandbox: &str) -> Vec<Value> {
        let records = self.records();
        if records.of(sandbox).all(|attachment| attachment.wanted.network.is_empty()) {
            return Vec::new();
        }

        let statuses = records.of(sandbox).filter_map(|attachment| {
            let AttachRequest { network, interface, .. } = &attachment.wanted;
            let name = if network.is_empty() { &attachment.list.name } else { network };
            Some(status(name, interface, attachment.result.as_ref()?))
        });
        statuses.collect()
    }

    /// The sandboxes with an attachment, complete or not.
    pub fn sandboxes(&self) -> Vec<String> {
        self.records().all().map(|known| known.wanted.sandbox.clone()).collect()
    }

    /// The sandboxes whose setup never completed.
    pub fn unfinished(&self) -> Vec<String> {
        let records = self.records();
        let unfinished = records.all().filter(|known| known.result.is_none());
        unfinished.map(|known| known.wanted.sandbox.clone()).collect()
    }
}

/// A plugin's program: an installed one, or else this binary if it is built in.
fn find(kind: &str, dirs: &[String]) -> Result<PathBuf, String> {
    let mut paths = dirs.iter().map(|dir| Path::new(dir).join(kind));
    let built_in = || knarr_cni_plugins::find(kind.as_ref()).map(|_| PathBuf::from(OWN));
    let missing = || format!("failed to find plugin {kind:?} in path [{}]", dirs.join(" "));
    paths.find(|path| path.is_file()).or_else(built_in).ok_or_else(missing)
}

fn given(known: &Attachment) -> Vec<IpAddr> {
    let result = known.result.as_ref();
    result.map(|result| addresses(result, &known.wanted.interface)).unwrap_or_default()
}

/// Whether the sandbox's network namespace is gone.
fn is_lost(known: &Attachment) -> bool {
    inode(&known.wanted.netns) != known.netns_inode
}

/// The inode of the namespace at a path; 0 if there is none.
fn inode(netns: &str) -> u64 {
    fs::metadata(netns).map_or(0, |meta| meta.ino())
}
