//! `knarr store import`: converts an upstream cluster's objects, from an etcd snapshot or a running
//! etcd, into a new store.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use knarr_api_core::{Catalog, Features, KubernetesVersion};
use knarr_apiserver_core::cluster_version::Record;
use knarr_apiserver_core::{Report, Takeover, everything};
use knarr_components::recovery;
use knarr_etcdpb::etcdserverpb::SnapshotRequest;
use knarr_etcdpb::etcdserverpb::maintenance_client::MaintenanceClient;
use knarr_import::new_store::{
    NewStoreFlags, begin, finish, read, read_file, state, summary, write,
};
use knarr_process::fatal::Fatal;
use knarr_process::process;
use knarr_schema_core::Schema;
use knarr_store::external::Tls;
use tonic::transport::Channel;

/// Minimum interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member may take to accept a connection.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Flags of `knarr store import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportFlags {
    /// Snapshot file from `etcdctl snapshot save`.
    #[arg(long, value_name = "FILE", required_unless_present = "endpoints")]
    pub(crate) snapshot: Option<PathBuf>,
    /// Client URLs of a running etcd; the first that responds is read.
    #[arg(long, value_name = "URL", value_delimiter = ',', conflicts_with = "snapshot")]
    pub(crate) endpoints: Vec<String>,
    /// CA certificate to verify etcd with.
    #[arg(long, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Client certificate for etcd.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Key prefix of the objects (kube-apiserver's --etcd-prefix).
    #[arg(long, default_value = "/registry", value_name = "KEY")]
    pub(crate) prefix: String,
    /// Print the report and write nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Import unreadable values, such as encrypted ones, unchanged.
    ///
    /// Requests for such an object, and lists that contain it, will fail.
    #[arg(long)]
    pub(crate) keep_unreadable: bool,
    #[command(flatten)]
    pub(crate) target: NewStoreFlags,
}

/// Prints rate-limited progress lines to standard error.
struct Progress(Instant);

impl Progress {
    fn new() -> Self {
        Self(Instant::now())
    }

    fn print(&mut self, what: impl FnOnce() -> String) {
        if self.0.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{}", what());
            self.0 = Instant::now();
        }
    }
}

pub(crate) fn run(flags: &ImportFlags) -> Result<(), Fatal> {
    let target = &flags.target;
    let items = match &flags.snapshot {
        Some(file) => read(&read_file(file)?, target, &file.display())?,
        None => {
            let file = snapshot(flags)?;
            let with_hash_check = NewStoreFlags { skip_hash_check: false, ..target.clone() };
            read(&file, &with_hash_check, &"the snapshot from etcd")?
        }
    };
    let source = state(items)?;

    let mut takeover = Takeover::new(Schema::builtin(), &flags.prefix);
    let mut progress = Progress::new();
    for (count, kv) in everything(&source).enumerate() {
        takeover.import_key(&kv);
        progress.print(|| format!("{count} keys read"));
    }

    print_report(takeover.report());
    if !flags.keep_unreadable && !takeover.report().unreadable.is_empty() {
        return Err(Fatal(format!(
            "{} values are unreadable (see above), so nothing was written: rewrite them in the \
             old cluster, unencrypted or in a served API version, or import them unchanged with \
             --keep-unreadable",
            takeover.report().unreadable.len()
        )));
    }

    let report = takeover.report().clone();
    let items = takeover.items(&source);
    print_version(&report, Record::read(&state(items.clone())?).map_err(Fatal)?.version);
    if flags.dry_run {
        return Ok(());
    }

    begin(&target.data_dir, "store import")?;
    let imported = write(items, target)?;
    recovery::mark_as_copy(&target.data_dir)?;
    finish(&target.data_dir)?;
    println!("{}", summary(&imported, target));
    Ok(())
}

/// Prints what was converted, skipped, moved and unreadable.
fn print_report(report: &Report) {
    println!("{:<60} {:>10} {:>10}", "KIND", "CONVERTED", "UNCHANGED");
    for (kind, tally) in &report.kinds {
        println!("{kind:<60} {:>10} {:>10}", tally.converted, tally.passed);
    }
    for (what, count) in &report.left_out {
        println!("left out: {count} of {what}");
    }
    for (from, to) in &report.moved {
        println!("moved: {from} to {to}");
    }

    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    for (key, reason) in &report.unreadable {
        println!("unreadable: {key}: {reason}");
        *reasons.entry(reason).or_default() += 1;
    }
    for (reason, count) in reasons {
        println!("{count} unreadable: {reason}");
    }
}

/// Prints the new cluster's version, and the imported kinds that only a newer one serves.
fn print_version(report: &Report, version: KubernetesVersion) {
    println!("Kubernetes version: {version}");

    let latest = KubernetesVersion::LATEST;
    let served = Catalog::enabled(Features::of(version));
    for kind in Catalog::enabled(Features::of(latest)).kinds() {
        let name = kind.group_kind();
        if report.kinds.contains_key(&name) && served.preferred(kind.group_resource()).is_none() {
            println!(
                "not served: {name}; it needs --emulated-version {latest} or its feature gate"
            );
        }
    }
}

/// Downloads a snapshot, with its SHA-256 trailer, as `etcdctl snapshot save` does.
pub(super) fn snapshot(flags: &ImportFlags) -> Result<Vec<u8>, Fatal> {
    let mut file = Vec::new();
    let into = &mut file;
    process::run(|mut shutdown| async move {
        tokio::select! {
            fetched = first_that_answers(flags, into) => fetched,
            _ = shutdown.changed() => Err(Fatal("interrupted; nothing was written".to_owned())),
        }
    })?;
    Ok(file)
}

async fn first_that_answers(flags: &ImportFlags, into: &mut Vec<u8>) -> Result<(), Fatal> {
    let mut refused = Vec::new();
    for endpoint in &flags.endpoints {
        into.clear();
        match fetch(flags, endpoint, into).await {
            Ok(()) => return Ok(()),
            Err(Fatal(why)) => refused.push(format!("{endpoint}: {why}")),
        }
    }
    Err(Fatal(format!("failed to fetch a snapshot from any endpoint: {}", refused.join("; "))))
}

async fn fetch(flags: &ImportFlags, endpoint: &str, into: &mut Vec<u8>) -> Result<(), Fatal> {
    let mut client = MaintenanceClient::new(connect(flags, endpoint)?);
    let refused = |status: tonic::Status| Fatal(reason(&status));
    let stream = client.snapshot(SnapshotRequest::default()).await.map_err(refused)?;
    let mut stream = stream.into_inner();

    let mut progress = Progress::new();
    while let Some(chunk) = stream.message().await.map_err(refused)? {
        into.extend_from_slice(&chunk.blob);
        let remaining = chunk.remaining_bytes;
        progress.print(|| {
            format!("{} MB of {} MB", into.len() >> 20, (into.len() as u64 + remaining) >> 20)
        });
    }
    Ok(())
}

fn connect(flags: &ImportFlags, endpoint: &str) -> Result<Channel, Fatal> {
    let client = flags.cert.clone().zip(flags.key.clone());
    let tls = Tls { authority: flags.cacert.clone(), client };
    let target =
        if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") };
    tls.channel(&target, CONNECT_TIMEOUT, |endpoint| endpoint).map_err(Fatal)
}

/// A gRPC status with its chain of causes, which hold the details of a connection failure.
fn reason(status: &tonic::Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes.fold(status.message().to_owned(), |text, cause| format!("{text}: {cause}"))
}
