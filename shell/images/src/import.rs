//! Imports images from an archive. As with a pull, the store's lock is held only to commit the
//! result, so an import does not block other operations.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knarr_oci_core::cri::Image;

use crate::archive::{self, ArchivedImage};
use crate::blobs::decompressed;
use crate::pull::{MAX_ROUNDS, Stop, Stoppable, blocking};
use crate::store::{StagedImage, Store, chains, parse};
use crate::{Error, io_error};

impl Store {
    /// Imports an OCI or docker archive, plain, gzip or zstd. `name` is used for an image that the
    /// archive does not name. Returns the images, each with all its names.
    ///
    /// # Errors
    /// [`Error::Archive`] when the archive is refused; nothing of it is left then.
    pub fn import(&self, archive: impl Read, name: Option<&str>) -> Result<Vec<Image>, Error> {
        self.import_until(&Stop::default(), archive, name)
    }

    /// Imports an archive file. Dropping the future cancels the import.
    ///
    /// # Errors
    /// As [`Store::import`]; the file cannot be read.
    pub async fn import_file(self: &Arc<Self>, path: PathBuf) -> Result<Vec<Image>, Error> {
        let (this, stop) = (self.clone(), Stop::default());
        let stopped = stop.clone();
        let _stop = stop.when_dropped();
        blocking(move || {
            let file = File::open(&path).map_err(io_error(path.to_string_lossy()))?;
            this.import_until(&stopped, file, None)
        })
        .await
    }

    fn import_until(
        &self,
        stop: &Stop,
        archive: impl Read,
        name: Option<&str>,
    ) -> Result<Vec<Image>, Error> {
        let dir = self.pull_dir()?;
        let files = dir.path.join("archive");
        fs::create_dir(&files).map_err(io_error("create a staging directory"))?;
        let blobs = archive::read_files(Stoppable(archive, stop.clone()), &files, self.limits())?;
        let found = archive::images(&blobs, self.platform())?;
        let names = found.iter().map(|image| names_of(image, name));
        let names = names.collect::<Result<Vec<_>, _>>()?;
        // Verify all images before storing the first.
        found.iter().try_for_each(|image| self.unpack_layers(image, &dir.path, stop))?;
        let mut images: Vec<Image> = Vec::new();
        for (found, names) in found.iter().zip(&names) {
            let image = self.store_image(found, names, &dir.path, stop)?;
            images.retain(|other| other.id != image.id);
            images.push(image);
        }
        Ok(images)
    }

    /// Stores an image whose layers were unpacked below `dir`.
    fn store_image(
        &self,
        found: &ArchivedImage,
        names: &[String],
        dir: &Path,
        stop: &Stop,
    ) -> Result<Image, Error> {
        let arrival = StagedImage {
            id: &found.id,
            names,
            manifest_digest: found.manifest_digest.as_deref(),
            config_bytes: &found.config_bytes,
            layers: chains(&found.config.rootfs.diff_ids),
        };
        for _ in 0..MAX_ROUNDS {
            if let Some(image) = self.adopt(&arrival, dir)? {
                return Ok(image);
            }
            // An existing layer was removed meanwhile, so unpack it too.
            self.unpack_layers(found, dir, stop)?;
        }
        Err(Error::Archive("the image's layers were removed concurrently".to_owned()))
    }

    /// Unpacks the layers that the store does not have, below `dir`.
    fn unpack_layers(&self, image: &ArchivedImage, dir: &Path, stop: &Stop) -> Result<(), Error> {
        let diff_ids = &image.config.rootfs.diff_ids;
        for ((blob, diff_id), chain) in image.layers.iter().zip(diff_ids).zip(chains(diff_ids)) {
            let place = dir.join(&chain);
            if self.has_layer(&chain) || place.exists() {
                continue;
            }
            let refused = |error: io::Error| Error::Archive(format!("layer {diff_id}: {error}"));
            let file = blob.open().map_err(refused)?;
            let stream = decompressed(Stoppable(file, stop.clone())).map_err(refused)?;
            self.unpack_layer(stream, diff_id, &place)?;
        }
        Ok(())
    }
}

/// An image's fully qualified names.
fn names_of(image: &ArchivedImage, given: Option<&str>) -> Result<Vec<String>, Error> {
    let names: Vec<&str> = match image.names.is_empty() {
        true => given.into_iter().collect(),
        false => image.names.iter().map(String::as_str).collect(),
    };
    names.into_iter().map(|name| parse(name).map(|name| name.to_string())).collect()
}
