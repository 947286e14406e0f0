//! `knarr support-bundle`: collects diagnostics in one archive. It excludes Secrets, ConfigMaps,
//! keys, and containers' arguments and environment.

pub(crate) mod redact;

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_client::Client;
use knarr_config::instance::InstanceFlags;
use knarr_config::settings;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::log_file;
use knarr_process::version::{self, KUBERNETES};
use tar::{Builder, Header};

/// Flags of `knarr support-bundle`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SupportFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Archive to write [default: knarr-support-TIME.tar.gz].
    pub(crate) file: Option<PathBuf>,
}

/// The resources to collect. [`redact`] removes their fields that may hold secrets.
const OBJECTS: [Resource; 10] = [
    Resource::new("v1", "nodes"),
    Resource::new("v1", "namespaces"),
    Resource::new("v1", "pods"),
    Resource::new("v1", "events"),
    Resource::new("v1", "services"),
    Resource::new("v1", "persistentvolumeclaims"),
    Resource::new("apps/v1", "deployments"),
    Resource::new("apps/v1", "replicasets"),
    Resource::new("discovery.k8s.io/v1", "endpointslices"),
    Resource::new("coordination.k8s.io/v1", "leases"),
];
/// Host files to collect.
const FILES: [&str; 8] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/meminfo",
    "/proc/self/mountinfo",
    "/proc/filesystems",
    "/proc/net/route",
    "/proc/sys/net/ipv4/ip_forward",
    "/proc/pressure/io",
];
/// Commands whose output is collected if they are installed.
const PROGRAMS: [(&str, &[&str]); 5] = [
    ("ip-address.txt", &["ip", "address"]),
    ("ip-route.txt", &["ip", "route", "show", "table", "all"]),
    ("nft.txt", &["nft", "list", "ruleset"]),
    ("df.txt", &["df", "-h"]),
    ("journal.txt", &["journalctl", "--unit=knarr*", "--no-pager", "--lines=20000"]),
];
/// Larger files are truncated to their end.
const MAX_FILE_SIZE: usize = 20 << 20;
const TIMEOUT: Duration = Duration::from_secs(10);

struct Bundle {
    archive: Builder<GzEncoder<File>>,
    folder: String,
    now: Timestamp,
}

impl Bundle {
    fn add(&mut self, name: &str, text: &[u8]) -> Result<(), Fatal> {
        let text = &text[text.len().saturating_sub(MAX_FILE_SIZE)..];
        let text = redact::urls(&redact::log(&String::from_utf8_lossy(text))).into_bytes();
        let mut header = Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now.as_second().unsigned_abs());
        let path = format!("{}/{}", self.folder, name.trim_start_matches('/'));
        Ok(self.archive.append_data(&mut header, path, &text[..])?)
    }

    /// Adds a file, or the error if it is unreadable.
    fn add_file(&mut self, path: &Path) -> Result<(), Fatal> {
        let text = fs::read(path).unwrap_or_else(|error| error.to_string().into_bytes());
        self.add(&path.display().to_string(), &text)
    }
}

pub(crate) async fn run(flags: SupportFlags, root: clap::Command) -> Result<(), Fatal> {
    let now = knarr_os::clock::now();
    let folder = format!("knarr-support-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let file = flags.file.unwrap_or_else(|| PathBuf::from(format!("{folder}.tar.gz")));
    let write_failed = |error| Fatal(format!("failed to write {}: {error}", file.display()));
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file);
    let archive = Builder::new(GzEncoder::new(out.map_err(write_failed)?, Compression::default()));
    let mut bundle = Bundle { archive, folder, now };

    let version = json!({"kubernetes": KUBERNETES, "commit": version::COMMIT.get()});
    bundle.add("version.json", version.to_string().as_bytes())?;
    FILES.iter().try_for_each(|path| bundle.add_file(Path::new(path)))?;
    let node = NodePaths::new(&flags.place.root_dir);
    for log in log_file::files(&node.log).filter(|path| path.exists()) {
        bundle.add_file(&log)?;
    }
    bundle.add("config.json", configuration(root).to_string().as_bytes())?;

    for (name, words) in PROGRAMS {
        let output = Command::new(words[0]).args(&words[1..]).output();
        let output =
            output.map_or_else(|error| error.to_string().into_bytes(), |output| output.stdout);
        bundle.add(name, &output)?;
    }

    let objects =
        add_objects(&mut bundle, &knarr_os::paths::kubeconfig(&flags.place.data_dir)).await;
    if let Err(error) = &objects {
        eprintln!("knarr: failed to collect the cluster's objects: {error}");
        bundle.add("objects/error.txt", error.to_string().as_bytes())?;
    }

    let mut finished =
        bundle.archive.into_inner().and_then(GzEncoder::finish).map_err(write_failed)?;
    finished.flush().map_err(write_failed)?;
    println!("{}: contains no Secrets, but review it before you share it", file.display());
    Ok(())
}

/// The machine's settings, with secret values redacted.
fn configuration(root: clap::Command) -> Value {
    let read = settings::machine(root);
    let shown = read.into_iter().map(|(name, setting)| {
        let is_secret = redact::is_secret_flag(&name);
        let values = setting.values.into_iter().map(|value| value.text);
        let values = if is_secret { vec!["(left out)".to_owned()] } else { values.collect() };
        (name, json!({"values": values, "from": setting.origin}))
    });
    Value::Object(shown.collect())
}

async fn add_objects(bundle: &mut Bundle, kubeconfig: &Path) -> Result<(), Fatal> {
    let client = Client::connect(&Kubeconfig::read(kubeconfig)?)?;
    for resource in OBJECTS {
        let list = tokio::time::timeout(TIMEOUT, client.list(resource, "", "")).await;
        let mut list =
            list.map_err(|_| Fatal("timed out waiting for the API server".to_owned()))??;
        redact::object(&mut list);
        let text = serde_json::to_string_pretty(&list)?;
        bundle.add(&format!("objects/{}.json", resource.plural), text.as_bytes())?;
    }
    Ok(())
}
