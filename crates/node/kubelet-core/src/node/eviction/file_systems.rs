//! The layout of the node's file systems, which decides what is measured and reclaimed under disk
//! pressure.
//!
//! Upstream has a table for each of three layouts: one file system, imagefs with images and
//! writable layers, and imagefs with only images. Comparing devices gives the same results for
//! those, and also covers writable layers on a file system of their own.

use super::Signal;

/// The device numbers of the node's file systems. By default they are all the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileSystems {
    /// nodefs, with Pods' volumes and logs.
    pub node: u64,
    /// imagefs, with the read-only layers of images.
    pub images: u64,
    /// containerfs, with containers' writable layers.
    pub containers: u64,
}

/// What is stored on a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) has_volumes_and_logs: bool,
    pub(super) has_images: bool,
    pub(super) has_writable_layers: bool,
}

impl FileSystems {
    /// Whether containerfs is neither nodefs nor imagefs. Otherwise their thresholds cover it.
    pub(super) fn has_own_container_fs(self) -> bool {
        self.containers != self.node && self.containers != self.images
    }

    /// The contents of a signal's file system; nothing for memory and PIDs.
    pub(super) fn contents(self, signal: Signal) -> Contents {
        let device = match signal {
            Signal::NodeFsAvailable | Signal::NodeFsInodesFree => self.node,
            Signal::ImageFsAvailable | Signal::ImageFsInodesFree => self.images,
            Signal::ContainerFsAvailable | Signal::ContainerFsInodesFree => self.containers,
            Signal::MemoryAvailable | Signal::AllocatableMemoryAvailable | Signal::PidAvailable => {
                return Contents::default();
            }
        };

        Contents {
            has_volumes_and_logs: device == self.node,
            has_images: device == self.images,
            has_writable_layers: device == self.containers,
        }
    }
}
