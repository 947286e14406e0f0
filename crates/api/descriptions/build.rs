//! Extracts the API descriptions from the k8s-openapi sources, and compresses them into one file:
//! those of the linked Kubernetes version, and what each later version adds or changes.
//!
//! Nothing is fetched. Cargo has the sources wherever it builds the crate from, and tells this
//! script which version that is by the crate's `links` metadata. Asking `cargo metadata` instead
//! would need every dependency of the workspace at hand, also those of tests.
#![allow(clippy::print_stdout, reason = "a build script talks to cargo this way")]

use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::DeflateEncoder;

#[path = "src/extract.rs"]
mod extract;

/// Overrides the location of k8s-openapi's sources.
const OVERRIDE: &str = "KNARR_K8S_OPENAPI";
/// Fewer types mean that the source layout has changed.
const MIN_TYPES: usize = 500;

/// Packed types by name.
type Types = BTreeMap<String, String>;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=src/extract.rs");
    for name in [OVERRIDE, "CARGO_HOME"] {
        println!("cargo::rerun-if-env-changed={name}");
    }

    let (version, first) = linked()?;
    let sources = find(&version, first)?;
    println!("cargo::rerun-if-changed={}", sources.display());
    println!("cargo::rustc-env=K8S_OPENAPI_SOURCES={}", sources.display());

    let mut text = String::new();
    let mut previous = Types::new();
    let dirs = (first..).map(|minor| (minor, sources.join(format!("v1_{minor}"))));
    for (minor, dir) in dirs.take_while(|(_, dir)| dir.is_dir()) {
        let types = read_version(&dir)?;

        text.push_str(&format!("{}{minor}", extract::VERSION));
        for (name, record) in &types {
            text.extend(extract::changes(previous.get(name).map(String::as_str), record));
        }
        previous = types;
    }

    let out = PathBuf::from(env::var("OUT_DIR")?).join("descriptions.deflate");
    let mut encoder = DeflateEncoder::new(File::create(out)?, Compression::best());
    encoder.write_all(text.as_bytes())?;
    encoder.finish()?;
    Ok(())
}

/// The resolved version of k8s-openapi and its Kubernetes minor version, which its build script
/// exports as `0x00_MAJOR_MINOR_00`.
fn linked() -> Result<(String, u32), Box<dyn Error>> {
    for (name, value) in env::vars() {
        let name = name.strip_prefix("DEP_K8S_OPENAPI_");
        if let Some(version) = name.and_then(|name| name.strip_suffix("_VERSION")) {
            return Ok((version.to_owned(), value.parse::<u32>()? >> 8 & 0xff));
        }
    }
    Err("k8s-openapi says no version: is it still a dependency with `links`?".into())
}

/// The folder that has a folder per Kubernetes version, such as `…/k8s-openapi-0.29.0/src`.
fn find(version: &str, minor: u32) -> Result<PathBuf, Box<dyn Error>> {
    let candidates = candidates(version)?;
    let sources = format!("src/v1_{minor}");
    let fits = |dir: &&PathBuf| dir.join(&sources).is_dir() && is_version(dir, version);
    match candidates.iter().find(fits) {
        Some(dir) => Ok(dir.join("src")),
        None => Err(format!(
            "no sources of k8s-openapi {version} with {sources}, neither vendored nor in cargo's \
             registry (looked at {candidates:?}); set {OVERRIDE} to the crate's folder"
        )
        .into()),
    }
}

fn is_version(dir: &Path, version: &str) -> bool {
    let manifest = fs::read_to_string(dir.join("Cargo.toml")).unwrap_or_default();
    manifest.lines().any(|line| line == format!("version = \"{version}\""))
}

/// Possible locations of the crate: the override, vendor directories, cargo's registry.
fn candidates(version: &str) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    if let Some(dir) = env::var_os(OVERRIDE) {
        return Ok(vec![dir.into()]);
    }

    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(env::home_dir()?.join(".cargo")));
    let here = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?);
    let mut parents: Vec<PathBuf> =
        here.ancestors().flat_map(|dir| vendors(dir, &dir.join(".cargo"))).collect();
    if let Some(home) = &home {
        parents.extend(vendors(home.parent().unwrap_or(home), home));
        let registries = fs::read_dir(home.join("registry/src"));
        parents.extend(registries.into_iter().flatten().filter_map(|e| Some(e.ok()?.path())));
    }

    let crate_dirs =
        |dir: PathBuf| [dir.join(format!("k8s-openapi-{version}")), dir.join("k8s-openapi")];
    Ok(parents.into_iter().flat_map(crate_dirs).collect())
}

/// The vendor directories named in cargo's `config`, and the default one.
fn vendors(dir: &Path, config: &Path) -> Vec<PathBuf> {
    let texts = ["config.toml", "config"].map(|name| fs::read_to_string(config.join(name)));
    let lines = texts.iter().flatten().flat_map(|text| text.lines());
    let named = lines.filter_map(|line| {
        let value = line.trim().strip_prefix("directory")?.trim_start().strip_prefix('=')?;
        Some(dir.join(value.trim().trim_matches(['"', '\''])))
    });
    named.chain([dir.join("vendor")]).filter(|dir| dir.is_dir()).collect()
}

fn read_version(dir: &Path) -> Result<Types, Box<dyn Error>> {
    let mut types = Types::new();
    read_tree(dir, &mut types)?;

    if types.len() < MIN_TYPES {
        let count = types.len();
        let dir = dir.display();
        return Err(
            format!("only {count} described types in {dir}: has its layout changed?").into()
        );
    }
    Ok(types)
}

fn read_tree(dir: &Path, types: &mut Types) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            read_tree(&path, types)?;
        } else if let Some(record) = extract::record(&fs::read_to_string(path)?) {
            let name = record.split(extract::TEXT).next().unwrap_or_default();
            types.insert(name.to_owned(), record);
        }
    }
    Ok(())
}
