//! Plans the files of an imported cluster: keys, settings, manifests and registries.
//!
//! No setting may point into k3s's directories: knarr would write there, or stop working once k3s
//! is uninstalled. Input files are copied, and outputs get knarr's defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{ArgAction, Command};
use knarr_api_core::pem;
use knarr_components::certificates::CA_CHAIN;
use knarr_config::add_ons::MANIFESTS;
use knarr_config::container_runtime::default_registries_file;
use knarr_config::k3s::check_value;
use knarr_config::settings::Settings;
use knarr_config::storage::own_encryption_file;
use knarr_encryption_core::Configuration;
use knarr_json_core::{Map, Value, json};
use knarr_k3s_core::objects::{PACKAGED, is_own_chart};
use knarr_os::paths::NodePaths;
use knarr_pki::{Signed, Signer, rotation};
use knarr_process::fatal::Fatal;
use knarr_yaml_core::Document;

use super::value;
use crate::new_store::read_file;

/// Settings of k3s that the import itself replaces.
const REPLACED: [&str; 10] = [
    "config",
    "data-dir",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "etcd-servers",
    "secrets-encryption",
    "server",
    "token",
    "token-file",
];
/// Flags that name something to write.
const OUTPUTS: [&str; 3] = ["backup-dir", "kubeconfig", "log-file"];
/// knarr's configuration file, and the drop-in with the imported settings, below the root.
pub(super) const CONFIG: &str = "etc/knarr/config.yaml";
pub(super) const DROP_IN: &str = "etc/knarr/config.yaml.d/k3s.yaml";
const MAX_DEPTH: usize = 8;
/// User files in k3s's `agent` directory, each with its remedy.
const AGENT_FILES: [(&str, &str); 6] = [
    ("pod-manifests", "move its static Pods to a directory, and set `pod-manifest-path`"),
    ("images", "import its archives with `knarr images import`"),
    ("etc/containerd/config.toml.tmpl", "knarr has its own container runtime"),
    ("etc/containerd/config.toml.d", "knarr has its own container runtime"),
    ("etc/containerd/config-v3.toml.d", "knarr has its own container runtime"),
    ("etc/containerd/config-v3.toml.tmpl", "knarr has its own container runtime"),
];

/// User files in the kubelet's directory.
const KUBELET_FILES: [&str; 2] = ["config.json", "seccomp"];
const MOVED_ASIDE: &str = "copy it back after you have moved the kubelet's directory aside";

/// The directories of a k3s server.
pub(super) struct K3s {
    pub(super) data_dir: PathBuf,
    config_dir: PathBuf,
}

impl K3s {
    pub(super) fn find(data_dir: Option<PathBuf>, config: &Path) -> Result<Self, Fatal> {
        let data_dir = std::path::absolute(data_dir.unwrap_or("/var/lib/rancher/k3s".into()))?;
        let config_dir = std::path::absolute(config)?.parent().unwrap_or(config).to_owned();
        let this = Self { data_dir, config_dir };
        match fs::read_dir(this.server().join("tls")) {
            Ok(_) => Ok(this),
            Err(error) => Err(Fatal(format!(
                "failed to find a k3s server in {}: {error}; run this as root, or set \
                 --k3s-data-dir",
                this.data_dir.display()
            ))),
        }
    }

    pub(super) fn server(&self) -> PathBuf {
        self.data_dir.join("server")
    }

    fn dirs(&self) -> [&Path; 5] {
        let [data, config, run] =
            ["/var/lib/rancher/k3s", "/etc/rancher/k3s", "/run/k3s"].map(Path::new);
        // `--k3s-config` may name a file in a shared directory, such as /etc.
        let is_own = self.config_dir.ends_with("k3s");
        [&self.data_dir, if is_own { &self.config_dir } else { config }, data, config, run]
    }

    fn contains(&self, path: &Path) -> bool {
        self.dirs().iter().any(|dir| is_below(path, dir))
    }
}

/// Whether `path` is in `dir`, by name or through symbolic links. Neither has to exist.
fn is_below(path: &Path, dir: &Path) -> bool {
    fn resolved(path: &Path) -> PathBuf {
        let from =
            |top: &Path| Some(fs::canonicalize(top).ok()?.join(path.strip_prefix(top).ok()?));
        path.ancestors().find_map(from).unwrap_or_else(|| path.to_owned())
    }
    path.starts_with(dir) || resolved(path).starts_with(resolved(dir))
}

/// The contents of [`DROP_IN`].
pub(super) fn drop_in(config: Map) -> Vec<u8> {
    let text = knarr_yaml_core::to_string(&Value::Object(config));
    format!("# Written by `knarr import k3s`.\n{text}").into()
}

/// The files to write.
pub(super) struct Plan<'a> {
    k3s: &'a K3s,
    pub(super) data_dir: PathBuf,
    pub(super) root: PathBuf,
    pub(super) files: BTreeMap<PathBuf, Vec<u8>>,
    /// A line for each thing that does not carry over.
    pub(super) notes: Vec<String>,
    /// A line for each file with which knarr does not start.
    pub(super) obstacles: Vec<String>,
    /// The settings for `knarr up`.
    pub(super) config: Map,
}

impl<'a> Plan<'a> {
    pub(super) fn new(k3s: &'a K3s, data_dir: &Path, root: &Path) -> Result<Self, Fatal> {
        let data_dir = std::path::absolute(data_dir)?;
        let root = std::path::absolute(root)?;
        if k3s.contains(&data_dir) || k3s.contains(&root) || is_below(&k3s.data_dir, &data_dir) {
            let why = "--data-dir and --root-dir must be apart from k3s's directories";
            return Err(Fatal(format!("{why}: `knarr reset` would delete k3s's volumes")));
        }
        let (files, notes, obstacles, config) = Default::default();
        Ok(Self { k3s, data_dir, root, files, notes, obstacles, config })
    }

    /// The PEM blocks of a file in k3s's `tls` directory; at least one.
    fn blocks(&self, name: &str) -> Result<Vec<String>, Fatal> {
        let path = self.k3s.server().join("tls").join(name);
        let text = String::from_utf8_lossy(&read_file(&path)?).into_owned();
        let blocks = pem::blocks(&text).into_iter().filter(|it| it.label != "EC PARAMETERS");
        let blocks: Vec<_> = blocks.map(|block| pem::encode(block.label, &block.der)).collect();
        if blocks.is_empty() {
            return Err(Fatal(format!("{} holds no PEM data", path.display())));
        }
        Ok(blocks)
    }

    /// k3s's server CA becomes the cluster's CA, and its client CA stays trusted. Returns the
    /// configuration of encryption at rest.
    pub(super) fn add_keys(&mut self, settings: &Settings) -> Result<Option<Configuration>, Fatal> {
        let pki = knarr_os::paths::pki(&self.data_dir);
        // After a rotation, or with a custom CA, the first certificate is followed by its issuers.
        let mut chain = self.blocks("server-ca.crt")?;
        let certificate = chain.remove(0);
        if !chain.is_empty() {
            self.files.insert(pki.join(CA_CHAIN), chain.concat().into());
        }
        let ca = Signed { certificate, key: self.blocks("server-ca.key")?.swap_remove(0) };
        Signer::of_ca(&ca)
            .map_err(|error| Fatal(format!("k3s's server CA is unusable: {error}")))?;

        let client_ca = self.blocks("client-ca.crt")?.concat();
        let token_keys = self.blocks("service.key")?;
        knarr_apiserver::TokenKeys::new(&token_keys[0])?;
        let files = [
            ("ca.crt", ca.certificate),
            ("ca.key", ca.key),
            (rotation::CLIENTS, client_ca),
            ("sa.key", token_keys[0].clone()),
        ];
        self.files.extend(files.map(|(name, text)| (pki.join(name), text.into())));

        // The keys after the first verify tokens from before a rotation.
        if token_keys.len() > 1 {
            let file = pki.join("sa-all.key");
            self.config.insert("service-account-key-file", json!(file));
            self.files.insert(file, token_keys.concat().into());
        }

        self.add_encryption_config(settings)
    }

    /// Reads the configuration of encryption at rest, and copies it if k3s manages it.
    fn add_encryption_config(
        &mut self,
        settings: &Settings,
    ) -> Result<Option<Configuration>, Fatal> {
        let managed = self.k3s.server().join("cred/encryption-config.json");
        let given = value(settings, "encryption-provider-config").map(PathBuf::from);
        let Some(file) = given.clone().or(managed.exists().then_some(managed)) else {
            return Ok(None);
        };

        let text = read_file(&file)?;
        let config = Document::strict(&text).map_err(String::from);
        let config = config.and_then(|it| it.decode_with(|tree| Configuration::read(tree)));
        if given.is_none() {
            self.files.insert(own_encryption_file(&self.data_dir), text);
        }
        config.map(Some).map_err(|error| Fatal(format!("{}: {error}", file.display())))
    }

    pub(super) fn add_settings(
        &mut self,
        root: &Command,
        settings: &Settings,
    ) -> Result<(), Fatal> {
        let up = root.find_subcommand("up").expect("it is a subcommand");
        let flag = |name: &str| up.get_arguments().find(|flag| flag.get_long() == Some(name));

        for (name, setting) in settings.iter().filter(|(name, _)| !REPLACED.contains(&&***name)) {
            let origin = &setting.origin;
            let Some(flag) = flag(name) else {
                self.notes.push(format!("{origin}: `{name}` is not a setting of `knarr up`"));
                continue;
            };

            let mut values = Vec::new();
            for value in &setting.values {
                match check_value(flag, value) {
                    Ok(()) => values.extend(self.relocate(name, value.for_flag(flag))?),
                    Err(error) => {
                        self.notes.push(format!("{origin}: a value of `{name}`: {error}"))
                    }
                }
            }

            match (flag.get_action(), &values[..]) {
                (_, []) => None,
                (ArgAction::Append, _) => self.config.insert(name.clone(), json!(values)),
                (_, [.., last]) => self.config.insert(name.clone(), json!(last)),
            };
        }

        self.files.insert(self.root.join(DROP_IN), drop_in(self.config.clone()));
        let file = self.root.join(CONFIG);
        // `--config` needs the file itself.
        if self.root != Path::new("/") && !file.exists() {
            self.files.insert(file, Vec::new());
        }
        Ok(())
    }

    /// The value of a flag outside k3s's directories; `None` for the flag's default.
    fn relocate(&mut self, name: &str, value: &str) -> Result<Option<String>, Fatal> {
        let path = Path::new(value);
        let mut paths = value.split([',', ':', '=']).map(Path::new);
        if !paths.any(|path| path.is_absolute() && self.k3s.contains(path)) {
            return Ok(Some(value.to_owned()));
        }

        let target = match path.file_name() {
            _ if name == "audit-log-path" => {
                let log = self.root.join("var/log/knarr-audit.log");
                self.notes.push(format!("the audit log {value} continues in {}", log.display()));
                log
            }
            Some(file) if path.is_file() && !OUTPUTS.contains(&name) => {
                let copy = self.root.join("etc/knarr/k3s").join(name).join(file);
                self.copy(path, copy.clone())?;
                copy
            }
            _ => {
                self.notes.push(format!("`{name}` is left unset: {value} belongs to k3s"));
                return Ok(None);
            }
        };
        Ok(Some(target.display().to_string()))
    }

    fn copy(&mut self, from: &Path, to: PathBuf) -> Result<(), Fatal> {
        let bytes = read_file(from)?;
        let text = String::from_utf8_lossy(&bytes);
        let dirs = self.k3s.dirs();
        if let Some(dir) = dirs.iter().find(|dir| text.contains(&*dir.to_string_lossy())) {
            let to = to.display();
            let dir = dir.display();
            self.notes.push(format!("{to} names paths in {dir}: move them before you remove k3s"));
        }
        self.files.insert(to, bytes);
        Ok(())
    }

    pub(super) fn add_registries(&mut self) -> Result<(), Fatal> {
        let given = self.config.get("private-registry").and_then(Value::as_str).map(PathBuf::from);
        let k3s_file = self.k3s.config_dir.join("registries.yaml");
        if given.is_none() && k3s_file.exists() {
            self.copy(&k3s_file, default_registries_file(&self.root))?;
            if let Err(error) = knarr_images::check_registries(&k3s_file) {
                self.obstacles.push(format!("{error}; correct it, or its copy"));
            }
        }
        Ok(())
    }

    /// Copies the user's manifests, but none that only configure the Traefik that k3s had.
    pub(super) fn add_manifests(&mut self, had_traefik: bool) -> Result<(), Fatal> {
        let top = self.k3s.server().join("manifests");
        let mut dirs = vec![(top.clone(), 0)];
        while let Some((dir, depth)) = dirs.pop() {
            let entries = match fs::read_dir(&dir) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries.and_then(|listing| listing.collect::<io::Result<Vec<_>>>()),
            };
            let failed = |error| Fatal(format!("failed to read {}: {error}", dir.display()));

            for path in entries.map_err(failed)?.iter().map(fs::DirEntry::path) {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let is_manifest = [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end));
                let is_skipped = path.with_file_name(format!("{name}.skip")).exists();
                let stem = name.split('.').next().unwrap_or_default();

                let is_hidden = stem.is_empty();
                if is_hidden {
                    continue;
                }

                if path.is_dir() && depth < MAX_DEPTH {
                    dirs.push((path, depth + 1));
                } else if is_manifest && !is_skipped && !PACKAGED.contains(&stem) {
                    let relative = path.strip_prefix(&top).expect("it was found there");
                    let target = self.root.join(MANIFESTS).join(relative);
                    self.add_manifest(&path, target, had_traefik)?;
                }
            }
        }
        Ok(())
    }

    fn add_manifest(&mut self, from: &Path, to: PathBuf, had_traefik: bool) -> Result<(), Fatal> {
        let reason = match knarr_manifests_core::parse(&read_file(from)?) {
            Ok(objects)
                if had_traefik && !objects.is_empty() && objects.iter().all(is_own_chart) =>
            {
                "it configures k3s's Traefik".into()
            }
            Ok(_) => return self.copy(from, to),
            Err(reason) => reason,
        };
        self.notes.push(format!("{} is not copied: {reason}", from.display()));
        Ok(())
    }

    pub(super) fn note_agent_files(&mut self) {
        let agent = self.k3s.data_dir.join("agent");
        let kubelet = NodePaths::new(&self.root).pods;
        let kubelet_files = KUBELET_FILES.map(|name| (kubelet.join(name), MOVED_ASIDE));
        let agent_files = AGENT_FILES.map(|(name, remedy)| (agent.join(name), remedy));

        for (path, remedy) in agent_files.into_iter().chain(kubelet_files) {
            if path.is_file()
                || fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some())
            {
                self.notes.push(format!("{} is not used: {remedy}", path.display()));
            }
        }
    }

    /// Fails if `knarr reset` would delete one of the volumes, each `NAME: PATH`.
    pub(super) fn check_volumes(&self, volumes: &[String]) -> Result<(), Fatal> {
        let state = NodePaths::new(&self.root).state;
        for (name, path) in volumes.iter().filter_map(|volume| volume.split_once(": ")) {
            if [&self.data_dir, &state].into_iter().any(|dir| is_below(Path::new(path), dir)) {
                return Err(Fatal(format!(
                    "`knarr reset` would delete the volume {name} in {path}: choose another \
                     --data-dir or --root-dir"
                )));
            }
        }
        Ok(())
    }

    /// Fails if a file would be replaced.
    pub(super) fn check(&self) -> Result<(), Fatal> {
        let differs = |(path, text): &(&PathBuf, &Vec<u8>)| {
            path.symlink_metadata().is_ok()
                && !fs::read(path).is_ok_and(|existing| existing == **text)
        };
        let conflicts =
            self.files.iter().filter(differs).map(|(path, _)| path.display().to_string());
        let conflicts = conflicts.collect::<Vec<_>>().join(", ");
        if conflicts.is_empty() {
            return Ok(());
        }

        Err(Fatal(format!(
            "these exist already, so nothing was written; move them away: {conflicts}"
        )))
    }

    pub(super) fn write(&self) -> Result<(), Fatal> {
        Ok(self.files.iter().try_for_each(|(path, text)| knarr_pki::write_private(path, text))?)
    }
}
