//! Merges a cluster's admin credentials into users' kubeconfig files, as kind and kubectl do.
//!
//! Entries of other clusters are untouched, and files are replaced atomically. The data directory
//! lists the files, so that certificate rotation and `knarr reset` find them again.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use knarr_json_core::{Value, json};
use knarr_kubeconfig::{Error, Kubeconfig, Lock, Mode, Sources, System, replace};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

use crate::fatal::Fatal;
use crate::selection;

/// The kubeconfig lists whose entries are keyed by name.
const NAMED: [&str; 3] = ["clusters", "contexts", "users"];
/// The fields that a restart replaces or removes, by list and key of the entry: the address, and
/// whatever would conflict with the renewed CA and credentials. All others are the user's.
const RENEWED: [(&str, &str, &str); 3] = [
    (
        "clusters",
        "cluster",
        "server certificate-authority certificate-authority-data insecure-skip-tls-verify",
    ),
    ("contexts", "context", ""),
    (
        "users",
        "user",
        "client-certificate client-certificate-data client-key client-key-data token tokenFile \
         username password auth-provider exec",
    ),
];
const LOCK_RETRIES: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(25);

pub fn passwd() -> String {
    fs::read_to_string("/etc/passwd").unwrap_or_default()
}

/// The home directory of the user who ran `sudo`.
pub fn sudo_home() -> Option<PathBuf> {
    KubeconfigOwner::of_this_process().filter(|owner| owner.user.is_some())?.home()
}

/// This user's home directory in passwd(5).
pub fn own_home() -> Option<PathBuf> {
    KubeconfigOwner::in_passwd(&passwd(), 2, &nix::unistd::geteuid().to_string())?.home()
}

/// The name of kubectl's current context; under `sudo`, of the user who ran it.
pub fn current_context() -> Option<String> {
    let owner = KubeconfigOwner::of_this_process()?;
    let files = match owner.user {
        Some(_) => vec![owner.file.clone()],
        None => Sources::find(&System, "").files().iter().map(PathBuf::from).collect(),
    };
    let context = |file: &PathBuf| {
        let tree = knarr_yaml_core::to_json(&crate::parse::read_file(file).ok()?).ok()?;
        tree["current-context"].as_str().filter(|name| !name.is_empty()).map(str::to_owned)
    };
    owner.with_fs_ids(|| files.iter().find_map(context))
}

/// A kubeconfig file that receives the admin credentials, and the user who owns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubeconfigOwner {
    file: PathBuf,
    /// The uid and gid of the user who ran `sudo`; `None` for root.
    user: Option<(u32, u32)>,
}

impl KubeconfigOwner {
    /// The user who ran `sudo`, else root's own kubeconfig. `None` under a service manager.
    pub fn of_this_process() -> Option<Self> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        // After `sudo -u`, SUDO_UID is another user's.
        let is_root = nix::unistd::geteuid().is_root() && !selection::is_rootless();
        Self::of(|name| variable(name).filter(|_| is_root || name != "SUDO_UID"), &passwd())
    }

    /// The file of `--kubeconfig`, else [`Self::of_this_process`].
    pub fn of_flag(file: Option<&Path>) -> Option<Self> {
        file.map(Self::with).or_else(Self::of_this_process)
    }

    /// Whether [`install`] would add a cluster to an existing file, and so change its context.
    pub fn would_switch(&self, data_dir: &Path) -> bool {
        self.file.exists() && !installed(data_dir).contains(self)
    }

    /// For an owner from passwd(5).
    fn home(&self) -> Option<PathBuf> {
        Some(self.file.parent()?.parent()?.to_owned())
    }

    /// The user who has `value` in a column of passwd(5).
    pub fn in_passwd(passwd: &str, column: usize, value: &str) -> Option<Self> {
        let mut users = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let user = users.find(|user| user.get(column) == Some(&value))?;
        let ids = (user.get(2)?.parse().ok()?, user.get(3)?.parse().ok()?);
        let file = Path::new(user.get(5)?).join(".kube/config");
        Some(Self { file, user: Some(ids).filter(|(uid, _)| *uid != 0) })
    }

    fn of(variable: impl Fn(&str) -> Option<String>, passwd: &str) -> Option<Self> {
        let id = |name| variable(name).and_then(|id| id.parse().ok()).filter(|id: &u32| *id != 0);
        if let Some(uid) = id("SUDO_UID") {
            return Self::in_passwd(passwd, 2, &uid.to_string());
        }
        let first = variable("KUBECONFIG").and_then(|list| Some(list.split(':').next()?.into()));
        let home = || Some(Path::new(&variable("HOME")?).join(".kube/config"));
        Some(Self { file: first.or_else(home)?, user: None })
    }

    /// An explicitly named file, written with this process's permissions.
    pub fn with(file: &Path) -> Self {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        Self { file, user: None }
    }

    /// Runs `action` with the owner's filesystem uid and gid, so that symlinks in their directories
    /// cannot redirect root, and new files belong to them.
    fn with_fs_ids<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        let Some((uid, gid)) = self.user else { return action() };
        // The filesystem uid and gid are per thread, so they end with it.
        let as_user = move || {
            setfsgid(Gid::from_raw(gid));
            setfsuid(Uid::from_raw(uid));
            action()
        };
        let ended = std::thread::scope(|scope| scope.spawn(as_user).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// The configuration that kubectl would use, else the admin kubeconfig, else the Pod's
/// ServiceAccount; `None` if there is none. An empty `context` selects the current one.
pub fn in_use(context: &str) -> Result<Option<Kubeconfig>, Fatal> {
    let sudo_owner = KubeconfigOwner::of_this_process().filter(|it| it.user.is_some());
    let sources = Sources::find(&System, "");
    // Otherwise the default file would be relative to the working directory.
    let has_owner = KubeconfigOwner::of_this_process().is_some();
    let admin = knarr_os::paths::kubeconfig(Path::new("/var/lib/knarr"));

    match sudo_owner.map(|owner| owner.file) {
        Some(file) if file.exists() => return Ok(Some(read_for_sudo_user(&file, context)?)),
        None if has_owner && sources.files().iter().any(|file| Path::new(file).exists()) => {
            return Ok(Some(read_merged(&sources, context)?));
        }
        _ => {}
    }

    if admin.exists() {
        return Ok(Some(read(&admin, context)?));
    }
    let is_admin_inaccessible = admin.try_exists().is_err();
    if is_admin_inaccessible && Kubeconfig::in_cluster().is_err() {
        let message = "found no kubeconfig that this user can read; set --kubeconfig, or use sudo";
        return Err(Fatal(message.to_owned()));
    }

    // A ServiceAccount has no contexts.
    if !context.is_empty() {
        return Ok(None);
    }
    match Kubeconfig::in_cluster() {
        Err(Error::Empty) => Ok(None),
        config => Ok(Some(config?)),
    }
}

fn read(file: &Path, context: &str) -> Result<Kubeconfig, Error> {
    Kubeconfig::load(&Sources::Explicit(file.to_string_lossy().into_owned()), context)
}

/// A broken file later in `$KUBECONFIG` does not matter if the first one is complete.
fn read_merged(sources: &Sources, context: &str) -> Result<Kubeconfig, Error> {
    Kubeconfig::load(sources, context).or_else(|error| {
        let [first, _, ..] = sources.files() else { return Err(error) };
        let Ok(config) = read(Path::new(first), context) else { return Err(error) };
        tracing::warn!(%error, "failed to merge the kubeconfig files; using only {first}");
        Ok(config)
    })
}

/// Reads the kubeconfig of the user who ran `sudo`. It must not make root run a program or send a
/// file to a server.
fn read_for_sudo_user(file: &Path, context: &str) -> Result<Kubeconfig, Fatal> {
    let config = read(file, context)?;
    if config.auth.plugin.is_some() || config.auth.token_file.is_some() {
        return Err(Fatal(format!(
            "{} uses a credential plugin or a token file; run this without sudo, or set \
             --kubeconfig",
            file.display()
        )));
    }
    Ok(config)
}

/// The file of `--kubeconfig`, else [`in_use`].
pub fn load(flag: Option<&Path>, context: &str) -> Result<Kubeconfig, Fatal> {
    let missing = "found no kubeconfig: create a cluster with `knarr up`, or set --kubeconfig";
    match flag {
        Some(file) => Ok(read(file, context)?),
        None => in_use(context)?.ok_or_else(|| Fatal(missing.to_owned())),
    }
}

/// Merges the admin entries into the owner's file, records that, and returns the file's path.
pub fn install(owner: &KubeconfigOwner, data_dir: &Path) -> Result<PathBuf, Fatal> {
    let admin_file = knarr_os::paths::kubeconfig(data_dir);
    if owner.file != admin_file {
        let text = fs::read_to_string(&admin_file)?;
        owner.with_fs_ids(|| merge(&owner.file, &text))?;

        let mut owners = installed(data_dir);
        owners.retain(|other| other != owner);
        owners.push(owner.clone());

        let line = |owner: &KubeconfigOwner| {
            let (uid, gid) = owner.user.unwrap_or_default();
            format!("{uid} {gid} {}\n", owner.file.display())
        };
        let text: String = owners.iter().map(line).collect();
        knarr_pki::write_public(&list(data_dir), text.as_bytes())?;
    }
    Ok(owner.file.clone())
}

/// Updates the admin entries in all recorded files, as after certificate rotation.
pub fn reinstall(data_dir: &Path) {
    for owner in installed(data_dir) {
        if let Err(why) = install(&owner, data_dir) {
            tracing::warn!("{why}");
        }
    }
}

/// Runs `write`, and calls [`reinstall`] if it changed the admin kubeconfig.
pub fn reinstall_if_changed(
    data_dir: &Path,
    write: impl FnOnce() -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let read = || fs::read(knarr_os::paths::kubeconfig(data_dir)).ok();
    let before = read();
    write()?;
    if read() != before {
        reinstall(data_dir);
    }
    Ok(())
}

/// The file that lists the kubeconfigs with this cluster's entries.
fn list(data_dir: &Path) -> PathBuf {
    data_dir.join("kubeconfigs")
}

fn installed(data_dir: &Path) -> Vec<KubeconfigOwner> {
    let owner = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let mut id = || words.next()?.parse().ok();
        let user = id().zip(id()).filter(|(uid, _)| *uid != 0);
        Some(KubeconfigOwner { user, file: words.next()?.into() })
    };
    fs::read_to_string(list(data_dir)).unwrap_or_default().lines().filter_map(owner).collect()
}

/// The most recently installed kubeconfig, else the admin kubeconfig.
pub fn last_installed(data_dir: &Path) -> PathBuf {
    let last = installed(data_dir).pop().map(|owner| owner.file);
    last.unwrap_or_else(|| knarr_os::paths::kubeconfig(data_dir))
}

/// Removes the cluster's entries from all recorded files.
pub fn uninstall(data_dir: &Path) {
    let Ok(admin_config) = fs::read_to_string(knarr_os::paths::kubeconfig(data_dir)) else {
        return;
    };
    for owner in installed(data_dir) {
        if let Err(error) = owner.with_fs_ids(|| remove(&owner.file, &admin_config)) {
            tracing::warn!("{error}");
        }
    }
}

/// Merges `admin_config`, a kubeconfig in JSON, into a file. Its context becomes current only if it
/// is new or none is set: a restart must not override the user's choice.
fn merge(file: &Path, admin_config: &str) -> Result<(), Fatal> {
    edit_file(file, admin_config, is_json, |old, admin_config| {
        let renewed = with_user_settings(admin_config.clone(), &old);
        merged(old, &renewed)
    })
}

/// Copies all but the [`RENEWED`] fields of `old` to the entries of `admin_config` with the same
/// names.
fn with_user_settings(mut admin_config: Value, old: &Value) -> Value {
    let old_entry = |list: &str, name: &Value| {
        old[list].as_array().into_iter().flatten().find(|entry| entry["name"] == *name)
    };
    // A context may name another cluster or user, but only one that exists.
    let is_dangling = |key: &str, value: &Value| {
        ["cluster", "user"].contains(&key) && old_entry(&format!("{key}s"), value).is_none()
    };

    for (list, body, renewed) in RENEWED {
        let entries = admin_config.get_mut(list).and_then(Value::as_array_mut);
        for entry in entries.into_iter().flatten() {
            let fields = old_entry(list, &entry["name"]).and_then(|it| it[body].as_object());
            for (key, value) in fields.into_iter().flatten() {
                let key = key.as_str();
                if !renewed.split(' ').any(|it| it == key) && !is_dangling(key, value) {
                    entry[body][key] = value.clone();
                }
            }
        }
    }
    admin_config
}

/// Merges `admin_config` as kind does: the file becomes YAML, and the context becomes current.
/// Returns whether that replaced the entries of another cluster with the same name.
pub fn export(owner: &KubeconfigOwner, admin_config: &str) -> Result<bool, Fatal> {
    let mut has_replaced = false;
    let select = |old: Value, admin_config: &Value| {
        let old_authority = authority(&old, admin_config);
        has_replaced =
            old_authority.is_some() && old_authority != authority(admin_config, admin_config);

        let mut tree = merged(old, admin_config)?;
        tree["current-context"] = admin_config["current-context"].clone();
        Some(tree)
    };

    owner.with_fs_ids(|| edit_file(&owner.file, admin_config, |_, _| false, select))?;
    Ok(has_replaced)
}

/// Removes the entries of `admin_config` from a file, if they still belong to this cluster.
pub fn remove(file: &Path, admin_config: &str) -> Result<(), Fatal> {
    if file.exists() { edit_file(file, admin_config, is_json, without) } else { Ok(()) }
}

fn edit_file(
    file: &Path,
    admin_config: &str,
    is_json: fn(&Path, &str) -> bool,
    change: impl FnOnce(Value, &Value) -> Option<Value>,
) -> Result<(), Fatal> {
    let admin_config: Value =
        serde_json::from_str(admin_config).map_err(|error| Fatal(error.to_string()))?;

    // Write the target of a symlink instead of replacing the link.
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let failed = |error: io::Error| Fatal(format!("--kubeconfig {}: {error}", file.display()));
    fs::create_dir_all(file.parent().unwrap_or(Path::new("/"))).map_err(failed)?;

    let _lock = wait_for_lock(&file).map_err(|error| {
        let lock = Lock::path(&file);
        let file = file.display();
        let lock = lock.display();
        Fatal(format!(
            "kubeconfig {file} is locked by another program ({lock}: {error}); if none is \
             running, remove the lock file"
        ))
    })?;

    let bytes = match crate::parse::read_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read.map_err(failed)?,
    };
    let invalid = |cause: &dyn std::fmt::Display| {
        Fatal(format!(
            "{} is not a valid kubeconfig and was left unchanged: {cause}",
            file.display()
        ))
    };
    let text = knarr_yaml_core::decode_text(&bytes).map_err(|error| invalid(&error))?;
    let old = knarr_yaml_core::to_json(&bytes).map_err(|error| invalid(&error))?;

    let merged = change(if old.is_null() { json!({}) } else { old }, &admin_config)
        .ok_or_else(|| invalid(&"expected a mapping"))?;
    let text = match is_json(&file, &text) {
        true => format!("{merged:#}\n"),
        false => knarr_yaml_core::to_string(&merged),
    };
    replace(&file, text.as_bytes(), Mode::Private).map_err(failed)
}

/// Retries as kind does, for clusters that are created in parallel. A lock file can only be polled.
fn wait_for_lock(file: &Path) -> io::Result<Lock> {
    for _ in 0..LOCK_RETRIES {
        match Lock::take(file) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
    Lock::take(file)
}

/// A kubeconfig keeps its format. A new one is JSON, which YAML parsers read too, unless its name
/// suggests YAML: releases have written both, and scripts parse either.
fn is_json(file: &Path, text: &str) -> bool {
    let is_yaml = file.ends_with("config")
        || file.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    text.trim_start().chars().next().map_or(!is_yaml, |first| first == '{')
}

/// Adds the entries of `admin_config`, replacing those with the same names.
fn merged(mut old: Value, admin_config: &Value) -> Option<Value> {
    let tree = old.as_object_mut()?;
    let admin_context = &admin_config["current-context"];
    let has_entry = |list: &str| {
        let mut entries = tree.get(list).and_then(Value::as_array).into_iter().flatten();
        entries.any(|entry| entry["name"] == admin_config[list][0]["name"])
    };
    // The user may have renamed the context.
    let is_known = has_entry("contexts") || has_entry("clusters");
    let selected_context = tree.get("current-context").and_then(Value::as_str).unwrap_or_default();
    // Only a new cluster replaces the user's choice.
    let switches_context = !is_known || selected_context.is_empty();

    for list in NAMED {
        let entries = tree.entry(list).or_insert_with(|| json!([]));
        if entries.is_null() {
            *entries = json!([]);
        }
        let entries = entries.as_array_mut()?;
        for entry in admin_config[list].as_array().into_iter().flatten() {
            match entries.iter_mut().find(|old| old["name"] == entry["name"]) {
                Some(old) => *old = entry.clone(),
                None => entries.push(entry.clone()),
            }
        }
    }

    for key in ["apiVersion", "kind"] {
        tree.insert(key.to_owned(), admin_config[key].clone());
    }
    if switches_context {
        tree.insert("current-context".to_owned(), admin_context.clone());
    }
    Some(old)
}

/// The CA in `tree` of the cluster that has the same name as that of `admin_config`.
fn authority(tree: &Value, admin_config: &Value) -> Option<Value> {
    let mut clusters = tree["clusters"].as_array().into_iter().flatten();
    let cluster = clusters.find(|cluster| cluster["name"] == admin_config["clusters"][0]["name"]);
    cluster.map(|cluster| cluster["cluster"]["certificate-authority-data"].clone())
}

/// Removes the entries of `admin_config` only if the CA matches: a later cluster may have taken the
/// name.
fn without(mut old: Value, admin_config: &Value) -> Option<Value> {
    if authority(&old, admin_config) != authority(admin_config, admin_config) {
        return Some(old);
    }

    for list in NAMED {
        let Some(entries) = old[list].as_array_mut() else { continue };
        entries.retain(|entry| entry["name"] != admin_config[list][0]["name"]);
    }
    if old["current-context"] == admin_config["current-context"] {
        old["current-context"] = "".into();
    }
    Some(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn knarr_kubeconfig_for(server: &str) -> String {
        let cluster = json!({"name": "knarr", "cluster": {"server": server}});
        let tree = json!({"apiVersion": "v1", "kind": "Config", "current-context": "knarr",
            "clusters": [cluster], "users": [{"name": "knarr"}], "contexts": [{"name": "knarr"}]});
        tree.to_string()
    }

    #[test]
    fn kubeconfig_merge_preserves_other_clusters() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("kube/config");
        merge(&file, &knarr_kubeconfig_for("one")).expect("a new file");

        let foreign = "apiVersion: v1\nkind: Config\ncurrent-context: prod\npreferences: {x: 1}\n\
            clusters:\n- name: prod\n  cluster: {server: 'https://prod'}\ncontexts: null\n\
            users:\n- name: prod\n  user: {token: '0123'}\n";
        fs::write(&file, foreign).expect("written");
        merge(&file, &knarr_kubeconfig_for("one")).expect("merged");
        let text = fs::read_to_string(&file).expect("read");
        assert!(text.contains("current-context: knarr"), "{text}");

        let chosen = text.replace("current-context: knarr", "current-context: prod");
        fs::write(&file, chosen).expect("written");
        merge(&file, &knarr_kubeconfig_for("two")).expect("merged again");

        let text = fs::read_to_string(&file).expect("read");
        let tree: Value = serde_saphyr::from_str(&text).expect("YAML");
        assert_eq!(tree["clusters"][0]["cluster"]["server"], "https://prod");
        assert_eq!(tree["users"][0]["user"]["token"], "0123", "{text}");
        assert_eq!(tree["preferences"]["x"], 1);
        assert_eq!(tree["clusters"][1]["cluster"]["server"], "two");
        assert_eq!(tree["clusters"].as_array().map(Vec::len), Some(2));
        assert_eq!(tree["current-context"], "prod", "a start changes nothing that was chosen");

        let mut renamed = tree;
        renamed["contexts"][0]["name"] = "mine".into();
        renamed["current-context"] = "mine".into();
        fs::write(&file, renamed.to_string()).expect("written");
        merge(&file, &knarr_kubeconfig_for("two")).expect("merged");
        let text = fs::read_to_string(&file).expect("read");
        let tree: Value = serde_saphyr::from_str(&text).expect("YAML");
        assert_eq!(tree["current-context"], "mine");
    }

    #[test]
    fn kubeconfig_removal_deletes_only_our_entries() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        let foreign = "clusters:\n- name: prod\n  cluster: {server: 'https://prod'}\n";
        fs::write(&file, foreign).expect("written");
        merge(&file, &knarr_kubeconfig_for("one")).expect("merged");

        let later =
            knarr_kubeconfig_for("one").replace("\"server\"", "\"certificate-authority-data\"");
        remove(&file, &later).expect("nothing to do");
        let read = || -> Value {
            serde_saphyr::from_str(&fs::read_to_string(&file).expect("read")).expect("YAML")
        };
        assert_eq!(read()["clusters"].as_array().map(Vec::len), Some(2), "another's by this name");

        remove(&file, &knarr_kubeconfig_for("one")).expect("removed");
        let tree = read();
        assert_eq!(tree["clusters"].as_array().map(Vec::len), Some(1));
        assert_eq!(tree["clusters"][0]["name"], "prod");
        assert_eq!(tree["users"], json!([]));
        assert_eq!(tree["current-context"], "");
    }

    #[test]
    fn kubeconfig_lock_of_a_dead_process_is_ignored() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        // No process has this number.
        fs::write(dir.path().join("config.lock"), "knarr 4194305\n").expect("written");
        merge(&file, &knarr_kubeconfig_for("one")).expect("merged");
        fs::write(dir.path().join("config.lock"), format!("knarr {}\n", std::process::id()))
            .expect("written");
        assert!(merge(&file, &knarr_kubeconfig_for("one")).is_err());
    }

    #[test]
    fn broken_later_kubeconfig_does_not_prevent_reading_the_first() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = |name, text: &str| {
            fs::write(dir.path().join(name), text).expect("written");
            dir.path().join(name).display().to_string()
        };
        let good = file("good", &Kubeconfig::new("https://one", "CA").render("knarr"));
        let broken = file("broken", "a: [");
        let read =
            |files: [&String; 2]| read_merged(&Sources::List(files.map(String::clone).into()), "");
        assert!(read([&broken, &good]).is_err());
        assert_eq!(read([&good, &broken]).expect("the first file").server, "https://one");
    }

    #[test]
    fn default_kubeconfig_belongs_to_the_sudo_user() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nada:x:1000:100::/home/ada:/bin/sh\n";
        let owner = |variables: &[(&str, &str)]| {
            let variable = |name: &str| {
                let entry = variables.iter().find(|(other, _)| *other == name);
                entry.map(|(_, value)| (*value).to_owned())
            };
            KubeconfigOwner::of(variable, passwd).map(|owner| (owner.file, owner.user))
        };

        let root = ("HOME", "/root");
        let ada = Some(("/home/ada/.kube/config".into(), Some((1000, 100))));
        assert_eq!(owner(&[root, ("SUDO_UID", "1000")]), ada);
        assert_eq!(owner(&[root]), Some(("/root/.kube/config".into(), None)));
        assert_eq!(owner(&[root, ("SUDO_UID", "0")]), owner(&[root]));
        assert_eq!(owner(&[root, ("KUBECONFIG", "/a:/b")]), Some(("/a".into(), None)));
        assert_eq!(owner(&[]), None, "a service");
    }

    #[test]
    fn invalid_or_locked_kubeconfig_is_not_modified() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        for text in ["just words", "clusters: 5\n", "a: [\n"] {
            fs::write(&file, text).expect("written");
            assert!(merge(&file, &knarr_kubeconfig_for("one")).is_err(), "{text}");
            assert_eq!(fs::read_to_string(&file).expect("read"), text);
        }
        fs::write(&file, "").expect("written");
        fs::write(dir.path().join("config.lock"), "").expect("written");
        assert!(merge(&file, &knarr_kubeconfig_for("one")).is_err());
        assert_eq!(fs::read_to_string(&file).expect("read"), "");
    }

    #[test]
    fn kubeconfig_merge_keeps_the_format_and_errors_omit_content() {
        let dir = tempfile::tempdir().expect("a directory");
        let admin_config =
            json!({"apiVersion": "v1", "kind": "Config", "current-context": "c"}).to_string();

        for (name, before, is_json) in [
            ("admin", "", true),
            ("config", "", false),
            ("a.yaml", r#"{"users": []}"#, true),
            ("b", "users: []", false),
            ("c", "users: []\n---\n", false),
        ] {
            let file = dir.path().join(name);
            fs::write(&file, before).expect("written");
            merge(&file, &admin_config).expect("merged");
            let after = fs::read(&file).expect("read");
            assert_eq!(serde_json::from_slice::<Value>(&after).is_ok(), is_json, "{name}");
        }

        let file = dir.path().join("broken");
        fs::write(&file, "users:\n- user: {token: hunter2\n  x: [").expect("written");
        let error = merge(&file, &admin_config).expect_err("it does not parse").0;
        assert!(!error.contains("hunter2"), "{error}");
    }

    #[test]
    fn kubeconfig_context_can_be_selected() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = "current-context: a\nclusters:\n- {name: a, cluster: {server: 'https://a'}}\n\
            - {name: b, cluster: {server: 'https://b'}}\ncontexts:\n\
            - {name: a, context: {cluster: a}}\n- {name: b, context: {cluster: b}}\n---\n";
        fs::write(&file, text).expect("written");
        let server = |context| load(Some(file.path()), context).ok().map(|config| config.server);
        let expected = [Some("https://a".to_owned()), Some("https://b".to_owned()), None];
        assert_eq!(["", "b", "c"].map(server), expected);
    }

    #[test]
    fn export_reports_the_entries_of_another_cluster() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        let other = "clusters: [{name: knarr, cluster: {certificate-authority-data: b3RoZXIK}}]";
        fs::write(&file, other).expect("written");

        let owner = KubeconfigOwner::with(&file);
        assert!(export(&owner, &knarr_kubeconfig_for("one")).expect("exported"));
        assert!(!export(&owner, &knarr_kubeconfig_for("one")).expect("exported"));
    }

    #[test]
    fn restart_renews_address_and_credentials_and_keeps_the_users_settings() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let old = json!({
            "clusters": [{"name": "knarr", "cluster":
                {"server": "one", "insecure-skip-tls-verify": true, "proxy-url": "http://proxy",
                    "tls-server-name": "api.test", "future-field": 1}}],
            "contexts": [{"name": "other", "context": {"namespace": "other"}},
                {"name": "knarr", "context": {"namespace": "shop", "user": "oidc"}}],
            "users": [{"name": "knarr", "user": {"token": "old", "as": "viewer"}},
                {"name": "oidc"}],
        });
        fs::write(&file, old.to_string()).expect("written");

        merge(file.path(), &knarr_kubeconfig_for("two")).expect("merged");

        let tree: Value = serde_json::from_slice(&fs::read(&file).expect("read")).expect("JSON");
        assert_eq!(tree["contexts"], old["contexts"]);
        let cluster = json!({"server": "two", "proxy-url": "http://proxy",
            "tls-server-name": "api.test", "future-field": 1});
        assert_eq!(tree["clusters"][0]["cluster"], cluster);
        assert_eq!(tree["users"][0]["user"], json!({"as": "viewer"}));
    }
}
