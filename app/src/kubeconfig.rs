//! A cluster's entries in a kubeconfig that may have those of other clusters, as kind and kubectl
//! write them: only its own are touched, and the file is written whole or not at all. Which files
//! have them is noted beside the cluster's state, so that a reset finds them again.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use clap::Args;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use serde_json::{Value, json};

use crate::flags::InstanceFlags;
use crate::lifecycle;
use crate::process::Fatal;

/// What two entries of the same list may not share.
const NAMED: [&str; 3] = ["clusters", "contexts", "users"];

/// `knarr kubeconfig`.
#[derive(Clone, Debug, Args)]
pub(crate) struct KubeconfigFlags {
    #[command(flatten)]
    place: InstanceFlags,
    /// The user whose ~/.kube/config gets the entries [default: the user who ran sudo, or root].
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    user: Option<String>,
    /// Merge the entries into this file instead; `-` prints them.
    file: Option<PathBuf>,
}

/// Merges the administrator's entries into a kubeconfig, where they are kept up to date.
pub(crate) fn run(flags: &KubeconfigFlags) -> Result<(), Fatal> {
    let admin = crate::paths::kubeconfig(&flags.place.data_dir);
    let text = fs::read_to_string(&admin).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::NotFound => "start the cluster first",
            _ => "run this with sudo",
        };
        Fatal(format!("failed to read {}: {error}; {remedy}", admin.display()))
    })?;
    let person = match (&flags.file, &flags.user) {
        (Some(file), _) if file == Path::new("-") => {
            println!("{}", text.trim_end());
            return Ok(());
        }
        (Some(file), _) => Some(Person::with(file)),
        (None, Some(name)) => Person::in_passwd(&passwd(), 0, name),
        (None, None) => Person::of_this_process(),
    };
    let unknown = "the user is not in /etc/passwd; use `sudo knarr kubeconfig - > FILE`";
    let file = hand_out(&person.ok_or(Fatal(unknown.to_owned()))?, &flags.place.data_dir)?;
    println!("kubeconfig: {}", file.display());
    Ok(())
}

fn passwd() -> String {
    fs::read_to_string("/etc/passwd").unwrap_or_default()
}

/// The lock that kubectl takes, too: a file beside the kubeconfig, which goes with this value. Ours
/// names the process, so that one which was killed locks nobody out.
struct Lock(PathBuf);

impl Lock {
    fn take(file: &Path) -> io::Result<Self> {
        let lock = beside(file, ".lock");
        let owner = fs::read_to_string(&lock).unwrap_or_default();
        if owner.strip_prefix("knarr ").is_some_and(|pid| !lifecycle::is_alive(pid.trim())) {
            fs::remove_file(&lock)?;
        }
        writeln!(File::create_new(&lock)?, "knarr {}", std::process::id())?;
        Ok(Self(lock))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn beside(file: &Path, end: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(end);
    name.into()
}

/// Who works with a cluster that root starts, and the file that their kubectl reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Person {
    file: PathBuf,
    /// The user behind `sudo`.
    user: Option<(u32, u32)>,
}

impl Person {
    /// Whoever typed `sudo`, or root at a terminal of its own; a service has nobody.
    pub(crate) fn of_this_process() -> Option<Self> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self::of(variable, &passwd())
    }

    /// The user who has `value` in a column of passwd(5).
    fn in_passwd(passwd: &str, column: usize, value: &str) -> Option<Self> {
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

    /// A file that was asked for.
    pub(crate) fn with(file: &Path) -> Self {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        Self { file, user: None }
    }

    /// Does something to files with this person's rights, so that nothing in their folders leads
    /// root astray, and what is new is theirs.
    fn act<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        let Some((uid, gid)) = self.user else { return act() };
        // These rights are the thread's and end with it.
        let as_user = move || {
            setfsgid(Gid::from_raw(gid));
            setfsuid(Uid::from_raw(uid));
            act()
        };
        let ended = std::thread::scope(|scope| scope.spawn(as_user).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// The kubeconfig that kubectl takes, if there is one, or the administrator's.
pub(crate) fn in_use() -> PathBuf {
    let own = Person::of_this_process().map(|person| person.file).filter(|file| file.exists());
    own.unwrap_or_else(|| crate::paths::kubeconfig(Path::new("/var/lib/knarr")))
}

/// Gives a person the administrator's entries; the file that has them now.
pub(crate) fn hand_out(person: &Person, data_dir: &Path) -> Result<PathBuf, Fatal> {
    let own = crate::paths::kubeconfig(data_dir);
    if person.file != own {
        let text = fs::read_to_string(&own)?;
        person.act(|| merge(&person.file, &text))?;
        let mut told = handed_out(data_dir);
        told.retain(|other| other != person);
        told.push(person.clone());
        let line = |person: &Person| {
            let (uid, gid) = person.user.unwrap_or_default();
            format!("{uid} {gid} {}\n", person.file.display())
        };
        let text: String = told.iter().map(line).collect();
        knarr_pki::write_public(&list(data_dir), text.as_bytes())?;
    }
    Ok(person.file.clone())
}

/// Gives those who have the entries the new ones, after a renewal.
pub(crate) fn hand_out_again(data_dir: &Path) {
    for person in handed_out(data_dir) {
        if let Err(why) = hand_out(&person, data_dir) {
            tracing::warn!("{why}");
        }
    }
}

/// Runs `write`, and updates the entries everywhere if it has changed the administrator's.
pub(crate) fn hand_out_changes(
    data_dir: &Path,
    write: impl FnOnce() -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    let read = || fs::read(crate::paths::kubeconfig(data_dir)).ok();
    let before = read();
    write()?;
    if read() != before {
        hand_out_again(data_dir);
    }
    Ok(())
}

/// The file in which it is noted who has the entries.
fn list(data_dir: &Path) -> PathBuf {
    data_dir.join("kubeconfigs")
}

fn handed_out(data_dir: &Path) -> Vec<Person> {
    let person = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let mut id = || words.next()?.parse().ok();
        let user = id().zip(id()).filter(|(uid, _)| *uid != 0);
        Some(Person { user, file: words.next()?.into() })
    };
    fs::read_to_string(list(data_dir)).unwrap_or_default().lines().filter_map(person).collect()
}

/// The kubeconfig to name to people.
pub(crate) fn told(data_dir: &Path) -> PathBuf {
    let last = handed_out(data_dir).pop().map(|person| person.file);
    last.unwrap_or_else(|| crate::paths::kubeconfig(data_dir))
}

/// Takes a cluster's entries out of all files that got them.
pub(crate) fn take_back(data_dir: &Path) {
    let Ok(own) = fs::read_to_string(crate::paths::kubeconfig(data_dir)) else { return };
    for person in handed_out(data_dir) {
        if let Err(why) = person.act(|| remove(&person.file, &own)) {
            tracing::warn!("{why}");
        }
    }
}

/// Puts the entries of `own`, a kubeconfig as JSON, into a file. They become the current ones when
/// they are new there, or when there are none: a restart does not change what a person chose.
fn merge(file: &Path, own: &str) -> Result<(), Fatal> {
    change(file, own, merged)
}

/// Takes the entries of `own` out of a file, if they are still those of this cluster.
fn remove(file: &Path, own: &str) -> Result<(), Fatal> {
    if file.exists() { change(file, own, without) } else { Ok(()) }
}

fn change(
    file: &Path,
    own: &str,
    change: impl FnOnce(Value, &Value) -> Option<Value>,
) -> Result<(), Fatal> {
    let own: Value = serde_json::from_str(own).map_err(|error| Fatal(error.to_string()))?;
    // Where a link leads is written, not the link.
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let failed = |error: io::Error| Fatal(format!("--kubeconfig {}: {error}", file.display()));
    fs::create_dir_all(file.parent().unwrap_or(Path::new("/"))).map_err(failed)?;
    let _lock = Lock::take(&file).map_err(|error| {
        let lock = beside(&file, ".lock");
        let (file, lock) = (file.display(), lock.display());
        Fatal(format!(
            "--kubeconfig {file} is being written by another program ({lock}: {error}); if there \
             is none, remove that file"
        ))
    })?;
    let text = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(failed)?,
    };
    let bad = |why: &dyn std::fmt::Display| {
        Fatal(format!(
            "--kubeconfig {} is no kubeconfig, and is left as it is: {why}",
            file.display()
        ))
    };
    let old = if text.trim().is_empty() { Ok(json!({})) } else { knarr_pki::yaml(&text) };
    let merged = change(old.map_err(|error| bad(&error))?, &own).ok_or_else(|| bad(&"no map"))?;
    let text = match is_json(&file, &text) {
        true => format!("{merged:#}\n"),
        false => serde_saphyr::to_string(&merged).map_err(|error| bad(&error))?,
    };
    replace(&file, text.as_bytes()).map_err(failed)
}

/// A kubeconfig keeps its format. A new one is JSON, which YAML parsers read too, unless its name
/// suggests YAML: releases have written both, and scripts parse either.
fn is_json(file: &Path, text: &str) -> bool {
    let is_yaml = file.ends_with("config")
        || file.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
    text.trim_start().chars().next().map_or(!is_yaml, |first| first == '{')
}

/// A kubeconfig with entries of another in the place of those that have the same names.
fn merged(mut old: Value, own: &Value) -> Option<Value> {
    let tree = old.as_object_mut()?;
    let current = &own["current-context"];
    let mut contexts = tree.get("contexts").and_then(Value::as_array).into_iter().flatten();
    let is_known = contexts.any(|context| context["name"] == *current);
    let chosen = tree.get("current-context").and_then(Value::as_str).unwrap_or_default();
    let takes_over = !is_known || chosen.is_empty();
    for list in NAMED {
        let entries = tree.entry(list).or_insert_with(|| json!([]));
        if entries.is_null() {
            *entries = json!([]);
        }
        let entries = entries.as_array_mut()?;
        for entry in own[list].as_array().into_iter().flatten() {
            match entries.iter_mut().find(|old| old["name"] == entry["name"]) {
                Some(old) => *old = entry.clone(),
                None => entries.push(entry.clone()),
            }
        }
    }
    let words = ["apiVersion", "kind"].into_iter().chain(takes_over.then_some("current-context"));
    for word in words {
        tree.insert(word.to_owned(), own[word].clone());
    }
    Some(old)
}

/// A kubeconfig without the entries of another, if its cluster has the same authority: a later one
/// may have taken the name.
fn without(mut old: Value, own: &Value) -> Option<Value> {
    let authority = |tree: &Value| {
        let mut clusters = tree["clusters"].as_array().into_iter().flatten();
        let cluster = clusters.find(|cluster| cluster["name"] == own["clusters"][0]["name"]);
        cluster.map(|cluster| cluster["cluster"]["certificate-authority-data"].clone())
    };
    if authority(&old) != authority(own) {
        return Some(old);
    }
    for list in NAMED {
        let Some(entries) = old[list].as_array_mut() else { continue };
        entries.retain(|entry| entry["name"] != own[list][0]["name"]);
    }
    if old["current-context"] == own["current-context"] {
        old["current-context"] = "".into();
    }
    Some(old)
}

/// Writes a file anew, for whoever it belongs to; a new one belongs to whom the folder does.
fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let next = beside(file, ".new");
    let _ = fs::remove_file(&next);
    let mut written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
    let owner = fs::metadata(file).or_else(|_| fs::metadata(file.parent().unwrap_or(file)))?;
    let new = written.metadata()?;
    if (new.uid(), new.gid()) != (owner.uid(), owner.gid()) {
        fchown(&written, Some(owner.uid()), Some(owner.gid()))?;
    }
    written.write_all(bytes)?;
    written.sync_all()?;
    fs::rename(&next, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(server: &str) -> String {
        let cluster = json!({"name": "knarr", "cluster": {"server": server}});
        let tree = json!({"apiVersion": "v1", "kind": "Config", "current-context": "knarr",
            "clusters": [cluster], "users": [{"name": "knarr"}], "contexts": [{"name": "knarr"}]});
        tree.to_string()
    }

    #[test]
    fn other_clusters_stay_in_a_kubeconfig() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("kube/config");
        merge(&file, &own("one")).expect("a new file");
        let foreign = "apiVersion: v1\nkind: Config\ncurrent-context: prod\npreferences: {x: 1}\n\
            clusters:\n- name: prod\n  cluster: {server: 'https://prod'}\ncontexts: null\n\
            users:\n- name: prod\n  user: {token: '0123'}\n";
        fs::write(&file, foreign).expect("written");
        merge(&file, &own("one")).expect("merged");
        let text = fs::read_to_string(&file).expect("read");
        assert!(text.contains("current-context: knarr"), "{text}");
        let chosen = text.replace("current-context: knarr", "current-context: prod");
        fs::write(&file, chosen).expect("written");
        merge(&file, &own("two")).expect("merged again");
        let text = fs::read_to_string(&file).expect("read");
        let tree: Value = serde_saphyr::from_str(&text).expect("YAML");
        assert_eq!(tree["clusters"][0]["cluster"]["server"], "https://prod");
        assert_eq!(tree["users"][0]["user"]["token"], "0123", "{text}");
        assert_eq!(tree["preferences"]["x"], 1);
        assert_eq!(tree["clusters"][1]["cluster"]["server"], "two");
        assert_eq!(tree["clusters"].as_array().map(Vec::len), Some(2));
        assert_eq!(tree["current-context"], "prod", "a start changes nothing that was chosen");
    }

    #[test]
    fn the_entries_go_again_and_only_they() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        let foreign = "clusters:\n- name: prod\n  cluster: {server: 'https://prod'}\n";
        fs::write(&file, foreign).expect("written");
        merge(&file, &own("one")).expect("merged");
        let later = own("one").replace("\"server\"", "\"certificate-authority-data\"");
        remove(&file, &later).expect("nothing to do");
        let read = || -> Value {
            serde_saphyr::from_str(&fs::read_to_string(&file).expect("read")).expect("YAML")
        };
        assert_eq!(read()["clusters"].as_array().map(Vec::len), Some(2), "another's by this name");
        remove(&file, &own("one")).expect("removed");
        let tree = read();
        assert_eq!(tree["clusters"].as_array().map(Vec::len), Some(1));
        assert_eq!(tree["clusters"][0]["name"], "prod");
        assert_eq!(tree["users"], json!([]));
        assert_eq!(tree["current-context"], "");
    }

    #[test]
    fn a_lock_of_a_dead_process_locks_nobody_out() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        // No process has this number.
        fs::write(dir.path().join("config.lock"), "knarr 4194305\n").expect("written");
        merge(&file, &own("one")).expect("merged");
        fs::write(dir.path().join("config.lock"), format!("knarr {}\n", std::process::id()))
            .expect("written");
        assert!(merge(&file, &own("one")).is_err());
    }

    #[test]
    fn a_cluster_is_for_whoever_typed_sudo() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nada:x:1000:100::/home/ada:/bin/sh\n";
        let person = |variables: &[(&str, &str)]| {
            let variable = |name: &str| {
                let row = variables.iter().find(|(other, _)| *other == name);
                row.map(|(_, value)| (*value).to_owned())
            };
            Person::of(variable, passwd).map(|person| (person.file, person.user))
        };
        let root = ("HOME", "/root");
        let ada = Some(("/home/ada/.kube/config".into(), Some((1000, 100))));
        assert_eq!(person(&[root, ("SUDO_UID", "1000")]), ada);
        assert_eq!(person(&[root]), Some(("/root/.kube/config".into(), None)));
        assert_eq!(person(&[root, ("SUDO_UID", "0")]), person(&[root]));
        assert_eq!(person(&[root, ("KUBECONFIG", "/a:/b")]), Some(("/a".into(), None)));
        assert_eq!(person(&[]), None, "a service");
    }

    #[test]
    fn what_is_no_kubeconfig_or_locked_is_left_as_it_is() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config");
        for text in ["just words", "clusters: 5\n", "a: [\n"] {
            fs::write(&file, text).expect("written");
            assert!(merge(&file, &own("one")).is_err(), "{text}");
            assert_eq!(fs::read_to_string(&file).expect("read"), text);
        }
        fs::write(&file, "").expect("written");
        fs::write(dir.path().join("config.lock"), "").expect("written");
        assert!(merge(&file, &own("one")).is_err());
        assert_eq!(fs::read_to_string(&file).expect("read"), "");
    }

    #[test]
    fn a_kubeconfig_keeps_its_format_and_its_errors_quote_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c"}).to_string();
        for (name, before, is_json) in [
            ("admin", "", true),
            ("config", "", false),
            ("a.yaml", r#"{"users": []}"#, true),
            ("b", "users: []", false),
        ] {
            let file = dir.path().join(name);
            fs::write(&file, before).expect("written");
            merge(&file, &own).expect("merged");
            let after = fs::read(&file).expect("read");
            assert_eq!(serde_json::from_slice::<Value>(&after).is_ok(), is_json, "{name}");
        }
        let file = dir.path().join("broken");
        fs::write(&file, "users:\n- user: {token: hunter2\n  x: [").expect("written");
        let error = merge(&file, &own).expect_err("it does not parse").0;
        assert!(!error.contains("hunter2"), "{error}");
    }
}
