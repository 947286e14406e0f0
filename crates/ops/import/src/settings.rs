//! Collects k3s's settings from all its sources, and adds the defaults in which it differs from
//! knarr.
//!
//! Precedence, highest first: the flags of the last start, those in the systemd unit,
//! `config.yaml`, `K3S_` variables, the kubelet's drop-ins, k3s's defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Command;
use knarr_api_core::json::{items, text};
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_config::kubelet_config;
use knarr_config::scalar::Scalar;
use knarr_config::settings::{K3sConfig, Setting, Settings};
use knarr_json_core::{Value, json};
use knarr_k3s_core::objects::Report;
use knarr_k3s_core::service::{Service, environment_file};
use knarr_process::fatal::Fatal;
use knarr_process::parse::{read_file, yaml_file};
use knarr_schema_core::merge_patch;
use knarr_yaml_core::Document;

use super::files::{K3s, Plan};
use super::{datastore, value};

const DEFAULTS: &str = "k3s's defaults";
const DEFAULT_CONFIG: &str = "etc/rancher/k3s/config.yaml";
const UNIT: &str = "etc/systemd/system/k3s.service";
/// The environment files of k3s's systemd unit, in its order, and that of its OpenRC script.
const ENVIRONMENT_FILES: [&str; 4] = [
    "etc/default/k3s",
    "etc/sysconfig/k3s",
    "etc/systemd/system/k3s.service.env",
    "etc/rancher/k3s/k3s.env",
];
/// The environment file of `knarr.service`.
const OWN_ENVIRONMENT_FILE: &str = "etc/default/knarr";
const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const S3_VARIABLES: [(&str, &str); 4] = [
    ("etcd-s3-access-key", "AWS_ACCESS_KEY_ID"),
    ("etcd-s3-secret-key", SECRET_KEY),
    ("etcd-s3-session-token", "AWS_SESSION_TOKEN"),
    ("etcd-s3-region", "AWS_REGION"),
];
const CREDENTIAL_PROVIDER: [(&str, &str); 2] = [
    ("image-credential-provider-bin-dir", "var/lib/rancher/credentialprovider/bin"),
    ("image-credential-provider-config", "var/lib/rancher/credentialprovider/config.yaml"),
];
/// The kubelet's drop-ins below k3s's data directory, and the one that k3s generates.
const KUBELET_DROP_INS: &str = "agent/etc/kubelet.conf.d";
const GENERATED_DROP_IN: &str = "00-k3s-defaults.conf";

/// The sources of k3s's settings.
pub(super) struct Sources {
    config: K3sConfig,
    service: Service,
    /// The root of the file system that k3s is installed in.
    host: PathBuf,
    /// This machine's Node; null if there is none.
    node: Value,
}

impl Sources {
    pub(super) fn read(root: &Command, file: &Path) -> Result<Self, Fatal> {
        let absolute = std::path::absolute(file)?;
        // A file at ROOT/etc/rancher/k3s/config.yaml belongs to the host whose files are in ROOT.
        let host =
            absolute.ancestors().nth(4).filter(|top| absolute.starts_with(top.join("etc/rancher")));
        let host = host.unwrap_or("/".as_ref()).to_owned();

        let mut service = Service::default();
        let unit = host.join(UNIT);
        for file in [unit.clone()].into_iter().chain(drop_ins(&unit.with_extension("service.d"))?) {
            service.add_unit(&read_optional(&file)?);
        }

        let on_host = |path: &str| host.join(path.trim_start_matches('/'));
        let unit_files = service.environment_files.clone();
        let unit_files = unit_files.iter().map(String::as_str).filter(|path| !path.is_empty());
        for file in ENVIRONMENT_FILES.into_iter().chain(unit_files) {
            service.add_environment_file(&read_optional(&on_host(file))?);
        }

        let config_file = match service.config_file() {
            Some(unit_config) if file.ends_with(DEFAULT_CONFIG) => on_host(&unit_config),
            _ => file.to_owned(),
        };
        let mut config = K3sConfig::read(root, &config_file);
        config.add(&service.flags, &unit.display().to_string());
        config.add_defaults(&service.variable_flags(), "k3s's environment");
        Ok(Self { config, service, host, node: Value::Null })
    }

    pub(super) fn value(&self, name: &str) -> Option<String> {
        self.config.value(name)
    }

    /// Refuses a k3s with an external datastore: a local one may be left from before the move.
    pub(super) fn refuse_external_datastore(&self) -> Result<(), Fatal> {
        let why = "k3s is configured with an external datastore: for etcd use --snapshot; MySQL \
                   and PostgreSQL cannot be imported";
        let endpoint = self.value("datastore-endpoint").or(self.value("etcd-servers"));
        endpoint.map_or(Ok(()), |_| Err(Fatal(why.to_owned())))
    }

    /// Adds this machine's Node, and the start that it records.
    pub(super) fn add_node(&mut self, node: Option<(Value, Service)>) {
        let Some((node, last)) = node else { return };
        self.config.add(&last.flags, "k3s's command line");
        self.config.add_defaults(&last.variable_flags(), "k3s's environment");
        self.node = node;
    }

    /// The name of this machine's Node; empty if there is none.
    pub(super) fn node_name(&self) -> &str {
        text(&self.node, "/metadata/name")
    }

    /// The settings for `knarr up`. The environment file and the notes go to `plan`.
    pub(super) fn translate(
        mut self,
        root: &Command,
        k3s: &K3s,
        report: &Report,
        plan: &mut Plan<'_>,
    ) -> Result<Settings, Fatal> {
        let [etcd_file, _] = datastore::files(&k3s.server());
        let has_etcd = etcd_file.exists();
        if has_etcd || self.config.is_on("etcd-s3") {
            self.config
                .add_defaults(&[("etcd-disable-snapshots".into(), "false".into())], DEFAULTS);
        }
        self.add_environment(plan)?;

        // The StorageClasses get it from the provisioner's ConfigMap.
        self.config.take("default-local-storage-path");
        if self.config.take("flannel-iface").is_some() {
            let node_ips = addresses(&self.node, &["InternalIP"]).map(|ip| ("node-ip".into(), ip));
            self.config.add_defaults(&node_ips.collect::<Vec<_>>(), "`flannel-iface`");
        }

        let (mut settings, notes) = self.config.translate(root);
        plan.notes.extend(notes);
        add_kubelet_configuration(&mut settings, &k3s.data_dir.join(KUBELET_DROP_INS), plan)?;
        add_api_server_defaults(&mut settings, &self.node);
        add_credential_provider(&mut settings, &self.host);
        add_gateway(&mut settings, report);

        if let Some(name) = self.node["metadata"]["name"].as_str() {
            settings.insert("node-name".to_owned(), setting([name.to_owned()]));
        }
        Ok(settings)
    }

    /// Plans the environment file, with the proxies and the keys for S3.
    fn add_environment(&mut self, plan: &mut Plan<'_>) -> Result<(), Fatal> {
        let mut variables = self.carried_variables(plan);
        for (key, name) in S3_VARIABLES {
            variables.extend(self.config.take(key).map(|value| (name.to_owned(), value)));
        }

        let file = plan.root.join(OWN_ENVIRONMENT_FILE);
        let text = environment_file(&variables);
        let existing = read_optional(&file)?;
        let path = file.display().to_string();

        if self.config.is_on("etcd-s3") {
            let has_keys = variables.contains_key(SECRET_KEY) || existing.contains(SECRET_KEY);
            if has_keys {
                plan.notes.push("local copies of the backups in S3".to_owned());
                plan.notes.push(
                    "backups in S3, until you set `backup-recipient` or `backup-unencrypted`"
                        .to_owned(),
                );
            } else {
                self.config.take("etcd-s3");
                plan.notes.push(format!(
                    "`etcd-s3` without keys, so backups stay on this machine: put \
                             AWS_ACCESS_KEY_ID and {SECRET_KEY} into {path}, and set `backup-dir`"
                ));
            }
        }

        if variables.is_empty() {
            return Ok(());
        }
        if file.exists() && existing != text {
            let names = Vec::from_iter(variables.into_keys()).join(", ");
            plan.notes.push(format!("{names}: add them to {path}, which exists already"));
        } else {
            plan.files.insert(file, text.into());
        }
        Ok(())
    }

    /// The proxy and S3 variables in k3s's environment. Notes about others go to `plan`.
    fn carried_variables(&self, plan: &mut Plan<'_>) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::new();
        for (name, value) in &self.service.variables {
            let upper = name.to_uppercase();
            let new_name = upper.strip_prefix("CONTAINERD_").unwrap_or(&upper);
            let is_carried = PROXY_VARIABLES.contains(&new_name)
                || S3_VARIABLES.iter().any(|(_, variable)| *variable == new_name);
            if !is_carried {
                if !name.starts_with("K3S_") {
                    plan.notes.push(format!("the variable {name} in k3s's environment"));
                }
                continue;
            }

            if new_name != upper {
                plan.notes.push(format!("{name} becomes {new_name}, also for S3, ACME and Helm"));
            }

            // containerd's variables sort first, and so take precedence.
            let first = variables.entry(new_name.to_owned()).or_insert(value.clone());
            if new_name == "NO_PROXY" && first != value {
                *first = format!("{first},{value}");
            }
        }
        variables
    }
}

/// A file's text; empty if it does not exist.
fn read_optional(file: &Path) -> Result<String, Fatal> {
    match read_file(file) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(Fatal(format!("failed to read {}: {error}", file.display()))),
    }
}

/// The `.conf` files below a directory, in the order in which they apply.
fn drop_ins(dir: &Path) -> Result<Vec<PathBuf>, Fatal> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };

    let mut files = Vec::new();
    for entry in
        entries.map_err(|error| Fatal(format!("failed to read {}: {error}", dir.display())))?
    {
        match entry.file_type()?.is_dir() {
            true => files.extend(drop_ins(&entry.path())?),
            false => files.push(entry.path()),
        }
    }

    files.retain(|file| file.extension().is_some_and(|end| end == "conf"));
    files.sort();
    Ok(files)
}

fn setting(values: impl IntoIterator<Item = String>) -> Setting {
    Setting { values: values.into_iter().map(Scalar::from).collect(), origin: DEFAULTS.to_owned() }
}

fn set_default(settings: &mut Settings, name: &str, values: impl IntoIterator<Item = String>) {
    settings.entry(name.to_owned()).or_insert(setting(values));
}

/// The items of a setting that takes a list.
fn list(settings: &Settings, name: &str) -> Vec<String> {
    let values = settings.get(name).into_iter().flat_map(|setting| &setting.values);
    values.flat_map(|value| value.text.split(',')).map(|item| item.trim().to_owned()).collect()
}

pub(super) fn disabled(settings: &Settings) -> impl Iterator<Item = AddOn> + use<> {
    list(settings, "disable").into_iter().filter_map(|name| AddOn::named(&name))
}

/// Adds those items to a list that it lacks.
fn extend(settings: &mut Settings, name: &str, items: impl IntoIterator<Item = String>) {
    for item in items {
        if !list(settings, name).contains(&item) {
            settings.entry(name.to_owned()).or_insert(setting([])).values.push(item.into());
        }
    }
}

fn addresses<'a>(node: &'a Value, types: &'a [&str]) -> impl Iterator<Item = String> + 'a {
    let matching = items(node, "/status/addresses").filter(|it| types.contains(&text(it, "/type")));
    matching.map(|it| text(it, "/address").to_owned())
}

/// Merges the kubelet's drop-ins into k3s's defaults, as the kubelet does.
fn add_kubelet_configuration(
    settings: &mut Settings,
    dir: &Path,
    plan: &mut Plan<'_>,
) -> Result<(), Fatal> {
    let disks = |share| json!({"imagefs.available": share, "nodefs.available": share});
    let mut merged = json!({"evictionHard": disks("5%"), "evictionMinimumReclaim": disks("10%")});
    if !disabled(settings).any(|it| it == AddOn::LoadBalancer) {
        merged["allowedUnsafeSysctls"] =
            json!(["net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"]);
    }

    for file in drop_ins(dir)?.iter().filter(|file| !file.ends_with(GENERATED_DROP_IN)) {
        let notes = merge_kubelet_drop_in(&mut merged, file).unwrap_or_else(|error| vec![error]);
        plan.notes.extend(notes.iter().map(|note| format!("{}: {note}", file.display())));
    }

    let merged = Document::strict(merged.to_string().as_bytes()).map_err(|it| Fatal(it.into()))?;
    for (flag, _, values) in kubelet_config::convert(&merged.root).flags {
        match flag {
            "feature-gates" => extend(settings, flag, values),
            _ => set_default(settings, flag, values),
        }
    }
    Ok(())
}

/// Returns a note for each field that is refused or has no effect.
fn merge_kubelet_drop_in(merged: &mut Value, file: &Path) -> Result<Vec<String>, String> {
    let root = yaml_file(file)?.root;
    merge_patch(merged, root.to_json()?).map_err(|error| error.to_string())?;

    let kubelet_config::Converted { errors, unused, .. } = kubelet_config::convert(&root);
    let unused = unused.into_iter().map(|field| format!("{field} has no effect"));
    Ok(errors.into_iter().map(String::from).chain(unused).collect())
}

fn add_api_server_defaults(settings: &mut Settings, node: &Value) {
    let domain = value(settings, "cluster-domain").unwrap_or("cluster.local".into());
    let service = format!("kubernetes.default.svc.{domain}");
    set_default(settings, "service-account-issuer", [format!("https://{service}")]);
    set_default(settings, "api-audiences", [format!("https://{service}"), "k3s".to_owned()]);
    if !settings.contains_key("authentication-config") {
        set_default(settings, "anonymous-auth", ["false".to_owned()]);
    }

    let configured_ips = [list(settings, "node-external-ip"), list(settings, "node-ip")].concat();
    set_default(settings, "advertise-address", configured_ips.first().cloned());
    let name = node["metadata"]["name"].as_str().map(str::to_owned);
    let node_sans = name.into_iter().chain(addresses(node, &["InternalIP", "ExternalIP"]));
    extend(settings, "tls-san", node_sans.chain(configured_ips).chain([service, "::1".to_owned()]));
}

/// k3s enables the image credential provider if both of its paths exist.
fn add_credential_provider(settings: &mut Settings, host: &Path) {
    let paths = CREDENTIAL_PROVIDER.map(|(name, default)| {
        (name, value(settings, name).map_or_else(|| host.join(default), PathBuf::from))
    });
    let is_enabled = paths.iter().all(|(_, path)| path.exists());
    for (name, path) in paths {
        settings.insert(name.to_owned(), setting(is_enabled.then(|| path.display().to_string())));
    }
}

fn add_gateway(settings: &mut Settings, report: &Report) {
    if report.settings.contains_key("ingress-classes") {
        // In k3s, `disable: traefik` has made room for the controller that the gateway replaces.
        let disabled = list(settings, "disable").into_iter();
        let others = disabled.filter(|name| AddOn::named(name) != Some(AddOn::Gateway));
        settings.insert("disable".to_owned(), setting(others));
    }
    for (flag, values) in &report.settings {
        extend(settings, flag, values.clone());
    }
}
