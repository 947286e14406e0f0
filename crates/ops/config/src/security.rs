//! Converts the flags of a server or a node to the facts of `knarr check security`, with the code
//! that loads them at a start.

use std::fs;
use std::io::ErrorKind::NotFound;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::IoError;
use knarr_apiserver::{AuthenticationConfig, config_hash};
use knarr_apiserver_core::Access;
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_auth_core::Authorizer;
use knarr_controllers_core::selection::is_enabled;
use knarr_encryption_core::Configuration;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::parse::{read_file, yaml_file};
use knarr_security_check_core::facts::{Audit, Cipher, Node, Readable, Rotation, Server, Store};
use knarr_security_check_core::files::{File, Kind};
use knarr_yaml_core::Document;

use crate::admission;
use crate::kubelet::NodeFlags;
use crate::pki::PkiFiles;
use crate::remembered::is_secret;
use crate::scalar::Scalar;
use crate::server::ServerFlags;
use crate::storage::own_encryption_file;

/// The depth to which directories are examined. It ends loops of symbolic links.
const MAX_DEPTH: usize = 4;
/// The controllers that resolve the peers of network policies.
const POLICY_CONTROLLERS: [&str; 2] =
    ["network-policy-controller", "cluster-network-policy-controller"];

/// A path, and the hash of the content that was checked.
pub type HashedFile = (PathBuf, String);

/// Collects the facts of one process. Relative paths start at the working directory.
#[derive(Default)]
pub struct Inspector {
    /// The user that the process runs as.
    pub user: u32,
    /// The time of its start, in seconds and nanoseconds; `None` if it does not run.
    pub started: Option<(i64, i64)>,
    pub files: Vec<File>,
    /// The encryption file, which counts only if a running API server reports its hash.
    pub encryption_file: Option<HashedFile>,
    /// The authentication and authorization files, which count under the same condition.
    pub access_files: Vec<HashedFile>,
}

impl Inspector {
    /// Adds a file or a directory, unless it is absent or a device such as `/dev/null`.
    pub fn add(&mut self, kind: Kind, path: &Path) {
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == NotFound => return,
            Ok(found) if !found.is_file() && !found.is_dir() => return,
            found => {
                found.map(|it| (it.mode(), it.uid())).map_err(|error| IoError(error.to_string()))
            }
        };
        self.push(kind, path, metadata);
    }

    /// Adds a directory of configuration files and its contents.
    pub fn add_configuration_dir(&mut self, dir: &Path) {
        self.add_tree(&|_| Kind::Configuration, dir, 0);
    }

    /// Adds a configuration file, which must be private if it has one of the words.
    pub fn add_by_content(&mut self, file: &Path, secret_words: &[&str]) {
        let is_secret = secret_words.iter().any(|word| contains(file, word));
        self.add(if is_secret { Kind::Token } else { Kind::Configuration }, file);
    }

    /// Adds a file of settings, or its drop-in directory. A credential counts even if it is
    /// overridden or ignored, as it may still be valid.
    pub fn add_settings(&mut self, path: &Path) {
        self.add_yaml(path, has_credential_setting);
    }

    /// Adds a configuration file, which must also be private if it has a secret or is unreadable.
    fn add_yaml(&mut self, file: &Path, has_secret: fn(&Document) -> bool) {
        self.add(Kind::Configuration, file);
        if file.is_file() && yaml_file(file).ok().is_none_or(|it| has_secret(&it)) {
            self.add(Kind::Token, file);
        }
    }

    fn push(&mut self, kind: Kind, path: &Path, metadata: Readable<(u32, u32)>) {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.into()).display().to_string();
        self.files.push(File { kind, path, user: self.user, metadata });
    }

    fn add_each(&mut self, kind: Kind, paths: &[&Option<PathBuf>]) {
        paths.iter().copied().flatten().for_each(|path| self.add(kind, path));
    }

    /// Adds a directory and its contents.
    fn add_tree(&mut self, kind_of: &dyn Fn(&Path) -> Kind, path: &Path, depth: usize) {
        self.add(kind_of(path), path);
        if depth == MAX_DEPTH || !path.is_dir() {
            return;
        }
        for entry in self.entries(kind_of(path), path) {
            self.add_tree(kind_of, &entry, depth + 1);
        }
    }

    /// Lists a directory. One that cannot be listed is added with the error.
    fn entries(&mut self, kind: Kind, dir: &Path) -> Vec<PathBuf> {
        let list = || fs::read_dir(dir)?.map(|it| Ok(it?.path())).collect::<std::io::Result<_>>();
        list().unwrap_or_else(|error| {
            self.push(kind, dir, Err(IoError(error.to_string())));
            Vec::new()
        })
    }

    /// Adds a directory and the backups in it, which hold keys. Its other files are not knarr's.
    fn add_backups(&mut self, dir: &Path) {
        self.add(Kind::Configuration, dir);
        if !dir.is_dir() {
            return;
        }
        for file in self.entries(Kind::Key, dir) {
            if file.is_file() && file.extension().is_some_and(|end| end == "knarr") {
                self.add(Kind::Key, &file);
            }
        }
    }

    fn is_newer_than_process(&self, path: &Path) -> bool {
        let found = [fs::metadata(path), fs::symlink_metadata(path)].into_iter().flatten();
        found
            .map(|it| (it.ctime(), it.ctime_nsec()))
            .any(|it| self.started.is_some_and(|at| it > at))
    }

    /// Fails unless a policy file is what the process has read, or would read.
    fn require_unchanged(&mut self, file: Option<&Path>) -> Readable<()> {
        let Some(file) = file else { return Ok(()) };
        self.add(Kind::Configuration, file);
        require_file(file)?;
        match self.is_newer_than_process(file) {
            true => Err(IoError(format!(
                "{} changed after knarr started; restart knarr.",
                file.display()
            ))),
            false => Ok(()),
        }
    }

    /// The facts of a control plane. `root` is that of the node in the same process.
    pub fn server(&mut self, flags: &ServerFlags, root: Option<&Path>) -> Server {
        let pki = PkiFiles { flags: flags.pki.clone(), existing: Default::default() };
        for file in pki.certificates().iter().chain(pki.token_keys()) {
            self.add(key_or_certificate(file), file);
        }
        if let Some(dir) = flags.add_ons.manifests(root, &flags.data_dir) {
            self.add_configuration_dir(&dir);
        }

        let admission_file = flags.admission_control_config_file.as_deref();
        let pod_security = admission::pod_security_with(admission_file, &mut |file| {
            self.require_unchanged(Some(file))?;
            yaml_file(file)
        });

        let tokens = pki.token_policy();
        let controllers = flags.controllers.config(flags.features());
        Server {
            access: self.access(flags, &tokens.issuers),
            enabled_plugins: flags.enable_admission_plugins.clone(),
            disabled_plugins: flags.disable_admission_plugins.clone(),
            pod_security: pod_security.map_err(|Fatal(error)| IoError(error)),
            audit: self.audit(flags),
            secrets_provider: self.secrets_provider(flags),
            extends_token_expiration: tokens.extends_expiration,
            collects_terminated_pods: controllers.terminated_pod_threshold.is_some(),
            enforces_network_policies: !flags.add_ons.disabled().contains(&AddOn::NetworkPolicy)
                && runs_policy_controllers(&controllers.controllers),
        }
    }

    fn access(&mut self, flags: &ServerFlags, issuers: &[String]) -> Readable<Access> {
        let auth = &flags.access;
        self.add_each(Kind::Certificate, &[&auth.oidc_ca_file]);
        self.add_each(Kind::Kubeconfig, &[&auth.authentication_token_webhook_config_file]);
        let reloaded = [&auth.authentication_config, &auth.authorization_config];
        self.add_each(Kind::Configuration, &reloaded);
        auth.files().into_iter().flatten().try_for_each(|file| require_file(file))?;

        // The error could quote a webhook's credentials.
        let invalid = "The authentication or authorization settings are invalid or unreadable.";
        let (access, AuthenticationConfig { hashes, .. }) =
            auth.read(issuers).map_err(|_| invalid)?;

        let files = reloaded.into_iter().zip([hashes.authentication, hashes.authorization]);
        self.access_files = files.filter_map(|(file, hash)| file.clone().zip(hash)).collect();

        for authorizer in &access.authorizers {
            if let Authorizer::Webhook(webhook) = authorizer {
                self.add(Kind::Kubeconfig, webhook.config.as_ref());
            }
        }
        Ok(access)
    }

    fn audit(&mut self, flags: &ServerFlags) -> Audit {
        let audit = &flags.audit;
        let file = audit.audit_log_path.clone().filter(|path| path != Path::new("-"));
        self.add_each(Kind::AuditLog, &[&file]);
        self.add_each(Kind::Kubeconfig, &[&audit.audit_webhook_config_file]);

        let policy = self.require_unchanged(audit.audit_policy_file.as_deref());
        let policy = policy.and_then(|()| audit.policy().map_err(|Fatal(error)| IoError(error)));
        let logs_to_stdout = audit.audit_log_path.as_deref() == Some(Path::new("-"));
        Audit {
            policy: policy.map(|policy| policy.map(Arc::new)),
            is_forwarded: audit.audit_webhook_config_file.is_some() || logs_to_stdout,
            rotation: file.map(|_| Rotation {
                max_age: Duration::from_secs(audit.audit_log_maxage.saturating_mul(24 * 3600)),
                max_backups: audit.audit_log_maxbackup,
                max_size: audit.audit_log_maxsize,
            }),
        }
    }

    fn secrets_provider(&mut self, flags: &ServerFlags) -> Readable<Cipher> {
        let managed_file = own_encryption_file(&flags.data_dir);
        let file = match flags.backend.encryption() {
            Some(config) => config.file,
            None if managed_file.try_exists().unwrap_or(true) => managed_file,
            None if !flags.backend.secrets_encryption => return Ok(Cipher::Identity),
            // The start creates the file.
            None if self.started.is_none() => return Ok(Cipher::Other("secretbox")),
            None => managed_file,
        };

        self.add(Kind::Key, &file);
        require_file(&file)?;
        let text = read_file(&file).map_err(|error| format!("{}: {error}", file.display()))?;

        // The error could quote a key.
        let invalid = || format!("{} is not a valid EncryptionConfiguration.", file.display());
        let document = Document::strict(&text).map_err(|_| invalid())?;
        let config =
            document.decode_with(|tree| Configuration::read(tree)).map_err(|_| invalid())?;

        self.encryption_file = Some((file, config_hash(&text)));
        Ok(Cipher::of(&config.providers("", "secrets")))
    }

    /// The facts of a server's or a witness's datastore, and the files of its data directory.
    pub fn store(&mut self, flags: &ServerFlags) -> Result<Store, Fatal> {
        let backend = &flags.backend;
        let group = &flags.backend.group;
        for data in knarr_os::paths::servers(&flags.data_dir).iter().chain([&flags.data_dir]) {
            self.add_data_dir(data);
        }
        flags.backups.directories(&flags.data_dir).iter().for_each(|dir| self.add_backups(dir));

        self.add_each(Kind::Token, &[&backend.token_file]);
        self.add_each(Kind::Key, &[&backend.etcd_keyfile, &group.peer_key_file]);
        self.add_each(Kind::Certificate, &[&backend.etcd_cafile, &backend.etcd_certfile]);
        self.add_each(Kind::Certificate, &[&group.peer_cert_file, &group.peer_trusted_ca_file]);

        if !backend.etcd_servers.is_empty() {
            let has_certificates = backend.etcd_cafile.is_some() && backend.etcd_certfile.is_some();
            return Ok(Store::External { urls: backend.etcd_servers.clone(), has_certificates });
        }

        let mut member = group.config()?;
        member.default_peer_urls(flags.bind_address);
        let listen_urls = member.listen_peer_urls.iter().map(ToString::to_string);
        Ok(Store::Embedded {
            client_urls: flags
                .etcd
                .etcd_listen_client_urls
                .iter()
                .map(ToString::to_string)
                .collect(),
            allows_registry_writes: flags.etcd.unsafe_registry_writes,
            peer_urls: listen_urls.chain(member.initial_advertise_peer_urls.clone()).collect(),
        })
    }

    fn add_data_dir(&mut self, data: &Path) {
        for dir in [data, &knarr_os::paths::store(data)] {
            self.add(Kind::State, dir);
        }
        self.add_tree(&key_or_certificate, &knarr_os::paths::pki(data), 0);
        for name in ["admin", "controller-manager", "scheduler"] {
            self.add(Kind::Kubeconfig, &data.join(format!("{name}.kubeconfig")));
        }
        for token in [knarr_os::paths::token(data), knarr_os::paths::server_token(data)] {
            self.add(Kind::Token, &token);
        }
    }

    /// The facts of a node, and the files of it and of its child nodes.
    pub fn node(&mut self, flags: &NodeFlags, missing_controllers: &[String]) -> Node {
        let paths = flags.paths();
        self.add_node_state(&paths);
        paths.child_nodes().values().for_each(|child| self.add_node_state(child));
        self.add_tree(&|_| Kind::Cni, flags.cni_conf_dir.as_ref().unwrap_or(&paths.cni), 0);
        for dir in flags.resources.pod_manifest_path.iter().chain([&paths.certs]) {
            self.add_configuration_dir(dir);
        }
        self.add_yaml(&flags.registries_file(), has_registry_credentials);

        Node {
            has_seccomp_default: flags.seccomp_default,
            pod_pids_limit: flags.resources.pod_pids_limit(),
            lacks_pids_controller: missing_controllers.iter().any(|name| name == "pids"),
        }
    }

    fn add_node_state(&mut self, paths: &NodePaths) {
        self.add(Kind::State, &paths.state);
        for (kind, name) in [
            (Kind::Kubeconfig, "kubeconfig"),
            (Kind::Key, "name.key"),
            (Kind::Key, "serving.key"),
            (Kind::Certificate, "serving.crt"),
        ] {
            self.add(kind, &knarr_node_identity::file(&paths.state, name));
        }
    }
}

/// Whether a flag's value is a secret. `--initial-cluster-token` only names a group, and
/// `--kubelet-client-key` a file.
pub fn is_credential(flag: &str, value: &str) -> bool {
    !matches!(flag, "initial-cluster-token" | "kubelet-client-key")
        && is_secret(flag, &[value.to_owned()])
}

fn has_credential_setting(settings: &Document) -> bool {
    settings.root.entries().into_iter().flatten().any(|(key, value)| {
        let flag = key.text().unwrap_or_default().trim_end_matches('+');
        let values = Scalar::all(value).unwrap_or_default();
        values.iter().any(|it| !it.text.is_empty() && is_credential(flag, &it.text))
    })
}

/// Whether a `registries.yaml` has a value in `configs.HOST.auth`.
fn has_registry_credentials(registries: &Document) -> bool {
    let configs = registries.root.get("configs").and_then(|it| it.entries());
    let auths = configs.into_iter().flatten().filter_map(|(_, it)| it.get("auth")?.entries());
    auths.flatten().any(|(_, value)| !value.is_null() && value.text() != Some(""))
}

/// `chosen` is the value of `--controllers`.
fn runs_policy_controllers(chosen: &[String]) -> bool {
    POLICY_CONTROLLERS.iter().all(|name| is_enabled(name, chosen))
}

/// Refuses a pipe, whose content only the process got and whose reading would block.
fn require_file(path: &Path) -> Readable<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_file() => Ok(()),
        Ok(_) => Err(IoError(format!("{} is not a regular file.", path.display()))),
        Err(error) => Err(IoError(format!("{}: {error}", path.display()))),
    }
}

/// True for an unreadable file, so that the stricter rule applies to it.
fn contains(file: &Path, word: &str) -> bool {
    file.is_file() && read_file(file).map_or(true, |it| String::from_utf8_lossy(&it).contains(word))
}

/// A PEM file may hold a key beside its certificates.
fn key_or_certificate(file: &Path) -> Kind {
    let is_key = contains(file, "PRIVATE KEY") || file.ends_with("encryption.json");
    if is_key { Kind::Key } else { Kind::Certificate }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        server: ServerFlags,
    }

    /// The inspector of a process that is older than all files.
    fn inspector() -> Inspector {
        Inspector { started: Some((0, 0)), ..Inspector::default() }
    }

    #[test]
    fn settings_with_a_credential_are_secret() {
        for (text, expected) in [
            ("token: hunter2", true),
            ("server: https://u:hunter2@a", true),
            ("token: ''\ntoken-file: /a\ninitial-cluster-token: a", false),
            ("", false),
        ] {
            let settings = Document::strict(text.as_bytes()).unwrap();
            assert_eq!(has_credential_setting(&settings), expected, "{text}");
        }
    }

    #[test]
    fn registries_are_secret_only_with_a_value_in_auth() {
        for (text, expected) in [
            ("configs: {a: {'auth' : {password: hunter2}}}", true),
            ("configs: {a: {auth: {password: ''}}, b: null}", false),
            ("# auth: none\nmirrors: {a: {endpoint: ['https://auth:5000']}}", false),
        ] {
            let registries = Document::strict(text.as_bytes()).unwrap();
            assert_eq!(has_registry_credentials(&registries), expected, "{text}");
        }
    }

    #[test]
    fn backups_are_keys_and_other_files_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let mut inspector = inspector();
        for name in ["a.knarr", "notes"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        inspector.add_backups(dir.path());
        let kinds: Vec<_> = inspector.files.iter().map(|file| file.kind).collect();
        assert_eq!(kinds, [Kind::Configuration, Kind::Key]);
    }

    #[test]
    fn network_policies_need_their_controllers() {
        assert!(runs_policy_controllers(&["*".into()]));
        assert!(!runs_policy_controllers(&["*".into(), "-network-policy-controller".into()]));
    }

    #[test]
    fn authorization_config_that_is_newer_than_the_process_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\n\
                    authorizers: [{type: RBAC, name: rbac}]";
        fs::write(file.path(), text).unwrap();
        let flag = format!("--authorization-config={}", file.path().display());
        let flags = Line::parse_from(["knarr", flag.as_str()]).server;
        let access = inspector().access(&flags, &["https://own".into()]).unwrap();
        assert!(matches!(access.authorizers[..], [Authorizer::Rbac]));
    }
}
