//! `kind get kubeconfig` and `kind export kubeconfig`.

use std::fs;
use std::path::Path;

use knarr_config::named_clusters::Cluster;
use knarr_json_core::Value;
use knarr_kubeconfig::{Sources, System};
use knarr_os::paths;
use knarr_process::fatal::Fatal;
use knarr_process::kubeconfig::{self, KubeconfigOwner};

use super::flags::{Endpoint, KubeconfigFlag, KubeconfigSource};
use super::{Kind, Program};

impl KubeconfigFlag {
    /// The files that kubectl would read.
    fn sources(&self) -> Sources {
        Sources::find(&System, &self.kubeconfig)
    }

    /// Removes a cluster's entries from those files, which may be copies that it has no record of.
    pub(super) fn remove(&self, cluster: &Cluster) -> Result<(), Fatal> {
        let admin_file = paths::kubeconfig(&cluster.dir());
        if !admin_file.try_exists()? {
            return Ok(());
        }

        let admin_config = read(&admin_file)?;
        let authority =
            admin_config["clusters"][0]["cluster"]["certificate-authority-data"].as_str();
        let authority = authority.ok_or_else(|| Fatal("the kubeconfig has no CA".to_owned()))?;

        let sources = self.sources();
        let files = sources.files().iter().map(Path::new);
        for file in files.filter(|file| file.is_file() && *file != admin_file.as_path()) {
            // Other files keep their comments, and may be read-only.
            if fs::read_to_string(file)?.contains(authority) {
                kubeconfig::remove(file, &admin_config.to_string())?;
            }
        }
        Ok(())
    }
}

fn read(file: &Path) -> Result<Value, Fatal> {
    let bytes = fs::read(file)
        .map_err(|error| Fatal(format!("failed to read {}: {error}", file.display())))?;
    Ok(serde_json::from_slice(&bytes)?)
}

impl Kind {
    fn admin_config(&self, name: &str, endpoint: Endpoint) -> Result<(Cluster, Value), Fatal> {
        let cluster = self.find(name).ok_or_else(|| {
            Fatal(format!(
                "could not locate any control plane nodes for cluster named '{name}'. Use the \
                 --name option to select a different cluster"
            ))
        })?;

        let mut config = read(&paths::kubeconfig(&cluster.dir()))?;
        if endpoint == Endpoint::Internal {
            let internal = read(&cluster.dir().join("scheduler.kubeconfig"))?;
            let server = config.pointer_mut("/clusters/0/cluster/server");
            let server = server.ok_or_else(|| Fatal("the kubeconfig has no server".to_owned()))?;
            *server = internal["clusters"][0]["cluster"]["server"].clone();
        }
        Ok((cluster, config))
    }

    pub(super) fn print_kubeconfig(&self, source: &KubeconfigSource) -> Result<(), Fatal> {
        let (_, config) = self.admin_config(&self.name(&source.name), source.endpoint())?;
        println!("{}", knarr_yaml_core::to_string(&config));
        Ok(())
    }

    pub(super) fn export_kubeconfig(
        &self,
        name: &str,
        endpoint: Endpoint,
        flag: &KubeconfigFlag,
    ) -> Result<(), Fatal> {
        let (cluster, config) = self.admin_config(name, endpoint)?;
        let missing = || Fatal("found no kubeconfig to write: set --kubeconfig".to_owned());
        let owner = self.kubeconfig_owner(flag).ok_or_else(missing)?;

        let is_admin_file = owner == KubeconfigOwner::with(&paths::kubeconfig(&cluster.dir()));
        if !is_admin_file && kubeconfig::export(&owner, &config.to_string())? {
            self.log(format!(
                "knarr: warning: replaced the context {} of another cluster; the program that \
                 created that cluster can export it again",
                cluster.context()
            ));
        }

        // This records the file for certificate rotation, which writes the external address.
        if endpoint == Endpoint::External {
            kubeconfig::install(&owner, &cluster.dir())?;
        }

        self.log(format!("Set kubectl context to {:?}", cluster.context()));
        Ok(())
    }

    /// kind writes to the first file that exists, or else to the last.
    fn kubeconfig_owner(&self, flag: &KubeconfigFlag) -> Option<KubeconfigOwner> {
        if self.program == Program::Knarr && flag.kubeconfig.is_empty() {
            return KubeconfigOwner::of_this_process();
        }

        let sources = flag.sources();
        let file = sources.default_file(&System);
        (!file.is_empty()).then(|| KubeconfigOwner::with(Path::new(file)))
    }
}
