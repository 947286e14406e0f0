//! The failures of a Pod's sync steps.
//!
//! Every failed step is retried with back-off. Its [`FailureReason`] says what is at fault, and so
//! which change ends the back-off early.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

use jiff::Timestamp;

use crate::pod::PodEvent;

/// Which step failed, by upstream's name for the Event or the container's waiting reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureReason {
    /// A volume cannot be set up. Retried at once when a referenced object changes.
    FailedMount,
    /// The runtime or a CNI plugin did not create the sandbox.
    FailedCreatePodSandBox,
    /// The container's spec cannot be resolved. Retried at once when a referenced object changes.
    CreateContainerConfigError,
    /// The runtime did not create the container.
    CreateContainerError,
    /// The runtime did not start the container.
    RunContainerError,
    /// The container's own `postStart` hook failed.
    PostStartHookError,
    /// New limits were not applied. Retried at once when the Pod's allocation changes.
    ResizeError,
    /// The runtime, a plugin or the API server failed during termination.
    FailedKillPod,
}

impl FailureReason {
    /// The name in statuses, Events and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::FailedMount => "FailedMount",
            Self::FailedCreatePodSandBox => "FailedCreatePodSandBox",
            Self::CreateContainerConfigError => "CreateContainerConfigError",
            Self::CreateContainerError => "CreateContainerError",
            Self::RunContainerError => "RunContainerError",
            Self::PostStartHookError => "PostStartHookError",
            Self::ResizeError => "ResizeError",
            Self::FailedKillPod => "FailedKillPod",
        }
    }

    /// An error with this reason.
    pub fn because(self, cause: impl Display) -> StepError {
        StepError { reason: self, message: cause.to_string() }
    }
}

/// The error of a sync step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepError {
    /// Which step failed.
    pub reason: FailureReason,
    /// The message for the Pod's status.
    pub message: String,
}

impl StepError {
    /// The message, unless it is a hook's output, which may contain secrets.
    pub fn loggable(&self) -> &str {
        if self.reason == FailureReason::PostStartHookError { "" } else { &self.message }
    }

    /// The Event to record. Hooks and resizes record their own.
    pub fn event(&self, container: &str) -> Option<PodEvent> {
        use FailureReason::*;
        match self.reason {
            CreateContainerConfigError | CreateContainerError | RunContainerError => {
                let message = format!("Error: {}", self.message);
                Some(PodEvent::warning("Failed", message).about(container))
            }
            FailedMount | FailedCreatePodSandBox | FailedKillPod => {
                Some(PodEvent::warning(self.reason.as_str(), &self.message))
            }
            PostStartHookError | ResizeError => None,
        }
    }
}

/// Attributes an error to a sync step.
pub trait OrFail<T> {
    /// Converts the error into a [`StepError`] with this reason.
    ///
    /// # Errors
    /// If `self` is an error.
    fn or_fail(self, reason: FailureReason) -> Result<T, StepError>;
}

impl<T, E: Display> OrFail<T> for Result<T, E> {
    fn or_fail(self, reason: FailureReason) -> Result<T, StepError> {
        self.map_err(|error| reason.because(error))
    }
}

/// A step that is in back-off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Which step failed.
    pub reason: FailureReason,
    /// The error message.
    pub message: String,
    /// The time of the last failure.
    pub at: Timestamp,
    /// The number of consecutive failures.
    pub times: u32,
}
