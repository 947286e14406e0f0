//! `kind create cluster`, `kind delete cluster` and `kind delete clusters`.

use std::fs::File;
use std::io::{self, Read as _};
use std::process::Stdio;
use std::time::Duration;

use knarr_cluster_config_core::as_kind::{self, DEFAULT_FILE, DEFAULT_NAME, PREFIX};
use knarr_cluster_config_core::{Context, MAX_BYTES};
use knarr_config::named_clusters::Cluster;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use knarr_process::selection::FILE_VARIABLE;

use super::clusters::{nodes, root_dir};
use super::flags::{CreateFlags, DeleteFlags, Endpoint, KubeconfigFlag, NameFlag};
use super::{Kind, Program, marker, run_to_end};

/// In kind, an expired `--wait` is no error, so a short one must not fail the start.
const MIN_WAIT: Duration = Duration::from_secs(300);

/// The text of the cluster file, and the name in it.
fn read_config(path: &str) -> Result<(String, Option<String>), Fatal> {
    let mut bytes = Vec::new();
    let read = match path {
        "" => Ok(DEFAULT_FILE.as_bytes().to_vec()),
        "-" => io::stdin().take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes).map(|_| bytes),
        path => read_file(path),
    };
    let bytes = read.map_err(|error| Fatal(format!("error reading file {path}: {error}")))?;

    // `knarr up` translates it again, and prints the warnings.
    let context = Context { dir: "/", variable: &|_| None };
    let translation = as_kind::translate(&bytes, context, DEFAULT_NAME);
    if !translation.errors.is_empty() {
        return Err(Fatal(format!("{path}: {}", translation.errors.join("\n"))));
    }

    let text = knarr_yaml_core::decode_text(&bytes).map_err(|error| Fatal(error.to_string()))?;
    Ok((text.into_owned(), translation.name.filter(|name| !name.is_empty())))
}

/// Creates and locks the data directory. Of two commands for one name, only one succeeds.
fn claim(cluster: &Cluster, name: &str) -> Result<File, Fatal> {
    let dir = cluster.dir();
    let message = match marker::create(&dir, name) {
        Ok(lock) => return Ok(lock),
        Err(_) if cluster.kind_name().is_some() => {
            format!("node(s) already exist for a cluster with the name {name:?}")
        }
        Err(_) if cluster.exists() => format!(
            "knarr has a cluster {PREFIX}{name} that kind did not create: choose another name"
        ),
        Err(error) => format!("failed to create {}: {error}", dir.display()),
    };
    Err(Fatal(message))
}

/// A list as Go's `%q` formats it.
fn quoted(names: &[String]) -> String {
    format!("[{}]", Vec::from_iter(names.iter().map(|name| format!("{name:?}"))).join(" "))
}

impl Kind {
    pub(super) fn create(&self, flags: &CreateFlags) -> Result<(), Fatal> {
        let (config, name_in_file) = read_config(&flags.config)?;
        let name = self.given_name(&flags.name).or(name_in_file);
        let name = name.as_deref().unwrap_or(DEFAULT_NAME);
        as_kind::check_name(name).map_err(Fatal)?;

        let cluster = self.caller.home.cluster(Some(&format!("{PREFIX}{name}")));
        let _lock = claim(&cluster, name)?;
        self.log(format!("Creating cluster {name:?} ..."));

        match self.start(&cluster, flags, &config) {
            Err(error) if !flags.retain => {
                self.reset(&cluster)?;
                return Err(Fatal(format!("{error}; --retain would keep the cluster and its log")));
            }
            result => result?,
        }

        self.export_kubeconfig(name, Endpoint::External, &flags.file)?;
        let mut usage = format!("kubectl cluster-info --context {}", cluster.context());
        if !flags.file.kubeconfig.is_empty() {
            usage += &format!(" --kubeconfig {}", flags.file.kubeconfig);
        }
        self.log(format!("You can now use your cluster with:\n\n{usage}"));
        Ok(())
    }

    fn start(&self, cluster: &Cluster, flags: &CreateFlags, config: &str) -> Result<(), Fatal> {
        let mut up = self.knarr()?;
        up.args(["up", "--kind-syntax", "--detach", "--name", cluster.label()]);
        up.arg(format!("--wait={}s", flags.wait.max(MIN_WAIT).as_secs()));
        up.args(self.flag_of_image(&flags.image));

        // The file may have been a pipe.
        let path = if flags.config.is_empty() { "-" } else { &flags.config };
        up.arg(format!("--config={path}")).env(FILE_VARIABLE, format!("{path}\n{config}"));
        run_to_end(&mut up)
    }

    pub(super) fn delete_one(&self, name: &NameFlag, file: &KubeconfigFlag) -> Result<(), Fatal> {
        let name = self.name(name);
        self.log(format!("Deleting cluster {name:?} ..."));
        self.delete(&name, file)
            .map_err(|error| Fatal(format!("failed to delete cluster {name:?}: {error}")))
    }

    /// As in kind, a cluster that remains is only reported. To `knarr`, it is an error.
    pub(super) fn delete_many(&self, flags: DeleteFlags) -> Result<(), Fatal> {
        if !flags.all && flags.names.is_empty() {
            return Err(Fatal("no cluster names provided".to_owned()));
        }
        let names: Vec<String> = if flags.all {
            self.clusters_without_copies().into_keys().collect()
        } else {
            flags.names
        };

        let mut deleted = Vec::new();
        for name in &names {
            match self.delete(name, &flags.file) {
                Ok(()) => deleted.push(name.clone()),
                Err(error) => self.log(format!("failed to delete cluster {name:?}: {error}")),
            }
        }

        self.log(format!("Deleted clusters: {}", quoted(&deleted)));
        if self.program == Program::Knarr && deleted != names {
            return Err(Fatal("not all clusters were deleted".to_owned()));
        }
        Ok(())
    }

    /// Runs `knarr delete cluster`, which asks about a cluster that `create cluster` did not make,
    /// and refuses that of another user.
    fn delete_as_knarr(&self, name: &str) -> Result<(), Fatal> {
        if self.find(name).is_some_and(|cluster| cluster.name.is_none()) {
            return Err(Fatal("it is the default cluster: run `knarr delete cluster`".to_owned()));
        }

        let mut delete = self.knarr()?;
        knarr_process::process::clear_own_variables(&mut delete);
        delete.args(["delete", "cluster"]).arg(format!("--name={name}"));
        run_to_end(delete.stderr(Stdio::inherit()))
    }

    fn delete(&self, name: &str, file: &KubeconfigFlag) -> Result<(), Fatal> {
        if self.program == Program::Knarr {
            return self.delete_as_knarr(name);
        }

        let Some(cluster) = self.find(name) else { return Ok(()) };
        let announce = || self.log("Waiting for another kind command ...");
        let Some(_lock) = marker::lock(&cluster.dir(), announce)? else { return Ok(()) };

        let node_names: Vec<String> = nodes(&cluster).into_iter().map(|(name, _)| name).collect();
        let removed = file.remove(&cluster);
        self.reset(&cluster)?;

        self.log(format!("Deleted nodes: {}", quoted(&node_names)));
        removed.map_err(|error| Fatal(format!("failed to update kubeconfig: {error}")))
    }

    fn reset(&self, cluster: &Cluster) -> Result<(), Fatal> {
        let mut reset = self.knarr()?;
        reset.args(["reset", "--yes", "--purge", "--name", cluster.label()]);
        reset.arg("--data-dir").arg(cluster.dir()).arg("--root-dir").arg(root_dir(cluster));

        let output = reset.stderr(Stdio::piped()).output()?;
        if output.status.success() {
            return Ok(());
        }
        Err(Fatal(String::from_utf8_lossy(&output.stderr).trim_end().to_owned()))
    }
}
