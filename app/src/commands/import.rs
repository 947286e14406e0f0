//! `knarr import k3s`: creates a cluster from a stopped k3s server on this machine.
//!
//! k3s's files are only read. Everything is planned before the first write, and an interrupted
//! import can be repeated.

mod datastore;
mod files;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Command, Subcommand};
use knarr_api_core::json::text;
use knarr_k3s_core::objects::{self, Objects, Report};
use knarr_paths::NodePaths;

use self::datastore::Datastore;
use self::files::{K3s, Plan};
use crate::base::address::host_name;
use crate::base::confirm::{ConfirmFlags, Unattended};
use crate::base::fatal::Fatal;
use crate::commands::store::new_store::{self, NewStoreFlags};
use crate::config::settings::{self, Settings};

/// Flags of `knarr import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportFlags {
    #[command(subcommand)]
    command: ImportCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ImportCommand {
    /// Take over a stopped k3s server on this machine.
    ///
    /// Copies its objects, CAs, keys, settings and manifests, and uses its local-path volumes in
    /// place. It changes none of k3s's files. --dry-run lists what does not carry over.
    K3s(K3sFlags),
}

#[derive(Clone, Debug, Args)]
struct K3sFlags {
    /// Data directory of k3s [default: its data-dir, or /var/lib/rancher/k3s].
    #[arg(long, value_name = "DIR")]
    k3s_data_dir: Option<PathBuf>,
    /// Configuration file of k3s; it need not exist.
    #[arg(long, default_value = "/etc/rancher/k3s/config.yaml", value_name = "FILE")]
    k3s_config: PathBuf,
    /// Read the objects from this etcd snapshot instead of k3s's datastore.
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Leave out objects that cannot be read, such as those of a removed API version.
    ///
    /// Namespaces, PersistentVolumes and claims are never left out.
    #[arg(long)]
    skip_unreadable: bool,
    /// Data directory to create the cluster in; it must not hold one yet.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Root directory of the node; settings and manifests go to ROOT/etc/knarr.
    #[arg(long, default_value = "/", value_name = "DIR")]
    root_dir: PathBuf,
    #[command(flatten)]
    confirm: ConfirmFlags,
}

/// `root` is the command tree, whose `up` gets the settings.
pub(crate) fn run(flags: ImportFlags, mut root: Command) -> Result<(), Fatal> {
    let ImportCommand::K3s(flags) = flags.command;
    root.build();
    let (configured, refused) = settings::of_k3s(&root, &flags.k3s_config, &[]);
    if flags.snapshot.is_none() {
        refuse_external_datastore(&configured, &refused)?;
    }
    let data_dir = flags.k3s_data_dir.clone().or(value(&configured, "data-dir").map(PathBuf::from));
    let k3s = K3s::find(data_dir, &flags.k3s_config)?;
    let mut datastore = Datastore::read(&k3s.server(), flags.snapshot.as_deref())?;
    let name = value(&configured, "node-name").unwrap_or_else(host_name);
    let node = own_node(&datastore.objects, &name);
    let last_flags = node.as_ref().map_or(&[][..], |(_, flags)| flags);
    let (settings, unsupported) = settings::of_k3s(&root, &flags.k3s_config, last_flags);
    let report = objects::adapt(&mut datastore.objects);
    let mut plan = Plan::new(&k3s, &flags.data_dir, &flags.root_dir)?;
    plan.notes = unsupported;
    let name = node.map(|(name, _)| name);
    datastore.check_keys(plan.add_keys(&settings)?.as_ref());
    plan.add_settings(&root, settings, name.as_deref(), report.had_traefik)?;
    plan.add_manifests()?;
    plan.add_registries()?;
    plan.note_agent_files();
    plan.check_volumes(&report.volumes)?;
    let unreadable = std::mem::take(&mut datastore.unreadable);
    check_unreadable(&unreadable, &flags)?;
    let others = nodes(&datastore.objects).filter(|(own, _)| Some(*own) != name.as_deref());
    let others = others.map(|(name, _)| format!("Node {name}: stop k3s there, and join it again"));
    plan.notes.extend(others.chain(unreadable));
    let items = datastore.into_items()?;
    let store = new_store::effect(&items, &flags.data_dir)?;
    plan.check()?;
    if flags.confirm.confirm(&effect(&store, &plan, &report), Unattended::Refuse)? {
        new_store::begin(&flags.data_dir, "import k3s")?;
        plan.write()?;
        let target = NewStoreFlags { data_dir: flags.data_dir.clone(), skip_hash_check: false };
        new_store::write(items, &target)?;
        new_store::finish(&flags.data_dir)?;
        print_next_steps(&flags, &k3s);
    }
    Ok(())
}

/// Refuses a k3s with an external datastore: a local one may be a leftover from before the move.
fn refuse_external_datastore(configured: &Settings, refused: &[String]) -> Result<(), Fatal> {
    let is_named = |line: &String| line.contains("`datastore-endpoint`");
    if configured.contains_key("etcd-servers") || refused.iter().any(is_named) {
        return Err(Fatal(
            "k3s is configured with an external datastore: for etcd use --snapshot; MySQL and \
             PostgreSQL cannot be imported"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Each line begins with an object's storage key.
fn check_unreadable(lines: &[String], flags: &K3sFlags) -> Result<(), Fatal> {
    let remedy = match lines.iter().any(|line| objects::holds_data(line)) {
        true => "Namespaces, volumes and claims cannot be skipped: repair or delete them in k3s",
        false if lines.is_empty() || flags.skip_unreadable => return Ok(()),
        false => "upgrade k3s first, or use --skip-unreadable",
    };
    let lines = lines.join("\n");
    Err(Fatal(format!("these objects cannot be read, so nothing was written; {remedy}:\n{lines}")))
}

fn value(settings: &Settings, name: &str) -> Option<String> {
    Some(settings.get(name)?.values.last()?.text.clone())
}

fn nodes(objects: &Objects) -> impl Iterator<Item = (&str, &serde_json::Value)> {
    let nodes = objects.iter().filter(|(key, _)| key.starts_with("/registry/minions/"));
    nodes.map(|(_, node)| (text(node, "/metadata/name"), node))
}

/// The name and the last flags of this machine's Node: the server named `name`, or else the only
/// server.
fn own_node(objects: &Objects, name: &str) -> Option<(String, Vec<(String, String)>)> {
    let servers = nodes(objects);
    let servers =
        servers.filter_map(|(own, it)| Some((own.to_owned(), objects::server_flags(it)?)));
    let servers: Vec<_> = servers.collect();
    let is_only = servers.len() == 1;
    servers.into_iter().find(|(own, _)| is_only || own == name)
}

fn effect(store: &str, plan: &Plan<'_>, report: &Report) -> String {
    let dropped = report.dropped.iter().map(|(what, count)| format!("{count} objects: {what}"));
    let mut text = store.to_owned();
    for (title, lines) in [
        ("Writes", plan.files.keys().map(|path| path.display().to_string()).collect()),
        ("Uses these volumes in place, with the reclaim policy Retain", report.volumes.clone()),
        ("Leaves out", dropped.collect()),
        ("Does not carry over", [&report.unsupported[..], &plan.notes].concat()),
    ] {
        let lines: Vec<String> = lines;
        if !lines.is_empty() {
            write!(text, "\n{title}:\n  {}", lines.join("\n  ")).expect("a String grows");
        }
    }
    text
}

fn print_next_steps(flags: &K3sFlags, k3s: &K3s) {
    println!("Imported. Next:");
    let kubelet = NodePaths::new(&flags.root_dir).pods;
    if fs::read_dir(kubelet.join("pods")).is_ok_and(|mut pods| pods.next().is_some()) {
        println!("  k3s-killall.sh\n  mv {0} {0}.k3s", kubelet.display());
    }
    let mut start = "knarr up --detach".to_owned();
    if flags.data_dir != Path::new("/var/lib/knarr") {
        start += &format!(" --data-dir {}", flags.data_dir.display());
    }
    if flags.root_dir != Path::new("/") {
        let config = flags.root_dir.join("etc/knarr/config.yaml");
        start += &format!(" --root-dir {} --config {}", flags.root_dir.display(), config.display());
    }
    println!(
        "  {start}\nDo not run k3s-uninstall.sh while volumes are in {}: it deletes them.",
        k3s.data_dir.display()
    );
}
