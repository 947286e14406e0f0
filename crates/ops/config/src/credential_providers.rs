//! Flags and configuration files of the kubelet's image credential provider plugins.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use knarr_kubelet::CredentialProviderConfig;
use knarr_kubelet_core::credential_provider::{self, CredentialProvider};
use knarr_process::fatal::Fatal;
use knarr_process::parse::yaml_file;

/// Credential provider plugins.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Images")]
pub struct CredentialProviderFlags {
    /// Path to a `CredentialProviderConfig` for registry credential plugins.
    ///
    /// For a directory, all its .json, .yaml and .yml files are read.
    #[arg(long, value_name = "PATH", requires = "image_credential_provider_bin_dir")]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory with the credential provider plugins.
    #[arg(long, value_name = "DIR", requires = "image_credential_provider_config")]
    image_credential_provider_bin_dir: Option<PathBuf>,
}

impl CredentialProviderFlags {
    /// Reads the configuration, and checks that each plugin is executable.
    pub fn read(&self) -> Result<CredentialProviderConfig, Fatal> {
        let config = &self.image_credential_provider_config;
        let bin_dir = &self.image_credential_provider_bin_dir;
        let (Some(config), Some(bin_dir)) = (config, bin_dir) else {
            return Ok(CredentialProviderConfig { home: Some(home()), ..Default::default() });
        };

        let invalid =
            |message: String| Fatal(format!("--image-credential-provider-config: {message}"));
        let paths = files(config).map_err(invalid)?;
        let configs =
            paths.iter().map(|path| read(path)).collect::<Result<_, _>>().map_err(invalid)?;
        let providers =
            credential_provider::merge(configs).map_err(|error| invalid(error.message))?;

        for provider in &providers {
            let program = bin_dir.join(&provider.name);
            let is_executable = fs::metadata(&program)
                .is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
            if !is_executable {
                let message = format!("{} is missing or not executable", program.display());
                return Err(Fatal(format!("--image-credential-provider-bin-dir: {message}")));
            }
        }

        Ok(CredentialProviderConfig { bin_dir: bin_dir.clone(), providers, home: Some(home()) })
    }
}

/// The directory with `.docker/config.json`. A systemd service has no `HOME`; upstream's kubelet
/// then finds `/.docker`.
pub fn home() -> PathBuf {
    std::env::var_os("HOME").filter(|home| !home.is_empty()).map_or("/".into(), PathBuf::from)
}

/// The configuration files at a path, sorted by name.
fn files(path: &Path) -> Result<Vec<PathBuf>, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    if !fs::metadata(path).map_err(failed)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let entries = fs::read_dir(path).map_err(failed)?.map(|entry| Ok(entry?.path()));
    let mut files = entries.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let endings = ["json", "yaml", "yml"];
    files.retain(|file| {
        file.extension().is_some_and(|extension| endings.iter().any(|ending| extension == *ending))
            && !file.is_dir()
            && !knarr_process::parse::is_editor_file(file)
    });
    files.sort();

    match files.is_empty() {
        true => Err(format!("no configuration files found in directory {path:?}")),
        false => Ok(files),
    }
}

fn read(file: &Path) -> Result<(String, Vec<CredentialProvider>), String> {
    let read = yaml_file(file).and_then(|it| {
        it.decode_with(|tree| credential_provider::read(tree).map_err(|error| error.message))
    });
    let name = file.display().to_string();
    read.map_err(|why| format!("{name}: {why}")).map(|providers| (name, providers))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use super::*;

    #[test]
    fn provider_configs_load_in_name_order_and_require_their_binaries() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let flags = CredentialProviderFlags {
            image_credential_provider_config: Some(path("config")),
            image_credential_provider_bin_dir: Some(path("bin")),
        };
        let assert_refused = |why: &str| {
            let Err(Fatal(text)) = flags.read() else { panic!("not refused: {why}") };
            assert!(text.contains(why), "{text}");
        };

        fs::create_dir_all(path("bin")).unwrap();
        assert_refused("config: No such file");
        fs::create_dir_all(path("config")).unwrap();
        assert_refused("no configuration files found in directory");

        for (file, name) in [("config/2.yaml", "first"), ("config/10.yml", "second")] {
            let text = format!(
                "{{kind: CredentialProviderConfig, apiVersion: kubelet.config.k8s.io/v1,
                  providers: [{{name: {name}, matchImages: [a.b], defaultCacheDuration: 0s,
                  apiVersion: credentialprovider.kubelet.k8s.io/v1}}]}}"
            );
            fs::write(path(file), text).unwrap();
            fs::write(path("bin").join(name), "").unwrap();
        }

        fs::write(path("config/3.yaml"), "providers:\n- env: [TOKEN=hunter2]").unwrap();
        assert_refused("3.yaml: line 2, column 9: expected a mapping, found a string");

        fs::remove_file(path("config/3.yaml")).unwrap();
        fs::write(path("config/README"), "no YAML: [").unwrap();
        assert_refused("is missing or not executable");

        for name in ["first", "second"] {
            fs::set_permissions(path("bin").join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let read = flags.read().unwrap();
        let names: Vec<_> = read.providers.iter().map(|provider| &*provider.name).collect();
        assert_eq!((read.bin_dir, names), (path("bin"), vec!["second", "first"]));
    }
}
