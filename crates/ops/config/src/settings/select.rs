//! Decides which cluster a command addresses, from `--name`, the directories, the user and
//! kubectl's current context.

use std::path::{Path, PathBuf};

use knarr_gostd_core::spelling::distance;
use knarr_process::fatal::Fatal;
use knarr_process::selection::Selection;

use super::cluster_file::ClusterFile;
use super::files::Files;
use super::{FILE, Line, Setting, Settings, flag, last};
use crate::allocations::Allocator;
use crate::named_clusters::{Caller, Cluster, Home, Owner, check_name, is_valid_name};
use crate::remembered::Remembered;

/// What a command needs of its cluster. Without `--name`, that is the default cluster if it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// It creates the cluster if necessary.
    Creates,
    /// It checks the machine for a cluster that need not exist.
    Inspects,
    /// Uninstall scripts run it for the default cluster, which need not exist.
    Stops,
    /// The cluster must exist.
    Exists,
    /// The cluster must exist, and may be that of the current context.
    Follows,
    /// It follows the current context, and also works without a cluster.
    Reports,
    /// It uses kubectl's configuration.
    Connects,
}

/// `None` for servers and components, which never depend on the user or on other clusters.
fn need(line: &Line<'_>) -> Option<Need> {
    let has = |name: &str| line.given.values.contains_key(name);
    let need = match (line.top, line.command.get_name()) {
        ("restore", _) if has("check") => return None,
        ("restore", _) if has("in-place") => Need::Exists,
        ("up" | "restore", _) | ("store", "import" | "restore") => Need::Creates,
        ("check", "host") => Need::Inspects,
        ("down" | "reset", _) => Need::Stops,
        ("backup", _) => Need::Exists,
        ("status" | "support-bundle", _) | ("check", "security" | "upgrade") | (_, "sites") => {
            Need::Reports
        }
        ("why" | "trace" | "history" | "undo" | "dashboard", _) => Need::Connects,
        ("check", "network")
        | ("certificate" | "encryption" | "images" | "kubeconfig" | "manifests", _)
        | ("sites" | "store" | "token" | "volumes", _) => Need::Follows,
        _ => return None,
    };

    let selects_cluster = ["name", "data-dir", "root-dir"].iter().any(|name| line.takes(name));
    selects_cluster.then_some(need)
}

/// The cluster that a command addresses.
#[derive(Debug, Default)]
pub(super) struct Selected {
    /// Its name and directories, which override the configuration files.
    pub(super) settings: Settings,
    pub(super) selection: Selection,
    pub(super) hints: Vec<String>,
    pub(super) data_dir: PathBuf,
    /// The cluster and the directory of its allocations, if it gets free ports.
    pub(super) allocations: Option<(Cluster, PathBuf)>,
}

impl Selected {
    fn set(&mut self, flag: &str, value: impl AsRef<Path>) {
        let value = value.as_ref().display().to_string();
        self.settings.insert(flag.to_owned(), Setting::one(value, "the cluster's name".to_owned()));
    }
}

/// Root's place for a cluster, if this ordinary user may write it, as a service account can.
fn shared_dir(caller: &Caller, name: Option<&str>) -> Option<PathBuf> {
    let machine = caller.other_home.as_ref().filter(|_| !caller.is_root())?;
    Some(machine.cluster(name).dir()).filter(|dir| (caller.can_write)(dir))
}

/// The configuration file without `--config`: root's, except for a user's own clusters.
pub(super) fn default_file(line: &Line<'_>, caller: &Caller) -> PathBuf {
    let name = line.value("name");

    // The machine's settings could join a cluster of `kind` to another, or publish it.
    let cluster = caller.home.cluster(name.as_deref());
    if cluster.kind_name().is_some() {
        return cluster.dir().join("config.yaml");
    }

    let is_local = need(line).is_some_and(|need| need != Need::Connects || name.is_some());
    if caller.is_root() || !is_local || shared_dir(caller, name.as_deref()).is_some() {
        return FILE.into();
    }
    let configured = last(&Files::read(line.root, None, FILE.as_ref(), false).settings, "data-dir");
    match configured.is_some_and(|dir| name.is_none() && (caller.can_write)(dir.as_ref())) {
        true => FILE.into(),
        false => caller.user_config.clone(),
    }
}

/// The name that the user gave. Release 0.1 read `name: no` as `false`, and created the cluster's
/// directory under that name.
fn given_name(
    line: &Line<'_>,
    files: &Settings,
    file: Option<&ClusterFile>,
    home: &Home,
) -> Result<Option<String>, Fatal> {
    let top = line.root.find_subcommand(line.top);
    let takes_name = line.takes("name") || top.is_some_and(|top| flag(top, "name").is_some());
    if !takes_name {
        return Ok(None);
    }

    let exists = |name: &str| home.cluster(Some(name)).exists();
    let configured = files.get("name").and_then(|setting| setting.values.last());
    let configured = configured.map(|name| match &name.former {
        Some(former) if exists(former) && !exists(&name.text) => former.clone(),
        _ => name.text.clone(),
    });
    let name = line.value("name").or_else(|| file?.translation.name.clone()).or(configured);
    let Some(name) = name else { return Ok(None) };

    check_name(&name)
        .map_err(|reason| Fatal(format!("invalid cluster name in --name {name:?}: {reason}")))?;
    Ok(Some(name))
}

fn asks_for_rootless(line: &Line<'_>, files: &Settings) -> bool {
    let set = line.env.get("rootless").or(files.get("rootless")).and_then(|it| it.values.last());
    let set = set.map(|value| value.former.as_ref().unwrap_or(&value.text));
    line.given.values.contains_key("rootless") || set.is_some_and(|it| it == "true" || it == "1")
}

/// Selects the cluster. Fails if the command needs one that does not exist, or is another user's.
pub(super) fn select(
    line: &Line<'_>,
    files: &Settings,
    file: Option<&ClusterFile>,
    caller: &Caller,
) -> Result<Selected, Fatal> {
    let need = need(line);
    // Servers and components use the machine's clusters, whoever runs them.
    let home = match &caller.other_home {
        Some(machine) if need.is_none() && !caller.is_root() => machine,
        _ => &caller.home,
    };
    let name = given_name(line, files, file, home)?;

    // A named cluster ignores the locations in the configuration files.
    let configured = |flag: &str| match line.value(flag) {
        None if name.is_none() => last(files, flag),
        configured => configured,
    };
    let configured_if_taken = |flag: &str| if line.takes(flag) { configured(flag) } else { None };
    let data_dir = configured_if_taken("data-dir");
    let root_dir = configured_if_taken("root-dir");
    let shared = if need.is_some() { shared_dir(caller, name.as_deref()) } else { None };
    let is_remote = line.top != "up"
        && configured_if_taken("kubeconfig").or_else(|| configured_if_taken("context")).is_some();
    let is_location_known =
        data_dir.is_some() || root_dir.is_some() || shared.is_some() || is_remote;

    let is_rootless = asks_for_rootless(line, files);
    if line.top == "up" && is_rootless && caller.is_root() {
        return Err(Fatal("--rootless is for an ordinary user: run this without sudo".to_owned()));
    }

    let mut selected = Selected::default();
    let mut cluster = home.cluster(name.as_deref());
    if !is_location_known && let Some(need) = need {
        let search = Search { need, caller, top: line.top, is_rootless };
        cluster = search.find(cluster, &mut selected.hints)?;
    }

    let is_explicit = name.is_some() || data_dir.is_some() || root_dir.is_some();
    let custom_dir = configured("data-dir").map(PathBuf::from).or(shared);
    selected.selection = Selection {
        name: cluster.name.clone(),
        data_dir,
        root_dir,
        is_explicit,
        ..selected.selection
    };
    if need == Some(Need::Connects) && name.is_none() {
        return Ok(selected);
    }

    selected.data_dir = custom_dir.clone().unwrap_or_else(|| cluster.dir());
    match cluster.home.owner {
        Owner::Root => place_for_root(&mut selected, &cluster),
        Owner::User => place_for_user(&mut selected, &cluster, line, caller, custom_dir.is_some()),
    }

    // A variable or the machine's configuration may name another cluster than the file does.
    let matches_file = file.is_none_or(|file| file.translation.name == name);
    let is_meant = matches_file || line.given.values.contains_key("name");
    add_for_command(&mut selected, &cluster, line, is_meant)?;
    Ok(selected)
}

fn place_for_root(out: &mut Selected, cluster: &Cluster) {
    if cluster.name.is_some() {
        out.set("data-dir", cluster.dir());
        out.set("root-dir", cluster.dir().join("root"));
        out.allocations = Some((cluster.clone(), cluster.dir()));
    }
}

/// A data directory outside the user's home may be that of `knarr server`, which has no node.
fn place_for_user(
    selected: &mut Selected,
    cluster: &Cluster,
    line: &Line<'_>,
    caller: &Caller,
    is_elsewhere: bool,
) {
    let data_dir =
        std::path::absolute(&selected.data_dir).unwrap_or_else(|_| selected.data_dir.clone());
    let given_root = selected.selection.root_dir.clone().map(PathBuf::from);
    let root = given_root.clone().unwrap_or_else(|| data_dir.join("root"));

    let is_starting = line.top == "up" || need(line) == Some(Need::Inspects);
    let is_root_missing = matches!(root.try_exists(), Ok(false));
    let is_root_planned = is_root_missing && (given_root.is_some() || !is_elsewhere);
    let has_node = is_starting || (caller.can_write)(&root) || is_root_planned;
    if has_node {
        selected.set("root-dir", &root);
    }

    let has_nothing_to_stop =
        need(line) == Some(Need::Stops) && !data_dir.exists() && !root.exists();
    selected.selection.rootless = (has_node && !has_nothing_to_stop).then(|| data_dir.clone());
    selected.set("data-dir", &data_dir);
    selected.allocations = Some((cluster.clone(), data_dir));
}

/// `is_meant` is whether the cluster is the one that the command line names.
fn add_for_command(
    selected: &mut Selected,
    cluster: &Cluster,
    line: &Line<'_>,
    is_meant: bool,
) -> Result<(), Fatal> {
    if let Some(name) = &cluster.name {
        selected.set("name", name);
    }

    let command = line.command.get_name();
    let connects =
        matches!(command, "network" | "why" | "trace" | "history" | "undo" | "dashboard");
    let is_configured = cluster.name.is_none() && line.value("kubeconfig").is_some();
    if connects && selected.allocations.is_some() && !is_configured {
        selected.set("kubeconfig", knarr_os::paths::kubeconfig(&selected.data_dir));
    }

    // `check host` checks the ports and ranges that the cluster has been allocated.
    if command == "host"
        && let Some((cluster, dir)) = selected.allocations.clone()
    {
        let allocated = Allocator { cluster, dir, fixed: Default::default() }.existing();
        for (flag, value) in &allocated.unwrap_or_default() {
            selected.set(flag, value);
        }
        selected.settings = super::with_current_names(std::mem::take(&mut selected.settings));
    }

    // As in kind, `delete cluster` does not ask about a cluster that `create cluster` made.
    if command == "reset" && line.given.values.contains_key("kind-syntax") {
        skip_confirmation_if_disposable(selected, line, is_meant);
    }
    Ok(())
}

fn skip_confirmation_if_disposable(selected: &mut Selected, line: &Line<'_>, is_meant: bool) {
    let is_absent =
        !selected.selection.is_explicit && selected.data_dir.try_exists().is_ok_and(|it| !it);
    let is_disposable =
        || Remembered::read(&selected.data_dir).ok().flatten().is_some_and(|it| it.is_disposable);

    let has_yes = line.args.iter().any(|arg| arg == "-y");
    if !has_yes && (is_absent || is_meant && is_disposable()) {
        selected.set("yes", "true");
    }
}

/// Looks for a cluster among those in the usual places.
struct Search<'a> {
    need: Need,
    caller: &'a Caller,
    top: &'a str,
    /// Whether `--rootless` is set.
    is_rootless: bool,
}

impl Search<'_> {
    fn find(&self, wanted: Cluster, hints: &mut Vec<String>) -> Result<Cluster, Fatal> {
        let Self { need, caller, top, .. } = *self;
        if need == Need::Connects && wanted.name.is_none() {
            return Ok(current(caller, &caller.home).unwrap_or(wanted));
        }
        if wanted.exists() || need == Need::Inspects {
            return Ok(wanted);
        }

        let follows_context =
            wanted.name.is_none() && matches!(need, Need::Follows | Need::Reports);
        if follows_context && let Some(cluster) = current(caller, &caller.home) {
            if top != "status" {
                let label = cluster.label();
                hints.push(format!("using the cluster {label} of kubectl's current context"));
            }
            return Ok(cluster);
        }

        let clusters = caller.home.clusters();
        let foreign = self.foreign(&wanted, follows_context, clusters.is_empty());
        match (need, &foreign) {
            // It reports what it can see of root's cluster.
            (Need::Reports, Some(cluster)) if !caller.is_root() => return Ok(cluster.clone()),
            (Need::Reports, _) if wanted.name.is_none() => {
                hints.extend(foreign.iter().map(belongs_to_another));
                return Ok(wanted);
            }
            (Need::Creates, _) => return self.create(wanted, foreign, &clusters, hints),
            _ => {}
        }

        let message =
            foreign.as_ref().map_or_else(|| missing(&wanted, &clusters), belongs_to_another);
        let has_no_cluster = clusters.is_empty() && foreign.is_none();
        let may_stop = need == Need::Stops && (caller.is_root() || foreign.is_none());

        // Root may import images before the first start.
        let may_import = top == "images" && has_no_cluster && caller.is_root();
        if wanted.name.is_none() && (may_stop || may_import) {
            if !has_no_cluster {
                hints.push(message);
            }
            return Ok(wanted);
        }
        Err(Fatal(message))
    }

    /// The other owner's cluster that the user may mean.
    fn foreign(&self, wanted: &Cluster, follows: bool, has_none: bool) -> Option<Cluster> {
        let other = self.caller.other_home.as_ref()?;
        let same = Some(other.cluster(wanted.name.as_deref())).filter(Cluster::exists);
        let guesses = wanted.name.is_none() && self.need != Need::Creates;
        let any = || other.clusters().into_iter().next().filter(|_| has_none && guesses);
        same.or_else(|| follows.then(|| current(self.caller, other)).flatten()).or_else(any)
    }

    /// An ordinary user creates nothing beside root's cluster by mistake.
    fn create(
        &self,
        wanted: Cluster,
        foreign: Option<Cluster>,
        clusters: &[Cluster],
        hints: &mut Vec<String>,
    ) -> Result<Cluster, Fatal> {
        let has_other = self.caller.other_home.as_ref().is_some_and(|it| !it.clusters().is_empty());
        match (foreign, self.caller.is_root()) {
            (Some(cluster), true) => hints.push(belongs_to_another(&cluster)),
            (_, false) if self.is_rootless => {}
            (Some(cluster), false) => {
                let flags =
                    if self.top == "up" { "--rootless or a new --name" } else { "a new name" };
                let message = belongs_to_another(&cluster);
                return Err(Fatal(format!(
                    "{message}; for a cluster of your own beside it, use {flags}"
                )));
            }
            (None, false) if has_other => {
                hints.push("creating a rootless cluster; root's clusters need sudo".to_owned());
            }
            (None, _) => {}
        }

        if self.top != "up" && wanted.name.is_none() && !clusters.is_empty() {
            hints.push(format!("creating the default cluster, beside {}", names(clusters)));
        }
        Ok(wanted)
    }
}

/// The cluster of kubectl's current context, if it is in `home`.
fn current(caller: &Caller, home: &Home) -> Option<Cluster> {
    let clusters = home.clusters();
    let context = clusters.first().and_then(|_| (caller.current_context)())?;
    clusters.into_iter().find(|cluster| cluster.context() == context)
}

fn names(clusters: &[Cluster]) -> String {
    clusters.iter().map(Cluster::label).collect::<Vec<_>>().join(", ")
}

fn missing(wanted: &Cluster, known: &[Cluster]) -> String {
    match (&wanted.name, known.is_empty()) {
        (None, true) => "there is no cluster: create one with `knarr up`".to_owned(),
        (None, false) => {
            let choice = if known.len() == 1 { "" } else { "with one of " };
            format!("there is no default cluster: use --name {choice}{}", names(known))
        }
        (Some(name), true) => format!("there is no cluster {name}, nor any other"),
        (Some(name), false) => format!("there is no cluster {name}; known: {}", names(known)),
    }
}

fn belongs_to_another(cluster: &Cluster) -> String {
    let (what, flag) = match &cluster.name {
        Some(name) => (format!("the cluster {name}"), format!(" and with --name {name}")),
        None => ("the default cluster".to_owned(), String::new()),
    };
    match cluster.home.owner {
        Owner::Root => format!("{what} belongs to root: run this with sudo{flag}"),
        Owner::User => format!(
            "{what} in {} is rootless: to use it, run this without sudo{flag}",
            cluster.dir().display()
        ),
    }
}

/// In `images import --name X`, X meant the image in one release and the cluster in another. It
/// means the cluster if one has that name. Otherwise the flag becomes `--image-name`, with the
/// returned warning, unless there is no default cluster and X looks like a misspelt cluster.
pub(super) fn resolve_import_name(
    args: &mut [String],
    line: &Line<'_>,
    files: &Files,
    caller: &Caller,
) -> Result<Option<String>, Fatal> {
    let is_import = line.top == "images" && line.command.get_name() == "import";
    if !is_import || line.given.values.contains_key("image-name") {
        return Ok(None);
    }
    let Some(name) = line.given.values.get("name") else { return Ok(None) };

    let (_, after_subcommand) = super::command(line.root, line.args);
    let words = &mut args[after_subcommand..];
    let index = words.iter().position(|word| word.split('=').next() == Some("--name"));
    let Some(index) = index else { return Ok(None) };

    if is_valid_name(name) {
        let mut homes = [&caller.home].into_iter().chain(&caller.other_home);
        if homes.any(|home| home.cluster(Some(name)).exists()) {
            return Ok(None);
        }

        let has_root_dir =
            line.value("root-dir").is_some() || files.settings.contains_key("root-dir");
        let is_near = |it: &Cluster| it.name.as_ref().is_some_and(|it| distance(it, name) <= 2);
        let clusters = caller.home.clusters();
        if !has_root_dir && !caller.home.cluster(None).exists() && clusters.iter().any(is_near) {
            let message = missing(&caller.home.cluster(Some(name)), &clusters);
            return Err(Fatal(format!("{message}; to name the image, use --image-name")));
        }
    }

    words[index] = words[index].replacen("--name", "--image-name", 1);
    Ok(Some(format!(
        "--name {name} names the image, as no cluster has that name; use --image-name"
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::tests::{caller, complete};
    use super::*;

    /// Checks that each command line's flags, hints or error contain a text.
    fn check(
        owner: Owner,
        clusters: &[&str],
        context: fn() -> Option<String>,
        cases: &[(&str, &str)],
    ) {
        let base = tempfile::tempdir().unwrap();
        for dir in clusters {
            fs::create_dir_all(base.path().join(dir).join("store")).unwrap();
        }
        let caller = Caller { current_context: context, ..caller(base.path(), owner) };

        for (line, expected) in cases {
            let actual = complete(line, &caller).map(|completed| {
                let mode =
                    if completed.selection.rootless.is_some() { "rootless" } else { "plain" };
                let remarks = [completed.hints, completed.notes].concat().join(" ");
                format!("{mode} {} [{remarks}]", completed.args[1..].join(" "))
            });
            let actual = actual.unwrap_or_else(|error| format!("error: {error}"));
            let actual = actual.replace(&format!("{}/", base.path().display()), "");
            assert!(actual.contains(expected), "{line}: {actual}");
        }

        assert!(
            !base.path().join("user/knarr-new").exists()
                && !base.path().join("root/knarr-new").exists()
        );
    }

    #[test]
    fn commands_fail_on_an_unknown_cluster_and_list_the_known_ones() {
        let unknown = "error: there is no cluster dve; known: dev";
        check(
            Owner::Root,
            &["root/knarr-dev"],
            || None,
            &[
                ("down --name dve", unknown),
                ("reset --name dve --yes", unknown),
                ("status --name dve", unknown),
                ("why pod/a --name dve", unknown),
                ("sites --name dve remove a", unknown),
                ("images import a.tar --name dve", unknown),
                ("images ls", "error: there is no default cluster: use --name dev"),
                ("images import a.tar --name shop:1", "error: there is no default cluster"),
                ("backup f", "error: there is no default cluster"),
                ("down", "plain down [there is no default cluster: use --name dev]"),
                ("status", "plain status []"),
                (
                    "images import a.tar --name dev",
                    "--root-dir=root/knarr-dev/root a.tar --name dev []",
                ),
                (
                    "images import a.tar --name dve --root-dir /r",
                    "a.tar --image-name dve --root-dir /r",
                ),
                ("sites --name dev remove a", "remove --data-dir=root/knarr-dev a"),
                ("restore f --name new", "--data-dir=root/knarr-new"),
                ("up --name new", "--data-dir=root/knarr-new"),
            ],
        );

        check(
            Owner::Root,
            &[],
            || None,
            &[("images import a", "plain images import a []"), ("down", "plain down []")],
        );
    }

    #[test]
    fn current_context_is_followed_only_without_a_default_cluster() {
        let context = || Some("knarr-dev".to_owned());
        check(
            Owner::Root,
            &["root/knarr-dev"],
            context,
            &[
                ("images ls", "--root-dir=root/knarr-dev/root"),
                ("images import a.tar --name shop", "knarr-dev/root a.tar --image-name shop"),
                ("images import a.tar --name dve", "error: there is no cluster dve"),
                ("token list", "--data-dir=root/knarr-dev"),
                ("why pod/a", "plain why pod/a []"),
                ("backup f", "error: there is no default cluster"),
                ("reset", "plain reset ["),
                ("restore f", "plain restore f [creating the default cluster, beside dev]"),
            ],
        );

        check(
            Owner::Root,
            &["root/knarr", "root/knarr-dev"],
            context,
            &[
                ("images ls", "plain images ls []"),
                ("images import a.tar --name dve", "plain images import a.tar --image-name dve"),
            ],
        );
    }

    #[test]
    fn ordinary_user_has_own_clusters_and_is_told_about_roots() {
        let sudo = "error: the default cluster belongs to root: run this with sudo";
        check(
            Owner::User,
            &["root/knarr", "root/knarr-dev"],
            || None,
            &[
                ("up", sudo),
                ("down", sudo),
                ("images ls", sudo),
                ("reset --name dev", "error: the cluster dev belongs to root"),
                ("up --rootless", "rootless up --data-dir=user/knarr --eviction-hard=memory"),
                ("up --name new", "user/knarr-new/root --name new [creating a rootless cluster"),
                ("up --data-dir /d", "threshold=100 --root-dir=/d/root --data-dir /d []"),
                ("backup f --data-dir /d", "plain backup f --data-dir /d []"),
                ("restore --check f", "plain restore --check f []"),
                ("server", "plain server []"),
                ("server --name dev", "plain server --data-dir=root/knarr-dev"),
            ],
        );

        check(
            Owner::User,
            &["root/knarr", "user/knarr"],
            || None,
            &[("down", "rootless down --data-dir=user/knarr")],
        );

        check(
            Owner::Root,
            &["user/knarr"],
            || None,
            &[
                ("down", "plain down [the default cluster in user/knarr is rootless"),
                ("images import a.tar", "error: the default cluster in user/knarr is rootless"),
                ("up --rootless", "error: --rootless is for an ordinary user"),
            ],
        );
    }

    #[test]
    fn delete_cluster_asks_about_a_cluster_of_a_release() {
        check(
            Owner::Root,
            &["root/knarr", "root/knarr-dev"],
            || None,
            &[
                ("reset --kind-syntax --name dev", "knarr-dev/root --kind-syntax"),
                ("reset --kind-syntax --name dev -y", "knarr-dev/root --kind-syntax"),
                ("reset --name dev", "knarr-dev/root --name dev"),
                ("reset --kind-syntax", "plain reset --kind-syntax []"),
            ],
        );
    }

    #[test]
    fn existing_cluster_keeps_its_previously_parsed_name() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "name: no").unwrap();
        let line = format!("up --config={}", file.path().display());
        for (existing, expected) in [
            (&[][..], "--name=no"),
            (&["root/knarr-false"], "--name=false"),
            (&["root/knarr-false", "root/knarr-no"], "--name=no"),
        ] {
            check(Owner::Root, existing, || None, &[(&line, expected)]);
        }
    }
}
