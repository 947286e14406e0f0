//! Routing and errors of calls to a driver's Controller service.

use alloc::format;
use alloc::string::String;

use knarr_json_core::Value;

use crate::text;

/// The gRPC codes used here.
const CANCELED: i64 = 1;
const INVALID_ARGUMENT: i64 = 3;
const DEADLINE_EXCEEDED: i64 = 4;
const NOT_FOUND: i64 = 5;
const RESOURCE_EXHAUSTED: i64 = 8;
const ABORTED: i64 = 10;
const OUT_OF_RANGE: i64 = 11;
const UNAVAILABLE: i64 = 14;

/// The names of gRPC's status codes by number, in Go's spelling.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The API path that calls a method of a driver's Controller service through a node.
pub fn call_path(node: &str, driver: &str, method: &str) -> String {
    format!("/api/v1/nodes/{node}/proxy/csi/{driver}/csi.v1.Controller/{method}")
}

/// A failed CSI call.
/// It is displayed as in upstream's Events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {} desc = {message}", self.name())]
pub struct CallError {
    /// gRPC's number.
    pub code: i64,
    /// The driver's error message.
    pub message: String,
}

impl CallError {
    /// gRPC's name of the code.
    pub fn name(&self) -> &'static str {
        usize::try_from(self.code).ok().and_then(|code| CODES.get(code)).unwrap_or(&"Unknown")
    }

    /// Extracts the response of a call, or its error.
    ///
    /// # Errors
    /// The driver returned an error. A call that did not reach it counts as `UNAVAILABLE`.
    pub fn check(answer: &Value) -> Result<&Value, Self> {
        if answer["answer"].is_object() {
            return Ok(&answer["answer"]);
        }
        let error = &answer["error"];
        Err(match error["code"].as_i64() {
            Some(code) => Self { code, message: text(&error["message"]) },
            None => Self { code: UNAVAILABLE, message: text(&answer["message"]) },
        })
    }

    /// Whether this call, or an earlier identical one, may still be in progress.
    pub fn may_be_in_progress(&self) -> bool {
        self.is_out_of_resources()
            || matches!(self.code, CANCELED | DEADLINE_EXCEEDED | ABORTED | UNAVAILABLE)
    }

    /// Whether the driver is out of resources. That is final for CreateVolume; other calls may
    /// succeed later.
    pub fn is_out_of_resources(&self) -> bool {
        self.code == RESOURCE_EXHAUSTED
    }

    /// Whether the request is infeasible, so that a retry cannot succeed.
    pub fn is_infeasible(&self) -> bool {
        matches!(self.code, INVALID_ARGUMENT | OUT_OF_RANGE | NOT_FOUND)
    }

    /// Whether the arguments are wrong.
    pub fn is_invalid(&self) -> bool {
        self.code == INVALID_ARGUMENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_json_core::json;

    #[test]
    fn driver_and_api_server_errors_map_to_grpc_codes() {
        let answer = json!({"answer": {"volume": {}}});
        assert_eq!(CallError::check(&answer), Ok(&json!({"volume": {}})));
        let full = json!({"error": {"code": 8, "message": "no room"}});
        let full = CallError::check(&full).expect_err("it refused");
        assert_eq!(format!("{full}"), "rpc error: code = ResourceExhausted desc = no room");
        // An error of the API server: an earlier call may still be in progress.
        let away = json!({"kind": "Status", "code": 503, "message": "connection refused"});
        let away = CallError::check(&away).expect_err("nobody answered");
        assert_eq!(format!("{away}"), "rpc error: code = Unavailable desc = connection refused");
        assert!(away.may_be_in_progress() && !away.is_infeasible());
    }

    /// The expected values follow the sidecars' `isFinalError` and `IsInfeasibleError`.
    #[test]
    fn grpc_codes_are_classified_as_in_progress_or_infeasible() {
        let codes_where = |is: fn(&CallError) -> bool| -> alloc::vec::Vec<i64> {
            let errors = (1..17).map(|code| CallError { code, message: String::new() });
            errors.filter(is).map(|error| error.code).collect()
        };
        assert_eq!(codes_where(CallError::may_be_in_progress), [1, 4, 8, 10, 14]);
        assert_eq!(codes_where(CallError::is_infeasible), [3, 5, 11]);
    }
}
