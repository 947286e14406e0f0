//! The settings that a start takes from its cluster: remembered flags and, for `knarr up`, kind's
//! or k3d's file and allocated ports and ranges.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Command};
use knarr_process::fatal::Fatal;
use knarr_process::state_file;

use super::cluster_file::{ClusterFile, REGISTRIES};
use super::select::Selected;
use super::{Line, NO_VALUE, RENAMED, Setting, Settings, flag, format_flag, with_current_names};
use crate::allocations::{Allocator, GATEWAY_PORTS, create_data_dir};
use crate::local::UpFlags;
use crate::named_clusters::{Caller, KIND_MARKER};
use crate::remembered::{self, Flags, ONE_OFF, Remembered, is_secret};

/// Flags that a server or an agent needs only for its first start.
const JOINING: [&str; 3] = ["join", "token", "token-file"];

/// The plan for one start.
#[derive(Debug, Default)]
pub struct Start {
    /// What to remember afterwards.
    pub remembered: Remembered,
    /// The path and text of kind's or k3d's file, for child processes.
    pub(super) cluster_file: Option<String>,
    /// The flags to add to the command line.
    flags: Flags,
    allocator: Option<Allocator>,
    registries: Option<String>,
    data_dir: PathBuf,
}

impl Start {
    pub(super) fn new(
        line: &Line<'_>,
        selected: &Selected,
        file: Option<ClusterFile>,
        caller: &Caller,
        hints: &mut Vec<String>,
    ) -> Result<Self, Fatal> {
        let data_dir = std::path::absolute(&selected.data_dir)?;
        let mut given = remembered::command_line_flags(line.root, line.command, line.args);

        // `--config` is remembered only for a regular file that is not a cluster file.
        let is_pipe = |values: &Vec<String>| !values.iter().all(|it| Path::new(it).is_file());
        if file.is_some() || given.get("config").is_some_and(is_pipe) {
            given.remove("config");
        }

        let is_up = line.top == "up";
        let file = file.filter(|_| is_up);
        let mut state = stored_state(line, &given, selected, file.is_some(), caller)?;
        if state.is_plain && file.is_some() {
            let message = "the default cluster exists, and a cluster file would change it for \
                           good: set --name for a new cluster";
            return Err(Fatal(message.to_owned()));
        }

        let is_plain = state.is_plain || !is_up;
        let is_unit = is_plain && caller.is_service;
        if is_unit {
            state.from_unit.clear();
        }
        forget(line.command, given.get("forget").map_or(&[], Vec::as_slice), &mut state, hints)?;
        if is_up && file.is_none() {
            require_kind_settings(&data_dir, &state)?;
        }

        if given.contains_key("kind-syntax") && has_run(&data_dir) {
            let hint = "the cluster exists and keeps its objects; `knarr reset` deletes it";
            hints.push(hint.to_owned());
        }

        let mut start = Self { data_dir, ..Self::default() };
        if file.is_some() {
            state.from_file.clear();
        }

        let is_unset = |name: &String| line.value(name).is_none() && !given.contains_key(name);
        let mut effective_flags = state.all();
        // If `--config` names a cluster file, the remembered configuration file still applies.
        effective_flags.retain(|name, _| is_unset(name) || (name == "config" && file.is_some()));
        // A file that was tried by hand must not replace the machine's.
        effective_flags.retain(|name, _| !is_unit || name != "config" || state.has_restored_config);
        // `knarr server` leaves the flags of the node to the next `knarr up`.
        let up = line.root.find_subcommand("up");
        effective_flags
            .retain(|name, _| line.takes(name) || up.and_then(|up| flag(up, name)).is_none());
        hints.extend(describe(line.command, &effective_flags)?);

        if let Some(mut file) = file {
            state.from_file = file.flags(line.root, &start.data_dir)?;
            hints.extend(file.warnings());
            // A file that is given again overrides earlier command lines.
            state.flags.retain(|name, _| !state.from_file.contains_key(name));
            effective_flags
                .extend(state.from_file.clone().into_iter().filter(|(name, _)| is_unset(name)));
            start.cluster_file = Some(file.text);
            start.registries = file.translation.registries;
        }

        record(&mut state, given, is_plain, is_unit, hints);
        Ok(Self { remembered: state, flags: effective_flags, ..start })
    }

    /// The remembered configuration file.
    pub(super) fn config(&mut self) -> Option<String> {
        self.flags.remove("config")?.pop()
    }

    /// The cluster's settings, which override those of the configuration `files`.
    pub(super) fn settings(
        &mut self,
        line: &Line<'_>,
        selected: &Selected,
        files: &Settings,
    ) -> Result<Settings, Fatal> {
        let allocations = selected.allocations.clone().filter(|_| line.top == "up");
        self.allocator = allocations.map(|(cluster, dir)| {
            let fixed = self.fixed_flags(line, files, cluster.name.as_deref());
            Allocator { cluster, dir, fixed }
        });

        let allocations = match &self.allocator {
            Some(allocator) => allocator.existing()?,
            None => Default::default(),
        };
        let origin = format!("the cluster in {}", self.data_dir.display());
        let allocated = allocations
            .into_iter()
            .map(|(name, value)| (name, Setting::one(value, origin.clone())));
        let mut settings = with_current_names(allocated.collect());

        for (name, values) in &self.flags {
            let values = words(line.command, name, values).into_iter().map(Into::into).collect();
            let origin = format!("the cluster's flags (`--forget {name}` drops a remembered one)");
            settings.insert(name.clone(), Setting { values, origin });
        }
        Ok(settings)
    }

    /// The flags that the user has set, and that are therefore not allocated.
    fn fixed_flags(
        &self,
        line: &Line<'_>,
        files: &Settings,
        cluster_name: Option<&str>,
    ) -> BTreeSet<String> {
        // A named cluster's API port and ranges override the machine's configuration.
        let is_gateway = |name: &str| GATEWAY_PORTS.iter().any(|(flag, ..)| *flag == name);
        let configured = files.keys().filter(|name| cluster_name.is_none() || is_gateway(name));
        let given = line.given.values.keys().chain(line.env.keys()).chain(self.flags.keys());
        let mut fixed: BTreeSet<String> = given.chain(configured).cloned().collect();

        // `chosen.yaml` keeps the old flag names, so that earlier releases can read it.
        for (old, new) in RENAMED {
            if fixed.contains(new) {
                fixed.insert(old.to_owned());
            }
        }
        fixed
    }

    /// Writes what the start needs. Returns flags for the newly allocated values.
    pub fn prepare(&self, flags: &UpFlags) -> Result<Vec<String>, Fatal> {
        let published: Vec<u16> = flags.node.publish.iter().map(|port| port.host_port).collect();
        let allocated = self.allocator.as_ref().map(|it| it.allocate(&published)).transpose()?;
        if let Some(text) = &self.registries {
            create_data_dir(&self.data_dir)?;
            state_file::update_private(&self.data_dir.join(REGISTRIES), text.as_bytes())?;
        }
        let allocated = allocated.into_iter().flatten();
        Ok(allocated.map(|(name, value)| format!("--{name}={value}")).collect())
    }
}

/// Whether a command remembers its flags. A child node gets all of them from its parent.
pub(super) fn remembers(line: &Line<'_>) -> bool {
    ["up", "server", "agent"].contains(&line.top)
        && !line.given.values.contains_key("end-with-stdin")
}

fn stored_state(
    line: &Line<'_>,
    given: &Flags,
    selected: &Selected,
    has_file: bool,
    caller: &Caller,
) -> Result<Remembered, Fatal> {
    if line.top == "agent" {
        let root = selected.selection.root_dir.as_deref().unwrap_or("/");
        return Remembered::of_agent(Path::new(root));
    }

    match Remembered::read(&selected.data_dir)? {
        // A restore, or `knarr server`, may have written it for a named or rootless cluster.
        Some(state) if selected.allocations.is_some() => {
            Ok(Remembered { is_plain: false, ..state })
        }
        Some(state) => Ok(state),
        None => first_state(given, selected, has_file, caller),
    }
}

/// Adds the flags of this start, except those that are never remembered.
fn record(
    state: &mut Remembered,
    given: Flags,
    is_plain: bool,
    is_unit: bool,
    hints: &mut Vec<String>,
) {
    state.has_restored_config &= !given.contains_key("config");
    if is_unit {
        state.flags.retain(|name, _| !given.contains_key(name));
        state.from_unit = given;
    } else {
        state.flags.extend(given);
    }
    state.retain(|name, _| !ONE_OFF.contains(&name) && !(is_plain && JOINING.contains(&name)));

    let secrets = state.all().into_iter().filter(|(name, values)| is_secret(name, values));
    for (name, _) in secrets.filter(|_| !is_unit) {
        hints.push(format!("--{name} is not remembered: it may be secret"));
    }
    state.retain(|name, values| !is_secret(name, values));
}

/// The state of a cluster that has remembered nothing so far.
fn first_state(
    given: &Flags,
    selected: &Selected,
    has_file: bool,
    caller: &Caller,
) -> Result<Remembered, Fatal> {
    let is_new = !has_run(&selected.data_dir) || given.contains_key("server-number");
    let has_kind_syntax = given.contains_key("kind-syntax");
    let is_local = selected.allocations.is_some();
    let is_plain = !is_local && !(is_new && (has_kind_syntax || has_file));

    // A unit's last command line was most likely its own.
    let is_unit = is_plain && caller.is_service;
    let flags = if is_unit { Flags::new() } else { Remembered::last_flags(&selected.data_dir)? };
    let is_disposable = has_kind_syntax && is_new;
    Ok(Remembered { is_disposable, is_plain, flags, ..Remembered::default() })
}

/// Flags are remembered once a cluster is ready. Without them, a cluster of `kind` would listen on
/// all addresses, and its Pods would write to the host's paths.
fn require_kind_settings(data_dir: &Path, state: &Remembered) -> Result<(), Fatal> {
    let has_settings = state.from_file.contains_key("kind-control-planes");
    if has_settings || !data_dir.join(KIND_MARKER).exists() {
        return Ok(());
    }

    let message = "this cluster of kind lacks its settings, as after a failed creation: give its \
                   file with --config, or delete it and create it again";
    Err(Fatal(message.to_owned()))
}

/// A server with an external etcd has no store, but has a CA.
fn has_run(data_dir: &Path) -> bool {
    knarr_os::paths::store(data_dir).exists() || knarr_os::paths::pki(data_dir).exists()
}

fn forget(
    command: &Command,
    names: &[String],
    state: &mut Remembered,
    hints: &mut Vec<String>,
) -> Result<(), Fatal> {
    let remembered_flags = state.all();
    for name in names.iter().map(|name| name.trim_start_matches('-')) {
        if name != "all" && !remembered_flags.contains_key(name) {
            flag(command, name)
                .ok_or_else(|| Fatal(format!("--forget: there is no flag --{name}")))?;
            hints.push(format!("--forget has no effect on --{name}, which is not remembered"));
        }

        state.retain(|other, _| name != "all" && other != name);
    }
    Ok(())
}

/// A flag's values as it takes them on a command line.
fn words(command: &Command, name: &str, values: &[String]) -> Vec<String> {
    let single = flag(command, name).filter(|flag| !matches!(flag.get_action(), ArgAction::Append));
    match single.and_then(|flag| flag.get_value_delimiter()) {
        _ if values.is_empty() => vec![NO_VALUE.to_owned()],
        Some(delimiter) => vec![values.join(&delimiter.to_string())],
        None => values.to_vec(),
    }
}

/// Remembered flags as the words of a command line.
fn command_line(command: &Command, used: &Flags) -> Result<Vec<String>, Fatal> {
    let mut args = Vec::new();
    for (name, values) in used {
        let flag = flag(command, name).ok_or_else(|| {
            Fatal(format!("this version lacks the remembered flag --{name}: add --forget {name}"))
        })?;
        args.extend(
            words(command, name, values).iter().filter_map(|it| format_flag(flag, name, it)),
        );
    }
    Ok(args)
}

/// The hint about the remembered flags that a start uses.
fn describe(command: &Command, used: &Flags) -> Result<Option<String>, Fatal> {
    let args = command_line(command, used)?;
    let hint = format!("using the remembered flags {} (--forget FLAG drops one)", args.join(" "));
    Ok((!args.is_empty()).then_some(hint))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::tests::{caller, complete};
    use super::*;
    use crate::named_clusters::Owner;

    /// Runs a start of root's up to readiness. Returns the flags that were added, and the hints.
    fn start(base: &Path, flags: &str) -> Result<(String, String), String> {
        start_as(&caller(base, Owner::Root), base, flags)
    }

    fn start_as_unit(base: &Path, flags: &str) -> (String, String) {
        start_as(&Caller { is_service: true, ..caller(base, Owner::Root) }, base, flags).unwrap()
    }

    fn start_as(caller: &Caller, base: &Path, flags: &str) -> Result<(String, String), String> {
        let dir = base.join("root/knarr");
        let completed = complete(&format!("up --data-dir={} {flags}", dir.display()), caller)?;
        knarr::check_arguments(&completed.args).unwrap();
        fs::create_dir_all(knarr_os::paths::store(&dir)).unwrap();
        completed.start.unwrap().remembered.write(&dir).unwrap();
        let added = completed.args[2..].iter().take_while(|arg| !arg.starts_with("--data-dir"));
        Ok((added.cloned().collect::<Vec<_>>().join(" "), completed.hints.join("\n")))
    }

    #[test]
    fn created_cluster_remembers_replaces_and_forgets_flags() {
        let base = tempfile::tempdir().unwrap();
        let added = |flags| start(base.path(), flags).unwrap();

        let first = "--kind-syntax -d --wait 1s -v 2 --nodes 2 -p 1:2 -p 3:4 --selinux \
                     --manifests-dir m --audit-policy-file /p --audit-log-path - \
                     --initial-cluster-token hunter2";
        assert!(added(first).1.contains("--initial-cluster-token is not remembered"));

        let manifests = std::path::absolute("m").unwrap();
        let expected = format!(
            "--audit-log-path=- --audit-policy-file=/p --manifests-dir={} --nodes=2 \
             --publish=1:2 --publish=3:4 --selinux",
            manifests.display()
        );
        let (flags, hints) = added("");
        assert!(flags == expected && hints.contains(&expected), "{flags}\n{hints}");

        let second = "-p 5:6 --forget selinux,manifests-dir,audit-log-path,audit-policy-file";
        assert_eq!(added(second).0, "--nodes=2");
        assert_eq!(added("").0, "--nodes=2 --publish=5:6");

        assert!(start(base.path(), "--forget nodse").unwrap_err().contains("no flag --nodse"));
        assert_eq!(added("--forget all"), (String::new(), String::new()));
    }

    #[test]
    fn default_cluster_remembers_its_flags_and_refuses_a_cluster_file() {
        let base = tempfile::tempdir().unwrap();
        start(base.path(), "--max-pods 7 --join https://192.0.2.1:2380 --token-file /t").unwrap();
        assert_eq!(start(base.path(), "").unwrap().0, "--max-pods=7");

        let file = base.path().join("kind.yaml");
        fs::write(&file, "apiVersion: kind.x-k8s.io/v1alpha4\nkind: Cluster").unwrap();
        let refused = start(base.path(), &format!("--config={}", file.display())).unwrap_err();
        assert!(refused.contains("the default cluster exists"), "{refused}");
    }

    #[test]
    fn flag_that_is_removed_from_a_unit_loses_its_effect() {
        let base = tempfile::tempdir().unwrap();
        let by_hand = |flags| start(base.path(), flags).unwrap().0;
        let by_unit = |flags| start_as_unit(base.path(), flags).0;

        by_hand("--selinux --max-pods 7");
        assert_eq!(by_unit("--max-pods 8 --nodes 2"), "--selinux");
        assert_eq!(by_hand(""), "--max-pods=8 --nodes=2 --selinux");
        assert_eq!(by_unit(""), "--selinux");
        assert_eq!(by_hand(""), "--selinux");
    }

    #[test]
    fn server_and_agent_in_one_directory_remember_their_own_flags() {
        let base = tempfile::tempdir().unwrap();
        let root = base.path();
        let data = root.join("var/lib/knarr");
        fs::create_dir_all(&data).unwrap();
        let added = |command: &str, flags: &str| {
            let place = match command {
                "agent" => format!("--root-dir={}", root.display()),
                _ => format!("--data-dir={}", data.display()),
            };
            let line = format!("{command} {place} {flags}");
            let completed = complete(&line, &caller(root, Owner::Root)).unwrap();
            knarr::check_arguments(&completed.args).unwrap();

            let state = completed.start.unwrap().remembered;
            match command {
                "agent" => state.write_for_agent(root).unwrap(),
                _ => state.write(&data).unwrap(),
            }
            let added = completed.args[2..].iter().take_while(|arg| **arg != place);
            added.cloned().collect::<Vec<_>>().join(" ")
        };

        added("up", "--max-pods 7");
        added("server", "--anonymous-auth=false --join https://192.0.2.1:6443");
        added("agent", "--server https://192.0.2.1:6443 --token-file /t --wireguard");

        assert_eq!(added("server", ""), "--anonymous-auth=false");
        assert_eq!(added("agent", ""), "--server=https://192.0.2.1:6443 --wireguard");
        assert_eq!(added("agent", "--forget wireguard"), "--server=https://192.0.2.1:6443");
        assert_eq!(added("server", "--forget anonymous-auth"), "");
        assert_eq!(added("up", ""), "--max-pods=7");
    }

    #[test]
    fn restored_flags_outlast_the_starts_of_a_unit() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("root/knarr");
        fs::create_dir_all(&dir).unwrap();
        start_as_unit(base.path(), "--max-pods 7");

        Remembered::restored(Remembered::in_effect(&dir).unwrap()).write(&dir).unwrap();
        assert_eq!(start_as_unit(base.path(), "").0, "--max-pods=7");
    }

    #[test]
    fn last_flags_of_format_5_are_remembered_outside_a_unit() {
        let with_record = |text: &str| {
            let base = tempfile::tempdir().unwrap();
            fs::create_dir_all(base.path().join("root/knarr/store")).unwrap();
            fs::write(base.path().join("root/knarr/last-flags.json"), text).unwrap();
            base
        };
        let record = r#"{"initial-cluster-token":["REDACTED"],"max-pods":["7"]}"#;

        let base = with_record(record);
        assert_eq!(start(base.path(), "").unwrap().0, "--max-pods=7");
        assert!(!base.path().join("root/knarr/last-flags.json").exists());
        assert_eq!(start(base.path(), "").unwrap().0, "--max-pods=7");

        assert_eq!(start_as_unit(with_record(record).path(), "").0, "");
        assert!(start(with_record("").path(), "").unwrap_err().contains("last-flags.json"));
    }

    #[test]
    fn existing_cluster_does_not_become_disposable() {
        let base = tempfile::tempdir().unwrap();
        fs::create_dir_all(knarr_os::paths::store(&base.path().join("root/knarr-a"))).unwrap();

        let completed = complete("up --name a --kind-syntax", &caller(base.path(), Owner::Root));
        assert!(!completed.unwrap().start.unwrap().remembered.is_disposable);
    }

    #[test]
    fn cluster_file_is_checked_at_once_and_remembered() {
        let base = tempfile::tempdir().unwrap();
        let file = base.path().join("k3d.yaml");
        let with = |args: &[&str]| {
            let args: Vec<_> = args.iter().map(|arg| format!("{{arg: {arg}}}")).collect();
            let options = format!("options: {{k3s: {{extraArgs: [{}]}}}}", args.join(", "));
            let head = "apiVersion: k3d.io/v1alpha5\nkind: Simple\nagents: 1";
            fs::write(&file, format!("{head}\n{options}")).unwrap();
            start(base.path(), &format!("--config={}", file.display()))
        };

        let errors = with(&["--docker", "--data-dir=/a", "--node-label=a b=c"]).unwrap_err();
        for word in ["`docker`", "--data-dir", "--per-node", "warning: "] {
            assert!(errors.contains(word), "{errors}");
        }

        let expected = "--disable=pod-network --ingress-classes=traefik --ingress-classes=nginx \
                        --max-pods=7 --nodes=2 --storage-classes=standard";
        assert_eq!(
            with(&["--flannel-backend=none", "--kubelet-arg=max-pods=7"]).unwrap().0,
            expected
        );

        fs::remove_file(&file).unwrap();
        assert_eq!(start(base.path(), "").unwrap().0, expected);
    }

    #[test]
    fn tuning_of_upstreams_components_only_gets_a_warning() {
        let base = tempfile::tempdir().unwrap();
        let file = base.path().join("kind.yaml");
        let text = "apiVersion: kind.x-k8s.io/v1alpha4\nkind: Cluster\nkubeadmConfigPatches:\n\
            - '{kind: KubeletConfiguration, syncFrequency: 10s, kubeAPIQPS: 500}'\n\
            - '{kind: ClusterConfiguration, scheduler: {extraArgs: {leader-elect: \"false\"}}}'";
        fs::write(&file, text).unwrap();

        let (_, hints) = start(base.path(), &format!("--config={}", file.display())).unwrap();
        for setting in ["syncFrequency", "kubeAPIQPS", "--leader-elect"] {
            assert!(hints.contains(&format!("{setting} has no effect")), "{hints}");
        }
    }

    #[test]
    fn cluster_of_kind_does_not_start_without_its_settings() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("root/knarr-kind-a");
        let file = base.path().join("kind.yaml");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(KIND_MARKER), "a").unwrap();
        fs::write(&file, knarr_cluster_config_core::as_kind::DEFAULT_FILE).unwrap();

        let caller = caller(base.path(), Owner::Root);
        let up = |flags: &str| complete(&format!("up --name kind-a {flags}"), &caller);
        assert!(up("-d").is_err_and(|error| error.contains("lacks its settings")));

        let created = up(&format!("--config={}", file.display())).unwrap();
        created.start.unwrap().remembered.write(&dir).unwrap();
        assert!(up("-d").unwrap().args.iter().any(|arg| arg == "--private-host-paths"));
        assert!(up("--forget all").is_err());
    }
}
