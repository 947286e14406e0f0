//! Image operations that CRI has no calls for. Only the embedded runtime implements them; for other
//! runtimes these methods report that they are unsupported.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use knarr_oci_core::cri::{Image, ImageSpec};

use crate::{Code, CriError};

/// Images, beyond CRI.
#[async_trait]
pub trait ImageExtensions: Send + Sync {
    /// Takes in the images of an archive.
    async fn import_images(&self, _archive: &Path) -> Result<Vec<Image>, CriError> {
        let message = "this container runtime cannot import image archives over CRI".to_owned();
        Err(CriError { code: Code::Unknown, message })
    }

    /// How far a pull of an image is.
    async fn pull_progress(&self, _image: &ImageSpec) -> Option<PullProgress> {
        None
    }

    /// Files with layers as registries have them, by digest.
    async fn blobs(&self) -> BTreeMap<String, PathBuf> {
        BTreeMap::new()
    }
}

/// How far a pull is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullProgress {
    /// Bytes that have come.
    pub fetched: u64,
    /// Bytes that are to come in all.
    pub total: u64,
}
