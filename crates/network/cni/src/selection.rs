//! Reads the Pod network from the configuration directory, and logs when the choice changes.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use knarr_cni_core::{List, candidates, container_engine, delegates_to_built_in, is_built_in};
use tracing::{info, warn};

use crate::{CniError, Config};

/// The longest configuration that is read, in bytes.
const MAX_CONFIG: u64 = 1 << 20;
/// Networks of other programs that are skipped; more are an error.
const MAX_SKIPPED: usize = 1024;

/// The chosen configuration file, and those that were skipped.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    chosen: Option<PathBuf>,
    /// The plugins that are chained to the built-in network, if that is used.
    chained: Vec<String>,
    /// The skipped files, each with the program that it belongs to.
    skipped: Vec<(PathBuf, &'static str)>,
    /// Files without content, as after a power cut.
    empty: Vec<PathBuf>,
}

impl Selection {
    /// Replaces the previous selection, and logs newly skipped files and a change of the active
    /// file.
    pub(crate) fn replace(self, previous: &mut Self) {
        for (file, engine) in self.skipped.iter().filter(|it| !previous.skipped.contains(it)) {
            warn!(file = %file.display(), "ignoring {engine}'s CNI network for Pods");
        }
        for file in self.empty.iter().filter(|it| !previous.empty.contains(it)) {
            warn!(file = %file.display(), "ignoring an empty CNI configuration");
        }

        match &self.chosen {
            chosen if *chosen == previous.chosen => {}
            Some(file) => info!(file = %file.display(), "new Pods use this CNI configuration"),
            None if !previous.chained.is_empty() => {}
            None => info!("the CNI configuration for Pods was removed"),
        }
        if self.chained != previous.chained {
            info!(plugins = ?self.chained, "the built-in network's chained plugins changed");
        }
        *previous = self;
    }
}

/// The first provider's network of a directory, whatever the built-in network's file is called.
/// Without one, the plugins that are chained to the built-in network, if that is enabled.
pub(crate) fn select(config: &Config) -> Result<(Option<List>, Selection), CniError> {
    let dir = &config.conf_dir;
    let mut selection = Selection::default();
    let mut built_in = None;
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((None, selection)),
        entries => entries.map_err(|error| CniError::Config(dir.to_owned(), error.into()))?,
    };

    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    for name in candidates(names.collect()) {
        let path = dir.join(&name);
        if path.is_dir() {
            continue;
        }

        let content = read(&path).map_err(|error| CniError::Config(path.clone(), error.into()))?;
        if content.trim_ascii().is_empty() {
            selection.empty.push(path);
            continue;
        }
        if is_built_in(&content) {
            built_in.get_or_insert((name, content));
            continue;
        }

        let mut engine = container_engine(&content);
        if engine.is_none() && delegates_to_built_in(&content) {
            engine = Some("Multus");
        }
        let Some(engine) = engine else {
            // Not a container engine's network, so it is the provider's.
            let list = List::decode(&name, &content);
            let list = list.map_err(|error| CniError::Config(path.clone(), error.into()))?;
            return Ok((Some(list), Selection { chosen: Some(path), ..selection }));
        };

        if selection.skipped.len() == MAX_SKIPPED {
            let message =
                format!("more than {MAX_SKIPPED} networks of container engines come first");
            return Err(CniError::Config(path, message.into()));
        }
        selection.skipped.push((path, engine));
    }

    if config.wait_for_config {
        return Ok((None, selection));
    }
    let Some((name, content)) = built_in else { return Ok((None, selection)) };
    let chain = List::decode_chain(&name, &content);
    let chain = chain.map_err(|error| CniError::Config(dir.join(&name), error.into()))?;
    if let Some(chain) = &chain {
        selection.chosen = Some(dir.join(name));
        selection.chained = chain.plugins.iter().map(|plugin| plugin.kind.clone()).collect();
    }
    Ok((chain, selection))
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    fs::File::open(path)?.take(MAX_CONFIG).read_to_end(&mut content)?;
    Ok(content)
}
