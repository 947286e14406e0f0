//! Image operations that CRI has no calls for. Only the embedded runtime implements them; for other
//! runtimes these methods report that they are unsupported.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use knarr_oci_core::cri::{Image, ImageSpec};

use crate::{Code, CriError};

/// Image operations beyond CRI.
#[async_trait]
pub trait ImageExtensions: Send + Sync {
    /// Imports the images of an archive.
    async fn import_images(&self, _archive: &Path) -> Result<Vec<Image>, CriError> {
        let message = "this container runtime cannot import image archives over CRI".to_owned();
        Err(CriError { code: Code::Unknown, message })
    }

    /// The progress of an image pull.
    async fn pull_progress(&self, _image: &ImageSpec) -> Option<PullProgress> {
        None
    }

    /// Layer blobs in their registry form, by digest.
    async fn blobs(&self) -> BTreeMap<String, PathBuf> {
        BTreeMap::new()
    }
}

/// The progress of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullProgress {
    /// Bytes downloaded.
    pub fetched: u64,
    /// Total bytes to download.
    pub total: u64,
}
