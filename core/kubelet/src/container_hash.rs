//! Detects that a running container no longer matches its spec (upstream's container hash). Only
//! the image can change.

use alloc::borrow::ToOwned;
use alloc::string::String;

use knarr_oci_core::cri::ContainerStatus;
use knarr_typed_core::Container;

/// The annotation of a container that holds the name of the image that was asked for.
const IMAGE: &str = "io.knarr.image";

pub(crate) fn annotation(container: &Container) -> (String, String) {
    (IMAGE.to_owned(), container.image.clone().unwrap_or_default())
}

pub(crate) fn has_changed(container: &Container, run: &ContainerStatus) -> bool {
    run.annotations.get(IMAGE).is_some_and(|image| container.image.as_ref() != Some(image))
}
