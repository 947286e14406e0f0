//! `knarr import k3s`: creates a cluster from a stopped k3s server on this machine.
//!
//! k3s's files are only read. Everything is planned before the first write, and an interrupted
//! import can be repeated. The plan is evaluated with the server's own code, also while k3s runs.
#![allow(missing_docs, reason = "a layer of the binary, not a library")]
#![allow(clippy::print_stdout, reason = "commands print their results")]

mod datastore;
mod files;
mod findings;
pub mod new_store;
mod pods;
mod prediction;
mod settings;
mod start;

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Command, Subcommand};
use knarr_api_core::json::text;
use knarr_api_core::{Catalog, ObjectKey};
use knarr_apiserver_core::cluster_version::{Record, UNRECORDED};
use knarr_apiserver_core::{Config, bootstrap, uid};
use knarr_components::storage::random_bytes;
use knarr_config::settings::Settings;
use knarr_json_core::Value;
use knarr_k3s_core::objects::{self, Objects, Options, Report};
use knarr_k3s_core::service::Service;
use knarr_os::paths::NodePaths;
use knarr_process::address::host_name;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;

use self::datastore::Datastore;
use self::files::{K3s, Plan};
use self::findings::{Findings, Section};
use self::settings::Sources;
use crate::new_store::NewStoreFlags;

/// Flags of `knarr import`.
#[derive(Clone, Debug, Args)]
pub struct ImportFlags {
    #[command(subcommand)]
    command: ImportCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ImportCommand {
    /// Take over a stopped k3s server on this machine.
    ///
    /// Copies its objects, CAs, keys, settings and manifests, and uses its local-path volumes in
    /// place. It changes none of k3s's files. --dry-run also works while k3s runs, and lists
    /// the Ingresses, Pods and settings that will not work.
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
    /// IngressClasses of other controllers for the gateway to take over, such as nginx.
    ///
    /// The class of k3s's own Traefik is always taken over.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    ingress_classes: Vec<String>,
    /// Leave out objects that cannot be read, such as those of a removed API version.
    ///
    /// Namespaces, PersistentVolumes and claims are never left out.
    #[arg(long)]
    skip_unreadable: bool,
    /// Import even if a site would lose a protection of Traefik or ingress-nginx.
    #[arg(long)]
    allow_unprotected: bool,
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
pub fn run(flags: ImportFlags, mut root: Command) -> Result<(), Fatal> {
    let ImportCommand::K3s(flags) = flags.command;
    root.build();
    let mut sources = Sources::read(&root, &flags.k3s_config)?;
    if flags.snapshot.is_none() {
        sources.refuse_external_datastore()?;
    }

    let data_dir = flags.k3s_data_dir.clone().or(sources.value("data-dir").map(PathBuf::from));
    let k3s = K3s::find(data_dir, &flags.k3s_config)?;
    if !flags.confirm.dry_run {
        datastore::files(&k3s.server()).iter().try_for_each(|it| datastore::refuse_open(it))?;
    }

    let mut datastore = Datastore::read(&k3s.server(), flags.snapshot.as_deref())?;
    let configured_name = sources.value("node-name").unwrap_or_else(host_name);
    sources.add_node(own_node(&datastore.objects, &configured_name));
    let node_name = sources.node_name().to_owned();
    let report = adapt(&mut datastore.objects, &k3s, &flags);

    let mut plan = Plan::new(&k3s, &flags.data_dir, &flags.root_dir)?;
    let settings = sources.translate(&root, &k3s, &report, &mut plan)?;
    keep_default_classes(&mut datastore.objects, &settings, &flags.ingress_classes)?;
    let encryption = plan.add_keys(&settings)?;
    datastore.check_keys(encryption.as_ref());
    plan.add_settings(&root, &settings)?;
    plan.add_manifests(report.had_traefik)?;
    plan.add_registries()?;
    plan.note_agent_files();
    plan.check_volumes(&report.volumes)?;

    let unreadable = std::mem::take(&mut datastore.unreadable);
    check_unreadable(&unreadable, &flags)?;
    let other_nodes = nodes(&datastore.objects).map(|node| text(node, "/metadata/name"));
    let other_nodes = other_nodes.filter(|other| *other != node_name).map(|name| {
        format!("Node {name}: stop k3s there, and join it again with the same node settings")
    });
    plan.notes.extend(other_nodes.chain(unreadable));

    let items = datastore.items(&[])?;
    let store = new_store::effect(&items, &flags.data_dir)?;
    plan.check()?;
    let mut findings = Findings::new(&plan, report);

    let version = Record::read(&new_store::state(items.clone())?).map_err(Fatal)?.version;
    let note = format!(
        "The cluster serves Kubernetes {version}, as its Nodes are newer than {UNRECORDED}"
    );
    findings.add(Section::Notes, (version != UNRECORDED).then_some(note));
    prediction::predict(&root, &plan, &datastore, version, &mut findings);
    if findings.has(Section::Unprotected) && !flags.allow_unprotected {
        println!("{findings}");
        let message = "a site would lose a protection, so nothing was written; replace each one \
                       and remove its setting in k3s, or use --allow-unprotected";
        return Err(Fatal(message.to_owned()));
    }

    if flags.confirm.confirm(&format!("{store}{findings}"), Unattended::Refuse)? {
        new_store::begin(&flags.data_dir, "import k3s")?;
        plan.write()?;
        let target = NewStoreFlags { data_dir: flags.data_dir.clone(), skip_hash_check: false };
        new_store::write(items, &target)?;
        new_store::finish(&flags.data_dir)?;
        print_next_steps(&flags, &k3s, &findings);
    }
    Ok(())
}

/// Drops and edits objects.
fn adapt(objects: &mut Objects, k3s: &K3s, flags: &K3sFlags) -> Report {
    let data_dir = &k3s.data_dir.to_string_lossy();
    objects::adapt(
        objects,
        &Options {
            data_dir: data_dir.trim_end_matches('/'),
            ingress_classes: &flags.ingress_classes,
        },
    )
}

/// Keeps the classes of the enabled add-ons from displacing the cluster's defaults.
fn keep_default_classes(
    objects: &mut Objects,
    settings: &Settings,
    ingress_classes: &[String],
) -> Result<(), Fatal> {
    let mut config = Config::new("", Vec::new());
    let catalog = Catalog::builtin();
    config.disabled = settings::disabled(settings).collect();
    let mut classes = bootstrap::objects(&config);
    classes.retain(|it| it["kind"] == "StorageClass" || it["kind"] == "IngressClass");

    for mut class in classes {
        let kind = catalog.kind(text(&class, "/apiVersion"), text(&class, "/kind"));
        let key =
            kind.expect("it is built in").key(&ObjectKey::new("", text(&class, "/metadata/name")));
        class["metadata"]["uid"] = uid(u128::from_le_bytes(random_bytes()?)).into();
        class["metadata"]["creationTimestamp"] = format!("{:.0}", knarr_os::clock::now()).into();
        objects::keep_default_class(objects, key, class, ingress_classes);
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

fn nodes(objects: &Objects) -> impl Iterator<Item = &Value> {
    objects.iter().filter(|(key, _)| key.starts_with("/registry/minions/")).map(|(_, node)| node)
}

/// This machine's Node and its last start: the server named `name`, or else the only server.
fn own_node(objects: &Objects, name: &str) -> Option<(Value, Service)> {
    let servers = nodes(objects).filter_map(|node| Some((node.clone(), Service::of_node(node)?)));
    let servers: Vec<_> = servers.collect();
    let is_only = servers.len() == 1;
    servers.into_iter().find(|(node, _)| is_only || node["metadata"]["name"] == name)
}

fn print_next_steps(flags: &K3sFlags, k3s: &K3s, findings: &Findings) {
    println!("Imported. Next:");
    if findings.has(Section::StopsStart) {
        let file = flags.root_dir.join(files::DROP_IN);
        println!("  correct what stops the start; the settings are in {}", file.display());
    }

    let kubelet = NodePaths::new(&flags.root_dir).pods;
    if fs::read_dir(kubelet.join("pods")).is_ok_and(|mut pods| pods.next().is_some()) {
        println!("  k3s-killall.sh\n  mv {0} {0}.k3s", kubelet.display());
    }

    let mut start = "knarr up --detach".to_owned();
    if flags.data_dir != Path::new("/var/lib/knarr") {
        start += &format!(" --data-dir {}", flags.data_dir.display());
    }
    if flags.root_dir != Path::new("/") {
        let config = flags.root_dir.join(files::CONFIG);
        start += &format!(" --root-dir {} --config {}", flags.root_dir.display(), config.display());
    }
    println!(
        "  {start}\nDo not run k3s-uninstall.sh while volumes are in {}: it deletes them.",
        k3s.data_dir.display()
    );
}
