//! A cluster file of kind or k3d in `--config`: checks its translation against the flags of `up`.

use std::io;
use std::path::Path;

use clap::{Arg, ArgAction, Command};
use knarr_cluster_config_core::{Context, Translation, as_kind, is_cluster_file, translate};
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use knarr_process::selection::FILE_VARIABLE;
use knarr_yaml_core::Document;

use super::files::Files;
use super::{Line, RENAMED, Setting, Settings, flag};
use crate::named_clusters::Home;
use crate::remembered::{Flags, ONE_OFF};
use crate::scalar::Scalar;
use crate::{k3s, kubelet_config};

/// The file in the data directory for the registry settings of a cluster file.
pub(super) const REGISTRIES: &str = "registries.yaml";

/// Reads the file of `--config`. A process that repeats the command line inherits a cluster file.
pub(super) fn read(file: &Path) -> io::Result<Vec<u8>> {
    let inherited = std::env::var(FILE_VARIABLE).unwrap_or_default();
    if let Some(text) = inherited.strip_prefix(&format!("{}\n", file.display())) {
        return Ok(text.into());
    }
    if file != Path::new("-") {
        return read_file(file);
    }

    // A socket cannot be opened again through /dev/stdin.
    let mut bytes = Vec::new();
    let limit = knarr_cluster_config_core::MAX_BYTES as u64 + 1;
    io::Read::read_to_end(&mut io::Read::take(io::stdin(), limit), &mut bytes)?;
    match is_cluster_file(&bytes) {
        true => Ok(bytes),
        false => Err(io::Error::other("standard input is not a cluster file of kind or k3d")),
    }
}

pub(super) struct ClusterFile {
    path: String,
    /// The value of [`FILE_VARIABLE`].
    pub(super) text: String,
    pub(super) translation: Translation,
}

impl ClusterFile {
    /// Takes the cluster file among `files`. Commands other than `up` use only its name.
    pub(super) fn of(
        line: &Line<'_>,
        files: &mut Files,
        home: &Home,
    ) -> Result<Option<Self>, Fatal> {
        let Some(bytes) = files.cluster_file.take() else { return Ok(None) };
        let path = line.value("config").unwrap_or_default();

        let dir = std::env::current_dir()?.display().to_string();
        let context = Context { dir: &dir, variable: &|name| std::env::var(name).ok() };
        let text = format!("{path}\n{}", knarr_yaml_core::decode_text(&bytes).unwrap_or_default());
        let translation = match home.cluster(line.value("name").as_deref()).kind_name() {
            Some(name) => as_kind::translate(&bytes, context, name),
            None => translate(&bytes, context),
        };
        let file = Self { path, text, translation };

        // An error may hide the name, which would select the default cluster.
        if line.top != "up" && file.translation.name.is_none() {
            file.check()?;
        }
        if super::SERVING.contains(&line.top) && line.top != "up" {
            return Err(Fatal(format!("{}: only `knarr up` runs such a cluster", file.path)));
        }
        Ok(Some(file))
    }

    /// The flags of `up`. Fails with all errors and warnings, if there is an error.
    pub(super) fn flags(&mut self, root: &Command, data_dir: &Path) -> Result<Flags, Fatal> {
        let up = root.find_subcommand("up").expect("it is a subcommand");
        let mut flags = Flags::new();
        let mut k3s_settings = Settings::new();
        self.add_data_dir_files(data_dir);
        self.add_kubelet_configurations();

        let Translation { settings, errors, warnings, .. } = &mut self.translation;
        for (key, value) in settings.drain(..) {
            let key = RENAMED.iter().find(|(old, _)| *old == key).map_or(&*key, |(_, new)| new);
            if k3s::is_key(key) {
                let empty = Setting { values: Vec::new(), origin: "arguments".to_owned() };
                k3s_settings
                    .entry(key.to_owned())
                    .or_insert(empty)
                    .values
                    .extend(value.map(Scalar::from));
                continue;
            }

            let is_allowed = matches!(key, "wait" | "emulated-version")
                || (key != "config" && !ONE_OFF.contains(&key));
            let added = match flag(up, key) {
                Some(flag) if is_allowed => add(&mut flags, flag, value),
                _ => Err("not supported; remove it".to_owned()),
            };
            if let Err(error) = added {
                errors.push(format!("--{key}: {error}"));
            }
        }

        let translated = k3s::translate(root, &k3s_settings);
        errors.extend(translated.errors);
        warnings.extend(translated.unused);
        for (flag, value, _) in translated.flags {
            errors.extend(add(&mut flags, flag, Some(value.text)).err());
        }

        self.check().map(|()| flags)
    }

    fn add_data_dir_files(&mut self, data_dir: &Path) {
        let Translation { settings, registries, leaves_kubeconfig, errors, .. } =
            &mut self.translation;
        if registries.is_some() && settings.iter().any(|(key, _)| key == "private-registry") {
            errors.push("the registries are configured twice; remove one of the two".to_owned());
        }
        let registries =
            registries.as_ref().map(|_| ("private-registry", data_dir.join(REGISTRIES)));
        let kubeconfig =
            leaves_kubeconfig.then(|| ("kubeconfig", knarr_os::paths::kubeconfig(data_dir)));
        let files = registries.into_iter().chain(kubeconfig);
        settings
            .extend(files.map(|(key, file)| (key.to_owned(), Some(file.display().to_string()))));
    }

    fn add_kubelet_configurations(&mut self) {
        let Translation { settings, kubelet_configurations, errors, warnings, .. } =
            &mut self.translation;
        for text in kubelet_configurations {
            let document = Document::strict(text.as_bytes()).expect("the translation wrote it");
            let converted = kubelet_config::convert(&document.root);
            for (name, _, values) in converted.flags {
                settings.extend(values.into_iter().map(|value| (name.to_owned(), Some(value))));
            }

            let prefixed = |text: &str| format!("KubeletConfiguration: {text}");
            errors.extend(converted.errors.iter().map(|error| prefixed(&error.message)));
            warnings
                .extend(converted.unused.iter().map(|it| prefixed(&format!("{it} has no effect"))));
        }
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.translation.warnings.iter().map(|warning| format!("{}: warning: {warning}", self.path))
    }

    fn check(&self) -> Result<(), Fatal> {
        let errors = self.translation.errors.iter().map(|error| format!("{}: {error}", self.path));
        match self.translation.errors.is_empty() {
            true => Ok(()),
            false => Err(Fatal(errors.chain(self.warnings()).collect::<Vec<_>>().join("\n"))),
        }
    }
}

/// Adds a value to a list, or replaces a single one.
fn add(flags: &mut Flags, flag: &Arg, value: Option<String>) -> Result<(), String> {
    value.iter().try_for_each(|value| k3s::check_value(flag, &value.clone().into()))?;
    let values = flags.entry(flag.get_long().unwrap_or_default().to_owned()).or_default();
    let is_list = matches!(flag.get_action(), ArgAction::Append);
    values.retain(|old| is_list && Some(old) != value.as_ref());
    values.extend(value);
    Ok(())
}
