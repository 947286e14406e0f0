//! The error of an operation that involves a CSI driver, a DRA driver or a device plugin.

use std::fmt::Display;

use tonic::{Code, Status};

/// What is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The Pod, or an object that it refers to.
    Spec,
    /// A request to the API server failed.
    Api,
    /// The node's files or the kubelet's own state.
    Node,
    /// The plugin. The code is `Unavailable` if it is not registered, and `Unknown` if the call
    /// succeeded with an unusable response.
    Plugin(Code),
}

/// A failed operation, with upstream's message. A retry may succeed, unless
/// [`is_infeasible`](Self::is_infeasible) or [`is_in_use`](Self::is_in_use).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PluginError {
    /// What is at fault.
    pub fault: Fault,
    /// The message for Events and logs.
    pub message: String,
}

impl PluginError {
    /// An error with [`Fault::Spec`].
    pub fn spec(cause: impl Display) -> Self {
        Self { fault: Fault::Spec, message: cause.to_string() }
    }

    /// An error with [`Fault::Api`].
    pub fn api(cause: impl Display) -> Self {
        Self { fault: Fault::Api, message: cause.to_string() }
    }

    /// An error with [`Fault::Node`].
    pub fn node(cause: impl Display) -> Self {
        Self { fault: Fault::Node, message: cause.to_string() }
    }

    /// The plugin's response is unusable, or reports a failure.
    pub fn response(cause: impl Display) -> Self {
        Self { fault: Fault::Plugin(Code::Unknown), message: cause.to_string() }
    }

    pub(crate) fn unregistered(message: String) -> Self {
        Self { fault: Fault::Plugin(Code::Unavailable), message }
    }

    /// Puts `prefix` before the message.
    #[must_use]
    pub fn prefixed(self, prefix: impl Display) -> Self {
        Self { message: format!("{prefix}{}", self.message), ..self }
    }

    /// Names the volume operation that failed, such as `MountVolume.SetUp`.
    #[must_use]
    pub fn during(self, operation: &str, volume: &str) -> Self {
        self.prefixed(format_args!("{operation} failed for volume {volume:?} : "))
    }

    /// Whether the driver will never accept this request.
    pub fn is_infeasible(&self) -> bool {
        use Code::{InvalidArgument, NotFound, OutOfRange};
        matches!(self.fault, Fault::Plugin(InvalidArgument | NotFound | OutOfRange))
    }

    /// Whether the driver refuses the request for as long as the volume is in use.
    pub fn is_in_use(&self) -> bool {
        self.fault == Fault::Plugin(Code::FailedPrecondition)
    }
}

/// Formats the status as Go's gRPC does.
impl From<Status> for PluginError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::Cancelled => "Canceled".to_owned(),
            other => format!("{other:?}"),
        };
        let message = format!("rpc error: code = {code} desc = {}", status.message());
        Self { fault: Fault::Plugin(status.code()), message }
    }
}
