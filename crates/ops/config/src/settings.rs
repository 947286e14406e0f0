//! Merges `KNARR_` variables, the configuration file and its drop-ins into the command line.
//!
//! They are inserted before the user's own flags, so there is one parser and one set of messages.
//! Precedence, highest first: command line, variables, the selected cluster's settings (remembered
//! flags, kind's or k3d's file, allocations), drop-ins (the last by name), the configuration file.

mod cluster_file;
mod files;
mod import;
mod select;
mod start;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command};
use knarr_gostd_core::spelling::nearest;

use self::cluster_file::ClusterFile;
use self::files::Files;
pub use self::import::{K3sConfig, up_arguments};
use knarr_process::fatal::Fatal;
use knarr_process::selection::{self, Selection};

use self::start::Start;
use crate::named_clusters::Caller;
use crate::scalar::Scalar;

/// The default of `--config`.
pub const FILE: &str = "/etc/knarr/config.yaml";
/// Stands for the absent value of a flag whose value is optional. No argument can contain it.
const NO_VALUE: &str = "\0";
/// The subcommand that has its own variables and file.
const SELF_CONFIGURED: &str = "etcd";
/// Flags that no key or variable sets: each overrides a safeguard of one command.
pub const COMMAND_LINE_ONLY: [&str; 10] = [
    "sha256",
    "no-backup",
    "allow-downgrade",
    "prune",
    "overwrite",
    "all",
    "allow-incomplete",
    "unencrypted",
    "force",
    "purge",
];
/// Commands that fail if the configuration exists but is unreadable: it may hold security settings.
const SERVING: [&str; 4] = ["up", "server", "kube-apiserver", "agent"];
/// The other commands that run until they are stopped.
const COMPONENTS: [&str; 5] =
    ["kube-controller-manager", "kube-scheduler", "kube-proxy", "dns", "gateway"];
/// Commands that are needed to deal with a broken configuration. They only warn of its errors,
/// unless those could send them to the wrong cluster.
const TOLERANT: [&str; 11] = [
    "envtest",
    "down",
    "status",
    "why",
    "trace",
    "history",
    "dashboard",
    "support-bundle",
    "version",
    "completion",
    "man",
];
/// A user's disk is often nearly full of other files. As in kind, that neither evicts Pods nor
/// deletes loaded images, which could not be pulled again.
const ROOTLESS_DEFAULTS: [(&str, &str); 2] =
    [("eviction-hard", "memory.available<100Mi"), ("image-gc-high-threshold", "100")];
/// Renamed flags, as (old, new). Files and variables may use either name; where one source has
/// both, the new name wins.
pub const RENAMED: [(&str, &str); 4] = [
    ("node-port", "kubelet-port"),
    ("drain", "stop-containers"),
    ("service-cidr", "service-cluster-ip-range"),
    ("experimental-corrupt-check-time", "corrupt-check-time"),
];

/// The environment variables that are valid UTF-8.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// A flag's values and their source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub values: Vec<Scalar>,
    pub origin: String,
}

impl Setting {
    fn one(value: String, origin: String) -> Self {
        Self { values: vec![value.into()], origin }
    }
}

/// Settings by flag name.
pub type Settings = BTreeMap<String, Setting>;

/// A command line merged with variables and files.
#[derive(Debug, Default)]
pub struct Completed {
    pub args: Vec<String>,
    /// The flags that were added, with their sources.
    pub added: Settings,
    /// The configuration files and their drop-in directory.
    pub files: Vec<PathBuf>,
    /// Warnings to log.
    pub notes: Vec<String>,
    /// Remarks for standard error about the selected cluster.
    pub hints: Vec<String>,
    pub selection: Selection,
    /// A start's pending writes. Merging writes nothing, as the result may not parse.
    pub start: Option<Start>,
}

/// A command line, and the settings that override all files.
struct Line<'a> {
    root: &'a Command,
    /// The outermost subcommand's name.
    top: &'a str,
    command: &'a Command,
    args: &'a [String],
    given: GivenFlags,
    env: Settings,
}

impl<'a> Line<'a> {
    fn new(root: &'a Command, top: &'a Command, args: &'a [String], env: Settings) -> Self {
        let command = command(root, args).0;
        let mut given = GivenFlags::read(command, &args[1..]);
        // `sites` has this flag before its subcommands.
        given.values.extend(GivenFlags::read(top, &args[1..]).values.remove_entry("name"));
        Self { root, top: top.get_name(), command, args, given, env }
    }

    /// A flag's value on the command line or in a variable.
    fn value(&self, name: &str) -> Option<String> {
        self.given.values.get(name).cloned().or_else(|| last(&self.env, name))
    }

    fn takes(&self, name: &str) -> bool {
        flag(self.command, name).is_some()
    }

    /// Reads the files, and adds their warnings to `notes`.
    fn files(
        &self,
        wanted: Option<&Path>,
        default: &Path,
        notes: &mut Vec<String>,
    ) -> Result<Files, Fatal> {
        let files = Files::read(self.root, wanted, default, SERVING.contains(&self.top));
        let may_select_wrong_cluster = files.is_cluster_uncertain && self.takes("data-dir");
        if !files.errors.is_empty() && (may_select_wrong_cluster || !TOLERANT.contains(&self.top)) {
            return Err(Fatal(files.errors.join("\n")));
        }

        notes.clone_from(&files.errors);
        if SERVING.contains(&self.top) || COMPONENTS.contains(&self.top) {
            notes.extend(files.unused.iter().cloned());
            notes.extend(unknown_variables(self.root, &self.env));
        }
        Ok(files)
    }
}

fn last(settings: &Settings, name: &str) -> Option<String> {
    Some(settings.get(name)?.values.last()?.text.clone())
}

impl Completed {
    /// Merges variables, files and the cluster's own settings into `args`.
    ///
    /// Fails with a line for each file that cannot be read, and for each unknown key, or if the
    /// command needs a cluster that does not exist.
    pub fn of(
        mut root: Command,
        args: Vec<String>,
        env: impl Iterator<Item = (String, String)>,
        caller: &Caller,
    ) -> Result<Self, Fatal> {
        root.build();
        let top = args.iter().skip(1).find_map(|arg| root.find_subcommand(arg));
        let is_configurable = |top: &Command| ![SELF_CONFIGURED, "help"].contains(&top.get_name());
        let top = match top {
            Some(top) if is_configurable(top) && !asks_for_help(&args) => top,
            _ => return Ok(Self { args, ..Self::default() }),
        };

        let mut completed = Self { args: args.clone(), ..Self::default() };
        let mut line = Line::new(&root, top, &args, variables(env));
        let default_file = select::default_file(&line, caller);
        let config = line.value("config").map(PathBuf::from);
        let mut files = line.files(config.as_deref(), &default_file, &mut completed.notes)?;

        if let Some(note) = select::resolve_import_name(&mut completed.args, &line, &files, caller)?
        {
            line.given.values.remove("name");
            completed.notes.push(note);
        }

        let cluster_file = ClusterFile::of(&line, &mut files, &caller.home)?;
        let mut selected = select::select(&line, &files.settings, cluster_file.as_ref(), caller)?;
        completed.hints.append(&mut selected.hints);

        let mut cluster_settings = std::mem::take(&mut selected.settings);
        if start::remembers(&line) {
            let hints = &mut completed.hints;
            let mut start = Start::new(&line, &selected, cluster_file, caller, hints)?;
            // The cluster remembers the `--config` of an earlier start.
            if let Some(file) = start.config() {
                let remedy =
                    |error| Fatal(format!("{error}\n`--forget config` stops using {file}"));
                files = line
                    .files(Some(file.as_ref()), &default_file, &mut completed.notes)
                    .map_err(remedy)?;
            }
            cluster_settings.extend(start.settings(&line, &selected, &files.settings)?);
            selected.selection.cluster_file = start.cluster_file.take();
            completed.start = Some(start);
        }

        completed.selection = selected.selection;
        completed.added = files.settings;
        completed.files = files.paths;
        completed.added.extend(cluster_settings);

        let is_kind = completed.added.contains_key("kind-control-planes");
        if line.top == "up" && (is_kind || completed.selection.rootless.is_some()) {
            add_rootless_defaults(&mut completed.added);
        }

        completed.insert(&line, files.implied);
        Ok(completed)
    }

    /// Adds the variables, and puts all settings before the user's own flags.
    fn insert(&mut self, line: &Line<'_>, implied: Vec<(Scalar, String)>) {
        let Line { command, given, .. } = line;
        let added = &mut self.added;
        added.extend(line.env.clone());

        let joins = given.values.contains_key("join") || added.contains_key("join");
        if line.takes("join") && !joins {
            self.notes.extend(remove_agent_settings(added));
        }
        add_derived(command, given, added);

        added.retain(|name, _| !given.values.contains_key(name) && line.takes(name));
        added.retain(|name, _| !COMMAND_LINE_ONLY.contains(&name.as_str()));
        // These keys are for other commands, and must not change what is restored.
        if line.top == "restore" {
            added.retain(|name, _| {
                !["namespace", "overwrite", "volumes-only"].contains(&name.as_str())
            });
        }
        if line.takes("disable") {
            keep_disabled(implied, added);
        }

        let words = added.iter().flat_map(|(name, setting)| {
            let flag = flag(command, name).expect("others were left out");
            setting.values.iter().filter_map(move |it| format_flag(flag, name, it.for_flag(flag)))
        });
        let (_, after_subcommand) = self::command(line.root, line.args);
        self.args.splice(after_subcommand..after_subcommand, words);
    }

    /// The source of the flag that a parse error is about; `None` for the command line.
    pub fn origin(&self, error: &clap::Error) -> Option<&str> {
        let about = error.get(clap::error::ContextKind::InvalidArg)?.to_string();
        let name = about.trim_start_matches('-').split([' ', '=']).next()?;
        self.added.get(name).map(|setting| &*setting.origin)
    }
}

fn add_rootless_defaults(settings: &mut Settings) {
    for (flag, value) in ROOTLESS_DEFAULTS {
        let setting = Setting::one(value.to_owned(), "the defaults".to_owned());
        settings.entry(flag.to_owned()).or_insert(setting);
    }
}

fn asks_for_help(args: &[String]) -> bool {
    args.iter().take_while(|arg| *arg != "--").any(|arg| arg == "--help" || arg == "-h")
}

/// Whether a flag's value is a secret, and not the path of one.
pub fn is_secret_flag(name: &str) -> bool {
    let last = name.rsplit('-').next().unwrap_or(name);
    ["token", "creds", "password", "passphrase", "secret", "key"].contains(&last)
}

/// `--disable` overrides the key `disable`, but not k3s's other keys that switch an add-on off.
fn keep_disabled(implied: Vec<(Scalar, String)>, added: &mut Settings) {
    for (value, origin) in implied {
        let empty = Setting { values: Vec::new(), origin };
        let values = &mut added.entry("disable".to_owned()).or_insert(empty).values;
        if !values.contains(&value) {
            values.push(value);
        }
    }
}

/// A server shares its configuration with the agent on its machine. Returns warnings.
fn remove_agent_settings(added: &mut Settings) -> Vec<String> {
    let settings = [("server", "server"), ("token", "token"), ("token-file", "token")];
    let warnings = settings.into_iter().filter_map(|(name, what)| {
        let Setting { origin, .. } = added.remove(name)?;
        Some(format!(
            "ignoring the {what} in {origin}, which is for `knarr agent`; this command runs its \
             own cluster unless `join` is set"
        ))
    });
    warnings.collect()
}

/// Adds the flags that the command knows under an alias, and `--former-node-name`.
fn add_derived(command: &Command, given: &GivenFlags, added: &mut Settings) {
    for flag in command.get_arguments() {
        let aliases = flag.get_all_aliases().unwrap_or_default();
        let setting = aliases.into_iter().find_map(|alias| added.remove(alias));
        if let Some((name, setting)) = flag.get_long().zip(setting) {
            added.entry(name.to_owned()).or_insert(setting);
        }
    }

    if !given.values.contains_key("node-name")
        && let Some(node_name) = added.get("node-name")
        && let Some(former) = node_name.values.last().and_then(|it| it.former.clone())
    {
        let setting = Setting::one(former, node_name.origin.clone());
        added.insert("former-node-name".to_owned(), setting);
    }
}

/// The innermost subcommand, and the index of its first argument; 0 without a subcommand.
fn command<'a>(root: &'a Command, args: &[String]) -> (&'a Command, usize) {
    let mut command = root;
    let mut at = 0;
    for (index, arg) in args.iter().enumerate().skip(1) {
        if let Some(inner) = command.find_subcommand(arg) {
            (command, at) = (inner, index + 1);
        }
    }
    (command, at)
}

fn flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

/// The flags of all commands that read the configuration.
fn all_flags(command: &Command) -> Vec<&Arg> {
    let inner = command.get_subcommands().filter(|inner| inner.get_name() != SELF_CONFIGURED);
    let is_setting = |arg: &&Arg| arg.get_long().is_none_or(|it| !COMMAND_LINE_ONLY.contains(&it));
    command.get_arguments().filter(is_setting).chain(inner.flat_map(all_flags)).collect()
}

/// The flags on the command line, by canonical name.
struct GivenFlags {
    values: BTreeMap<String, String>,
}

impl GivenFlags {
    fn read(command: &Command, words: &[String]) -> Self {
        let mut values = BTreeMap::new();
        for (index, word) in words.iter().enumerate().take_while(|(_, word)| *word != "--") {
            let Some(long) = word.strip_prefix("--") else { continue };
            let (name, value) = match long.split_once('=') {
                Some((name, value)) => (name, value.to_owned()),
                None => (long, words.get(index + 1).cloned().unwrap_or_default()),
            };

            let flag = command.get_arguments().find(|arg| {
                let aliases = arg.get_all_aliases().unwrap_or_default();
                arg.get_long() == Some(name) || aliases.contains(&name)
            });
            if let Some(name) = flag.and_then(Arg::get_long) {
                values.insert(name.to_owned(), value);
            }
        }
        Self { values }
    }
}

/// Formats a flag as one argument; `None` for a switch that is off.
fn format_flag(flag: &Arg, name: &str, value: &str) -> Option<String> {
    match (flag.get_action(), value) {
        (ArgAction::SetTrue, "true" | "1") => Some(format!("--{name}")),
        (ArgAction::SetTrue, "false" | "0" | "") => None,
        (_, NO_VALUE) => Some(format!("--{name}")),
        // clap reports an invalid value.
        _ => Some(format!("--{name}={value}")),
    }
}

/// `KNARR_SECURE_PORT` is `--secure-port`.
fn variables(env: impl Iterator<Item = (String, String)>) -> Settings {
    let named = env.filter(|(_, value)| !value.is_empty()).filter_map(|(variable, value)| {
        let name = variable.strip_prefix("KNARR_")?.to_lowercase().replace('_', "-");
        Some((name, Setting::one(value, variable)))
    });
    with_current_names(named.collect())
}

/// A warning for each variable that no command reads.
fn unknown_variables(root: &Command, env: &Settings) -> Vec<String> {
    let flags = all_flags(root);
    let mut warnings = Vec::new();

    for (name, Setting { origin, .. }) in env {
        let reads =
            |it: &&Arg| it.get_long() == Some(name) || it.get_env() == Some(origin.as_ref());
        if flags.iter().any(reads) {
            continue;
        }

        let listed = flags.iter().filter(|it| !it.is_hide_set()).filter_map(|it| it.get_long());
        let suggestion = nearest(name, listed).map(|it| it.to_uppercase().replace('-', "_"));
        let remedy = suggestion.map(|it| format!("; did you mean KNARR_{it}?")).unwrap_or_default();
        warnings.push(format!("ignoring unknown environment variable {origin}{remedy}"));
    }
    warnings
}

/// The usable settings from the default configuration file and the environment.
pub fn machine(mut root: Command) -> Settings {
    root.build();
    let caller = Caller::of_this_process();
    let file = if selection::is_rootless() { &caller.user_config } else { Path::new(FILE) };
    let mut settings = Files::read(&root, None, file, false).settings;
    settings.extend(variables(environment()));
    settings
}

fn with_current_names(mut settings: Settings) -> Settings {
    for (old, new) in RENAMED {
        if let Some(setting) = settings.remove(old) {
            settings.entry(new.to_owned()).or_insert(setting);
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::named_clusters::{Home, Owner};

    /// Root's clusters are in `base/root`, and the user's in `base/user`.
    pub(super) fn caller(base: &Path, owner: Owner) -> Caller {
        let root = Home { base: base.join("root"), owner: Owner::Root };
        let user = Home { base: base.join("user"), owner: Owner::User };
        let (home, other) = if owner == Owner::Root { (root, user) } else { (user, root) };
        Caller {
            home,
            other_home: Some(other),
            user_config: base.join("config.yaml"),
            can_write: |dir| dir.exists() && dir.iter().any(|part| part == "user"),
            current_context: || None,
            is_service: false,
        }
    }

    pub(super) fn complete(line: &str, caller: &Caller) -> Result<Completed, String> {
        let args = ["knarr"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        Completed::of(knarr::command(), args, std::iter::empty(), caller).map_err(|why| why.0)
    }

    /// Root, on a machine without clusters.
    fn root() -> Caller {
        caller(Path::new("/nonexistent"), Owner::Root)
    }

    /// Merges files into a command line. The first is the configuration file, and the others are
    /// drop-ins. Messages have paths without the directory.
    fn merge(line: &str, files: &[(&str, &[u8])], env: &[&str]) -> Result<Completed, String> {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("c.d")).unwrap();
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).unwrap());
        let prefix = format!("{}/", dir.path().display());
        let args = format!("knarr {line} --config={prefix}c");
        let args = args.split(' ').map(Into::into).collect();
        let env =
            env.iter().map(|it| it.split_once('=').unwrap()).map(|(k, v)| (k.into(), v.into()));
        let mut completed = Completed::of(knarr::command(), args, env, &root())
            .map_err(|why| why.0.replace(&prefix, ""))?;
        completed.notes.iter_mut().for_each(|note| *note = note.replace(&prefix, ""));
        Ok(completed)
    }

    fn with(line: &str, config: &str) -> Result<Completed, String> {
        merge(line, &[("c", config.as_bytes())], &[])
    }

    /// The arguments that a configuration file adds.
    fn added(command: &str, config: &str) -> String {
        let args = with(command, config).unwrap().args;
        knarr::check_arguments(&args).unwrap();
        args[2..args.len() - 1].join(" ")
    }

    #[test]
    fn kubelet_configuration_adds_to_the_feature_gates() {
        let kubelet = b"apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
            featureGates: {PodCertificateRequest: true}";
        let config = b"feature-gates: ClusterTrustBundle=true";
        let args = merge("up", &[("c", config), ("c.d/k.yaml", kubelet)], &[]).unwrap().args;
        for gate in ["ClusterTrustBundle", "PodCertificateRequest"] {
            assert!(args.contains(&format!("--feature-gates={gate}=true")), "{args:?}");
        }
    }

    #[test]
    fn volumes_only_in_the_file_applies_to_backups_and_not_to_restores() {
        let is_set = |command: &str| {
            let completed = merge(command, &[("c", b"volumes-only: true")], &[]).unwrap();
            completed.added.contains_key("volumes-only")
        };

        assert!(is_set("backup --data-dir=/d") && !is_set("restore --data-dir=/d"));
    }

    #[test]
    fn safeguards_of_an_upgrade_are_overridden_only_on_the_command_line() {
        for flag in COMMAND_LINE_ONLY {
            assert!(with("upgrade", &format!("{flag}: true")).unwrap_err().contains(flag));
            let variable = format!("KNARR_{}=true", flag.to_uppercase().replace('-', "_"));
            let completed = merge("upgrade", &[("c", b"v: 1")], &[&variable]).unwrap();
            assert!(!completed.added.contains_key(flag), "{flag}");
        }
    }

    #[test]
    fn config_scalars_are_passed_to_flags_verbatim() {
        for text in ["01", "1.10", "1e3", "n", "0x10", "Yes"] {
            let args = with("up", &format!("node-name: {text}\ntls-san: [{text}]")).unwrap().args;
            assert!(args.contains(&format!("--tls-san={text}")), "{args:?}");
            let flags: crate::local::UpFlags = crate::test_support::parse(args).unwrap();
            assert_eq!(flags.node.node_name.as_deref(), Some(text));
        }
        assert_eq!(added("up", "max-pods: 050"), "--max-pods=050");
    }

    #[test]
    fn booleans_and_numbers_accept_yaml_forms() {
        let config = "anonymous-auth: no\nmax-pods: 1_000\nsecure-port: 0x1000\nselinux: Off\n\
                      wireguard: yes\nshare-images: 1\nv: +2\n---\n";
        let expected = "--anonymous-auth=false --max-pods=1000 --secure-port=4096 --share-images \
                        --v=+2 --wireguard";
        assert_eq!(added("up", config), expected);
    }

    #[test]
    fn former_node_name_is_passed_unless_a_flag_overrides_it() {
        assert_eq!(added("up", "node-name: 01"), "--former-node-name=1.0 --node-name=01");
        assert_eq!(added("up", "node-name: '01'"), "--node-name=01");
        assert!(with("up --node-name=a", "node-name: 01").unwrap().added.is_empty());
    }

    #[test]
    fn k3s_config_keys_are_translated_to_flags() {
        let config = "https-listen-port: 7443\nnode-label: [a=b]\ndisable: [traefik]\n\
            disable-network-policy: true\ndisable-kube-proxy: false\nflannel-backend: none\n\
            kubelet-arg: [max-pods=5, --max-pods=7]\netcd-s3: true\netcd-s3-bucket: b\n\
            kube-scheduler-arg: bind-address=0.0.0.0\nwrite-kubeconfig-mode: '0644'";
        let expected = "--backup-dir=s3://b/ --backup-schedule=0 */12 * * * \
            --component-bind-address=0.0.0.0 --disable=traefik --disable=network-policy \
            --disable=pod-network --max-pods=7 --node-labels=a=b --secure-port=7443";
        assert_eq!(added("up", config), expected);

        let [note] = &with("up", config).unwrap().notes[..] else { panic!("one warning") };
        assert!(note.contains("`write-kubeconfig-mode` has no effect"), "{note}");

        let files: [(&str, &[u8]); 2] =
            [("c", b"kubelet-arg: [max-pods=5]"), ("c.d/a.yaml", b"kubelet-arg: [selinux]")];
        assert!(!merge("up", &files, &[]).unwrap().added.contains_key("max-pods"));
    }

    #[test]
    fn flannel_backend_selects_the_pod_routing() {
        assert_eq!(added("up", "flannel-backend: vxlan"), "--pod-routing=prefer-vxlan");
        assert_eq!(added("up", "flannel-backend: host-gw"), "--pod-routing=direct");
    }

    #[test]
    fn k3s_keys_are_merged_with_flags_warned_about_or_rejected() {
        let config = "disable: coredns\nflannel-backend: none\nflannel-ipv6-masq: false";
        let Completed { args, notes, .. } = with("up --disable=traefik", config).unwrap();
        assert_eq!(args[2..4], ["--disable=pod-network", "--disable=traefik"]);
        assert!(notes.concat().contains("`flannel-ipv6-masq` has no effect"), "{notes:?}");
        let error = with("up", "kubelet-arg: tls-cert-file=/a").unwrap_err();
        assert!(error.contains("--tls-cert-file is not supported"), "{error}");
    }

    #[test]
    fn unsupported_k3s_keys_are_all_listed_without_values() {
        let config = "docker: true\ndatastore-endpoint: mysql://a:hunter2@b\n\
            kubelet-arg: [root-dir=/hunter2, nonsense=hunter2]\netcd-s3-secret-key: hunter2";
        let errors = with("up", config).unwrap_err();
        for key in ["docker", "datastore-endpoint", "root-dir", "nonsense", "etcd-s3-secret-key"] {
            assert_eq!(errors.lines().filter(|line| line.contains(key)).count(), 1, "{errors}");
        }
        assert!(!errors.contains("hunter2"), "{errors}");
    }

    #[test]
    fn flag_aliases_are_accepted_as_config_keys() {
        let expected = "--service-cluster-ip-range=10.9.0.0/16";
        assert_eq!(added("server", "service-cidr: 10.9.0.0/16"), expected);
        assert_eq!(added("kube-proxy", "node-name: a"), "--hostname-override=a");
        assert_eq!(
            added("kube-proxy", "node-name: a\nhostname-override: b"),
            "--hostname-override=b"
        );
        let root = knarr::command();
        for alias in all_flags(&root).iter().flat_map(|it| it.get_all_aliases().unwrap_or_default())
        {
            assert!(with("up", &format!("{alias}:")).is_ok(), "add {alias} to RENAMED");
        }
    }

    #[test]
    fn errors_of_all_config_files_are_listed_without_values() {
        let files: [(&str, &[u8]); 5] = [
            (
                "c",
                b"token: hunter2\nnode-lables: a\nmax_pods: 1\ncolour+: red\nsite: {a: hunter2}\n",
            ),
            ("c.d/1.yaml", b"token: hunter2\n# B\xfcro"),
            ("c.d/2.yaml", b"K10::hunter2"),
            ("c.d/3.yaml", b"apiVersion: v1\nkind: EncryptionConfiguration"),
            ("c.d/4.yaml", b"{token:hunter2}"),
        ];

        let expected = [
            "c: line 2, column 1: unknown field `node-lables`; did you mean `node-labels`?",
            "c: line 3, column 1: unknown field `max_pods`; did you mean `max-pods`?",
            "c: line 4, column 1: unknown field `colour`; remove it",
            "c: line 5, column 7: expected a value or a list of values, as --site takes them",
            "c.d/1.yaml: line 2, column 4: invalid UTF-8; save the file as UTF-8",
            "c.d/2.yaml: line 1, column 1: expected lines of the form `flag: value`",
            "c.d/3.yaml: line 2, column 7: --config does not take the kind \
             EncryptionConfiguration; use --encryption-provider-config",
            "c.d/4.yaml: line 1, column 2: unknown field `token...`; did you mean `token`?",
        ];
        assert_eq!(merge("up", &files, &[]).unwrap_err().lines().collect::<Vec<_>>(), expected);

        let many: String = (0..1000).map(|n| format!("k{n}: 1\n")).collect();
        assert_eq!(with("up", &many).unwrap_err().lines().count(), 100);
    }

    #[test]
    fn log_filter_may_be_a_list() {
        let arguments = added("up", "log-filter: [kubelet=debug, h2=off]");
        assert_eq!(arguments, "--log-filter=kubelet=debug --log-filter=h2=off");
    }

    #[test]
    fn invalid_config_value_is_reported_with_its_line() {
        let completed = with("up", "\nmax-pods: many").unwrap();
        let error = knarr::check_arguments(&completed.args).unwrap_err();
        assert!(completed.origin(&error).unwrap().ends_with("/c, line 2"));
    }

    #[test]
    fn config_error_fails_only_the_commands_that_it_affects() {
        for (line, config, notes) in [
            ("up", "max_pods: 1", None),
            ("reset", "max_pods: 1", None),
            ("down", "max_pods: 1", Some(1)),
            ("status", "max_pods: 1", Some(1)),
            ("down", "data_dir: /a", None),
            ("down", "[", None),
            ("version", "[", Some(1)),
            ("up --help", "[", Some(0)),
            ("help up", "[", Some(0)),
        ] {
            let note_count = with(line, config).ok().map(|completed| completed.notes.len());
            assert_eq!(note_count, notes, "{line} with {config}");
        }

        assert_eq!(added("down", "max_pods: 1\ndata-dir: /a"), "--data-dir=/a");
    }

    #[test]
    fn components_warn_of_unused_files_and_variables() {
        let files: [(&str, &[u8]); 4] =
            [("c", b""), ("c.d/a.YAML", b""), ("c.d/b.conf", b""), ("c.d/.b.swp", b"")];
        let env =
            ["KNARR_MAX_POD=3", "KNARR_PULL_CREDS=a", "KNARR_DRAIN=1", "KNARR_X=hunter2", "A=b"];
        let expected = [
            "ignoring c.d/a.YAML: a drop-in's name ends in .yaml or .yml",
            "ignoring c.d/b.conf: a drop-in's name ends in .yaml or .yml",
            "ignoring unknown environment variable KNARR_MAX_POD; did you mean KNARR_MAX_PODS?",
            "ignoring unknown environment variable KNARR_X; did you mean KNARR_V?",
        ];
        assert_eq!(merge("agent", &files, &env).unwrap().notes, expected);
        assert!(merge("status", &files, &env).unwrap().notes.is_empty());
    }

    #[test]
    fn lock_and_metadata_files_among_drop_ins_are_skipped() {
        let files: [(&str, &[u8]); 4] = [
            ("c", b""),
            ("c.d/.#a.yaml", b"root@host.1234"),
            ("c.d/._a.yaml", b"\0\x05\x16\x07"),
            ("c.d/.b.yaml", b"max-pods: 7"),
        ];
        let completed = merge("agent", &files, &[]).unwrap();
        assert!(completed.notes.is_empty() && completed.args.contains(&"--max-pods=7".into()));
    }

    #[test]
    fn new_cluster_warns_about_an_ignored_server_setting() {
        let notes = |line| with(line, "server: https://a:6443").unwrap().notes;
        assert!(
            notes("up")[0].starts_with("ignoring the server in c, line 1"),
            "{:?}",
            notes("up")
        );
        assert!(notes("agent").is_empty() && notes("up --join=b").is_empty());
    }

    #[test]
    fn config_file_may_be_utf_16_and_is_limited_to_16_mib() {
        let text: Vec<u8> =
            "\u{feff}site: a\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(merge("server", &[("c", &text)], &[]).unwrap().args[2], "--site=a");
        assert!(
            with("up", &" ".repeat((16 << 20) + 1)).unwrap_err().contains("larger than 16 MiB")
        );
    }

    #[test]
    fn kubeadm_kubelet_configuration_is_accepted() {
        let config = include_str!("kubelet_config/kubeadm.yaml");
        let expected = "--cluster-dns=10.96.0.10 --cluster-domain=cluster.local \
                        --pod-manifest-path=/etc/kubernetes/manifests";
        assert_eq!(added("up", config), expected);
        let expected = "c: these fields have no effect in knarr: authentication.x509.clientCAFile, \
                        cgroupDriver";
        assert_eq!(with("up", config).unwrap().notes, [expected]);
    }

    #[test]
    fn renamed_flags_are_read_under_both_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (config, variable, flag, port) in [
            ("", "", "", 10250),
            ("node-port: 1", "", "", 1),
            ("kubelet-port: 2", "", "", 2),
            ("{node-port: 1, kubelet-port: 2}", "", "", 2),
            ("kubelet-port: 2", "KNARR_NODE_PORT", "", 3),
            ("node-port: 1", "KNARR_KUBELET_PORT", "", 3),
            ("kubelet-port: 2", "KNARR_KUBELET_PORT", "--node-port=4", 4),
            ("node-port: 1", "KNARR_NODE_PORT", "--kubelet-port=4", 4),
        ] {
            fs::write(&file, config).unwrap();
            let line = format!("knarr up --config={} {flag}", file.path().display());
            let flags: crate::local::UpFlags =
                crate::test_support::parse(with_variable(&line, variable, "3")).unwrap();
            assert_eq!(flags.node.kubelet_port, port, "{config} {variable} {flag}");
            assert_eq!(flags.node.configuration.0["port"], port);
        }

        for (flag, variable) in [("--drain", ""), ("--stop-containers", ""), ("", "KNARR_DRAIN")] {
            let line = format!("knarr down --config=/dev/null {flag}");
            let matches = knarr::command()
                .try_get_matches_from(with_variable(&line, variable, "true"))
                .unwrap();
            let flags = matches.subcommand_matches("down").unwrap();
            assert!(flags.get_flag("stop_containers"), "{flag} {variable}");
        }
    }

    fn with_variable(line: &str, variable: &str, value: &str) -> Vec<String> {
        let args = line.split_whitespace().map(Into::into).collect();
        let env = [(variable.to_owned(), value.to_owned())].into_iter();
        Completed::of(knarr::command(), args, env, &root()).unwrap().args
    }

    #[test]
    fn server_ignores_the_agent_token_unless_it_joins() {
        for (line, set, has_token) in [
            ("server", "SERVER TOKEN", false),
            ("up", "SERVER TOKEN", false),
            ("agent", "SERVER TOKEN", true),
            ("server", "SERVER TOKEN JOIN", true),
            ("server --join=x", "SERVER TOKEN", true),
            ("server", "TOKEN", false),
        ] {
            let args = format!("knarr {line} --config=/dev/null");
            let env = set.split(' ').map(|name| (format!("KNARR_{name}"), "x".to_owned()));
            let completed = Completed::of(
                knarr::command(),
                args.split(' ').map(Into::into).collect(),
                env,
                &root(),
            )
            .unwrap();
            assert_eq!(completed.added.contains_key("token"), has_token, "{line} with {set}");
        }
    }

    #[test]
    fn configuration_file_named_yml_gets_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let misnamed = dir.path().join("config.yml");
        let default = dir.path().join("config.yaml");
        let unused = |wanted| Files::read(&knarr::command(), wanted, &default, true).unused;
        assert!(unused(None).is_empty());

        fs::write(&misnamed, "max-pods: 7").unwrap();
        assert!(unused(None).concat().contains("config.yml: the configuration file is"));
        assert!(unused(Some(&misnamed)).is_empty());
    }
}
