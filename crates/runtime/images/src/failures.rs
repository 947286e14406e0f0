//! Combines the errors from a registry and its mirrors into one error.

use tracing::warn;

use crate::registry::{RegistryError, Repository};

/// Each host's error, in order.
#[derive(Default)]
pub(crate) struct Failures(Vec<(String, RegistryError)>);

impl Failures {
    pub(crate) fn add(&mut self, repository: &Repository, error: RegistryError) {
        self.0.push((repository.describe(&error), error));
    }

    /// Logs the hosts that failed before one succeeded. It is normal for a mirror to lack an image.
    pub(crate) fn log(self) {
        for (host, error) in self.0 {
            if !matches!(error, RegistryError::NotFound(_)) {
                warn!(host, %error, "registry mirror failed; using the next host");
            }
        }
    }

    /// The last host's error, with the earlier ones. `wanted` names the object for NotFound.
    pub(crate) fn into_error(mut self, wanted: &str) -> RegistryError {
        let last = match self.0.pop() {
            None | Some((_, RegistryError::NotFound(_))) => RegistryError::NotFound(wanted.into()),
            Some((_, error)) => error,
        };
        self.0.retain(|(_, error)| !matches!(error, RegistryError::NotFound(_)));
        match self.0.is_empty() {
            true => last,
            false => RegistryError::Several(Box::new(last), self.0),
        }
    }
}
