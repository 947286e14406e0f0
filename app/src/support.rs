//! `knarr support-bundle`: what a maintainer would ask for, in one archive. Secrets, ConfigMaps,
//! keys and what containers are told (arguments, environment) are not in it.

mod redact;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use knarr_api_core::Resource;
use knarr_client::Client;
use knarr_pki::Kubeconfig;
use serde_json::{Value, json};
use tar::{Builder, Header};

use crate::about::{self, KUBERNETES};
use crate::flags::InstanceFlags;
use crate::paths::{self, NodePaths};
use crate::process::{self, Fatal};
use crate::{log_file, settings};

/// What to collect, and where to put it.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SupportFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// The archive to write [default: knarr-support-TIME.tar.gz].
    pub(crate) file: Option<PathBuf>,
}

/// Objects that tell what happened. None of these holds secrets but for what [`redact`] takes out.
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
/// What the kernel and the distribution say of this machine.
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
/// Programs that tell more, where they are there.
const PROGRAMS: [(&str, &[&str]); 5] = [
    ("ip-address.txt", &["ip", "address"]),
    ("ip-route.txt", &["ip", "route", "show", "table", "all"]),
    ("nft.txt", &["nft", "list", "ruleset"]),
    ("df.txt", &["df", "-h"]),
    ("journal.txt", &["journalctl", "--unit=knarr*", "--no-pager", "--lines=20000"]),
];
/// Of each file, the end counts.
const LARGEST: usize = 20 << 20;
const PATIENCE: Duration = Duration::from_secs(10);

struct Bundle {
    archive: Builder<GzEncoder<File>>,
    folder: String,
    now: Timestamp,
}

impl Bundle {
    fn add(&mut self, name: &str, text: &[u8]) -> Result<(), Fatal> {
        let text = &text[text.len().saturating_sub(LARGEST)..];
        let text = redact::urls(&String::from_utf8_lossy(text)).into_bytes();
        let mut header = Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now.as_second().unsigned_abs());
        let path = format!("{}/{}", self.folder, name.trim_start_matches('/'));
        Ok(self.archive.append_data(&mut header, path, &text[..])?)
    }

    /// What cannot be read is told instead.
    fn add_file(&mut self, path: &Path) -> Result<(), Fatal> {
        let text = fs::read(path).unwrap_or_else(|error| error.to_string().into_bytes());
        self.add(&path.display().to_string(), &text)
    }
}

/// Writes the archive.
pub(crate) async fn run(flags: SupportFlags) -> Result<(), Fatal> {
    let now = process::now();
    let folder = format!("knarr-support-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let file = flags.file.unwrap_or_else(|| PathBuf::from(format!("{folder}.tar.gz")));
    let cannot = |error| Fatal(format!("cannot write {}: {error}", file.display()));
    let out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file);
    let archive = Builder::new(GzEncoder::new(out.map_err(cannot)?, Compression::default()));
    let mut bundle = Bundle { archive, folder, now };
    let version = json!({"kubernetes": KUBERNETES, "commit": about::COMMIT});
    bundle.add("version.json", version.to_string().as_bytes())?;
    FILES.iter().try_for_each(|path| bundle.add_file(Path::new(path)))?;
    let node = NodePaths::new(&flags.place.root_dir);
    for log in log_file::files(&node.log).filter(|path| path.exists()) {
        bundle.add_file(&log)?;
    }
    bundle.add("config.json", configuration().to_string().as_bytes())?;
    for (name, words) in PROGRAMS {
        let said = Command::new(words[0]).args(&words[1..]).output();
        let said = said.map_or_else(|error| error.to_string().into_bytes(), |said| said.stdout);
        bundle.add(name, &said)?;
    }
    let objects = add_objects(&mut bundle, &paths::kubeconfig(&flags.place.data_dir)).await;
    if let Err(why) = &objects {
        eprintln!("knarr: the cluster's objects are not in it: {why}");
        bundle.add("objects/error.txt", why.to_string().as_bytes())?;
    }
    let mut done = bundle.archive.into_inner().and_then(GzEncoder::finish).map_err(cannot)?;
    done.flush().map_err(cannot)?;
    println!("{}: read it before you give it away; Secrets are not in it", file.display());
    Ok(())
}

/// The machine's flags, without those that are secrets.
fn configuration() -> Value {
    let read = settings::machine().unwrap_or_default();
    let shown = read.into_iter().map(|(name, setting)| {
        let is_secret = redact::is_secret_flag(&name);
        let values = if is_secret { vec!["(left out)".to_owned()] } else { setting.values };
        (name, json!({"values": values, "from": setting.origin}))
    });
    Value::Object(shown.collect())
}

async fn add_objects(bundle: &mut Bundle, kubeconfig: &Path) -> Result<(), Fatal> {
    let client = Client::connect(&Kubeconfig::read(kubeconfig)?)?;
    for resource in OBJECTS {
        let list = tokio::time::timeout(PATIENCE, client.list(resource, "", "")).await;
        let mut list = list.map_err(|_| Fatal("the API server does not answer".to_owned()))??;
        redact::object(&mut list);
        let text = serde_json::to_string_pretty(&list)?;
        bundle.add(&format!("objects/{}.json", resource.plural), text.as_bytes())?;
    }
    Ok(())
}
