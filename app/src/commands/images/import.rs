//! `knarr images import`.

use std::fs::File;
use std::io::Seek as _;

use knarr_images::{Imported, LoadOptions, Store};
use knarr_local_cluster::imported_images;
use knarr_process::fatal::Fatal;

use crate::commands::images::progress::Bar;
use crate::commands::images::sources::{Source, Sources};
use crate::commands::images::stores::Stores;

/// Imports each source on every node, and stops at the first failure.
pub(super) fn run(stores: &Stores, sources: Sources, name: Option<&str>) -> Result<(), Fatal> {
    sources.0.into_iter().try_for_each(|source| import(stores, source, name))?;
    stores.describe_node_count(stores.0.len()).inspect(|line| println!("{line}"));
    Ok(())
}

fn import(stores: &Stores, source: Source, name: Option<&str>) -> Result<(), Fatal> {
    let label = source.label.clone();
    let first = stores.first();
    let names: Vec<String> =
        source.image_name.as_deref().into_iter().chain(name).map(Into::into).collect();
    let archive = source.into_archive(&first.paths.state)?;

    let load_into = |store: &Store| {
        load(store, &archive, &names)
            .map_err(|error| Fatal(format!("failed to import {label}: {error}")))
    };
    let images = load_into(&first.store)?;
    for node in &stores.0[1..] {
        load_into(&node.store)?;
    }

    for imported in &images {
        for node in &stores.0 {
            imported_images::mark(&node.paths, &imported.image)?;
            imported_images::forget_removed(&node.paths, &node.store);
        }
        report(imported);
    }
    Ok(())
}

fn load(store: &Store, mut archive: &File, names: &[String]) -> Result<Vec<Imported>, Fatal> {
    archive.rewind()?;
    let archive = Bar::new("Reading", Some(archive.metadata()?.len())).meter(archive);
    let unpacking = Bar::new("Unpacking", None);
    let progress = |bytes, total| unpacking.add_of(bytes, total);
    Ok(store.load(archive, &LoadOptions { names, progress: &progress })?)
}

fn report(Imported { image, bare_name }: &Imported) {
    let id = &image.id;
    image.repo_tags.iter().for_each(|tag| println!("{tag} {id}"));
    let remedy = "name it with --image-name NAME, or run `knarr images tag ID NAME`";
    if image.repo_tags.is_empty() {
        println!("{} {id}", image.repo_digests.first().map_or(super::UNNAMED, String::as_str));
        eprintln!("knarr: the image has no tag: {remedy}");
    } else if let Some(name) = bare_name {
        eprintln!(
            "knarr: the archive calls the image only `{name}`, so it is {name}:latest. If that is \
             its tag, {remedy}"
        );
    }
}
