//! The dependencies between the workspace's crates, from `cargo metadata`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

#[derive(Deserialize)]
pub(super) struct CrateGraph {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    /// `dev`, `build`, or none for a normal dependency.
    kind: Option<String>,
    /// None for a crate from a registry.
    path: Option<PathBuf>,
}

impl Package {
    fn directory(&self) -> &Path {
        self.manifest_path.parent().expect("a manifest is in a directory")
    }

    /// The directories of the workspace crates that its library and binaries need.
    fn dependency_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.dependencies
            .iter()
            .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
            .filter_map(|dependency| dependency.path.clone())
    }
}

impl CrateGraph {
    pub(super) fn load(root: &Path) -> Result<Self, String> {
        let output = Command::new("cargo")
            .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
            .current_dir(root)
            .output()
            .map_err(|error| format!("failed to run cargo: {error}"))?;
        if !output.status.success() {
            return Err(format!("cargo metadata: {}", String::from_utf8_lossy(&output.stderr)));
        }

        serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("failed to parse the output of cargo metadata: {error}"))
    }

    /// Git pathspecs for the crates that contain or are below `paths`, and for their transitive
    /// dependencies. Integration tests are excluded, as no other crate is built from them.
    pub(super) fn dependency_pathspecs(&self, paths: &[String]) -> Vec<String> {
        let mut pending = Vec::from_iter(paths.iter().map(|path| self.workspace_root.join(path)));
        let mut directories = BTreeSet::new();
        while let Some(path) = pending.pop() {
            for package in &self.packages {
                let directory = package.directory();
                let overlaps = path.starts_with(directory) || directory.starts_with(&path);
                if overlaps && directories.insert(directory) {
                    pending.extend(package.dependency_directories());
                }
            }
        }

        // These two select the versions and features of the crates from registries.
        let mut pathspecs = vec!["Cargo.toml".to_owned(), "Cargo.lock".to_owned()];
        for directory in directories {
            let directory = directory.strip_prefix(&self.workspace_root).unwrap_or(directory);
            pathspecs.push(directory.display().to_string());
            pathspecs.push(format!(":(exclude){}/tests", directory.display()));
        }
        pathspecs
    }
}
