//! The errors of the crate's public functions. The type says whose fault a failure is and whether
//! a retry can help. The message is user-facing, and often upstream's.

use alloc::string::String;

/// A Pod's spec, or an object that it references, cannot be used. The Pod's owner is at fault, and
/// a retry helps only after the Pod or that object changes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SpecError {
    /// The message for the Pod's status or an Event.
    pub message: String,
}

/// The node's configuration or a checkpoint is invalid, or does not fit the machine. The operator
/// is at fault. The error is permanent, and stops the kubelet from starting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    /// The message for the operator.
    pub message: String,
}

/// The node no longer has the devices that a Pod was admitted with. The node is at fault, and a
/// retry helps once the device plugin reports them healthy again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DeviceError {
    /// The message for the Pod's status or an Event.
    pub message: String,
}

macro_rules! impl_from_message {
    ($($name:ident),*) => {$(
        impl From<String> for $name {
            fn from(message: String) -> Self {
                Self { message }
            }
        }

        impl From<&str> for $name {
            fn from(message: &str) -> Self {
                Self { message: message.into() }
            }
        }
    )*};
}

impl_from_message!(SpecError, ConfigError, DeviceError);
