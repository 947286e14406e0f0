//! The caller's part: access to files and programs, and the flags of the command.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::IoError;

use crate::repository::Repository;

/// The IO of a build. Errors are texts for the user. Remote access and helm are refused unless
/// their methods are implemented.
pub trait Host {
    /// Makes a path absolute and resolves its symbolic links. Load restrictions rely on this.
    ///
    /// Upstream's text for a missing file is `lstat PATH: no such file or directory`.
    fn resolve(&self, path: &str) -> Result<Entry, IoError>;

    /// Reads a file. It may stop one byte after [`crate::limits::MAX_FILE_BYTES`].
    fn read(&self, path: &str) -> Result<Vec<u8>, IoError>;

    /// Shows a warning on standard error.
    fn warn(&self, warning: Warning);

    /// Gets an `http` or `https` URL.
    fn fetch(&self, url: &str) -> Result<Vec<u8>, FetchError> {
        Err(FetchError::Failed(format!("cannot fetch {url}: remote files are not supported")))
    }

    /// Checks out a repository and returns its resolved directory, which must last until the build
    /// ends. The URL and the reference are untrusted: git must not read them as options.
    fn clone_repository(&self, repository: &Repository) -> Result<String, IoError> {
        Err(IoError(format!("cannot clone {}: remote bases are not supported", repository.url)))
    }

    /// Writes a file into a new temporary directory, and returns the file's path.
    fn write_temporary(&self, name: &str, _content: &[u8]) -> Result<String, IoError> {
        Err(IoError(format!("cannot write {name}: temporary files are not supported")))
    }

    /// Runs helm and returns its standard output. `HELM_CONFIG_HOME` is `config_home` or else a
    /// temporary directory; `HELM_CACHE_HOME` and `HELM_DATA_HOME` are `.cache` and `.data` in it.
    fn helm(&self, _arguments: &[String], _config_home: Option<&str>) -> Result<Vec<u8>, IoError> {
        Err("cannot run helm: Helm charts are not supported".into())
    }
}

/// An absolute path without symbolic links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// Anything but a directory.
    File(String),
    /// A directory.
    Directory(String),
}

/// A download error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// The response's status code, outside 200–299, and its reason phrase.
    Status(u16, String),
    /// There was no response.
    Failed(String),
}

/// A line for standard error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// Printed as it is.
    Deprecation(String),
    /// Upstream prints it as a log line.
    Log(String),
}

/// The flags of `kubectl kustomize` that affect a build.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `--load-restrictor`.
    pub load_restrictor: LoadRestrictor,
    /// `--reorder`, if it is set.
    pub reorder: Option<Reorder>,
    /// `--enable-managedby-label`.
    pub managed_by_label: bool,
    /// Present with `--enable-helm`.
    pub helm: Option<HelmOptions>,
}

/// The restriction on a kustomization's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoadRestrictor {
    /// Only files in or below the kustomization's directory may be read.
    #[default]
    RootOnly,
    /// No restriction, except for a kustomization in a cloned repository.
    None,
}

/// The order of the output when the kustomization has no `sortOptions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reorder {
    /// Namespaces first, webhooks last.
    Legacy,
    /// The order of the input.
    None,
}

/// Defaults for the fields of each chart.
#[derive(Clone, Debug, Default)]
pub struct HelmOptions {
    /// `--helm-api-versions`.
    pub api_versions: Vec<String>,
    /// `--helm-kube-version`, or empty.
    pub kube_version: String,
    /// `--helm-debug`.
    pub debug: bool,
}
