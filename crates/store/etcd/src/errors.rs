//! etcd's errors: a gRPC code and a message that clients compare exactly.

use knarr_etcd_core::auth::AuthError;
use knarr_mvcc_core::{ReadError, Refusal};
use knarr_store::{PastError, StoreError};
use tonic::{Code, Status};

/// Requests that are rejected before they reach the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Malformed {
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    InvalidSortOption,
    EmptyKey,
    NoRequest,
}

impl From<Malformed> for Status {
    fn from(malformed: Malformed) -> Self {
        Self::invalid_argument(match malformed {
            Malformed::ValueProvided => "etcdserver: value is provided",
            Malformed::LeaseProvided => "etcdserver: lease is provided",
            Malformed::TooManyOps => "etcdserver: too many operations in txn request",
            Malformed::InvalidSortOption => "etcdserver: invalid sort option",
            Malformed::EmptyKey => "etcdserver: key is not provided",
            Malformed::NoRequest => "etcdserver: an operation of the txn request is empty",
        })
    }
}

/// The status for a refusal of the keyspace.
pub(crate) fn refused(refusal: Refusal) -> Status {
    let (code, text) = match refusal {
        Refusal::EmptyKey => return Malformed::EmptyKey.into(),
        Refusal::DuplicateKey => (Code::InvalidArgument, "duplicate key given in txn request"),
        Refusal::TooDeep => (Code::InvalidArgument, "transactions are nested too deep"),
        Refusal::KeyNotFound => (Code::InvalidArgument, "key not found"),
        Refusal::LeaseNotFound => (Code::NotFound, "requested lease not found"),
        Refusal::LeaseExists => (Code::FailedPrecondition, "lease already exists"),
        Refusal::LeaseTtlTooLarge => (Code::OutOfRange, "too large lease TTL"),
        Refusal::Compacted(_) => (Code::OutOfRange, "mvcc: required revision has been compacted"),
        Refusal::FutureRevision(_) => {
            (Code::OutOfRange, "mvcc: required revision is a future revision")
        }
        Refusal::SettingsChanged(_) => (Code::InvalidArgument, "revision of auth store is old"),
    };
    Status::new(code, format!("etcdserver: {text}"))
}

/// The status for an unreadable revision.
pub(crate) fn unreadable(error: ReadError) -> Status {
    refused(error.into())
}

/// The status for a failed historical read.
pub(crate) fn past_read_failed(error: PastError) -> Status {
    match error {
        PastError::Gone { oldest, .. }
        | PastError::RenewalsExpired { oldest }
        | PastError::Trimmed { oldest, .. }
        | PastError::Compacted(oldest) => refused(Refusal::Compacted(oldest)),
        PastError::Future(newest) => refused(Refusal::FutureRevision(newest)),
        error => Status::data_loss(format!("etcdserver: {error}")),
    }
}

/// The status for a failed write.
pub(crate) fn failed(error: StoreError) -> Status {
    match error {
        StoreError::Refused(refusal) => refused(refusal),
        StoreError::TooLarge(..) => Status::invalid_argument("etcdserver: request is too large"),
        StoreError::NoSpace => {
            Status::resource_exhausted("etcdserver: mvcc: database space exceeded")
        }
        StoreError::Full(_) => Status::resource_exhausted("etcdserver: no space left on the disk"),
        StoreError::Failed(reason) => {
            Status::data_loss(format!("etcdserver: the disk failed: {reason}"))
        }
        StoreError::Closed => Status::unavailable("etcdserver: server stopped"),
        StoreError::NoLeader => Status::unavailable("etcdserver: no leader"),
        StoreError::Corrupt => Status::data_loss("etcdserver: corrupt cluster"),
        StoreError::Group(reason) => Status::failed_precondition(format!("etcdserver: {reason}")),
        // A group returns `Unknown` for a write whose outcome is not known.
        StoreError::Encryption(reason)
        | StoreError::Etcd(reason)
        | StoreError::EtcdPermissionDenied(reason)
        | StoreError::Unreachable(reason)
        | StoreError::Unknown(reason) => Status::unavailable(format!("etcdserver: {reason}")),
    }
}

/// The status for an authentication or authorization error.
pub(crate) fn denied(error: AuthError) -> Status {
    let code = match error {
        AuthError::UserEmpty
        | AuthError::RoleEmpty
        | AuthError::AuthFailed
        | AuthError::PermissionNotGiven
        | AuthError::InvalidAuthMgmt => Code::InvalidArgument,
        AuthError::PermissionDenied => Code::PermissionDenied,
        AuthError::InvalidAuthToken => Code::Unauthenticated,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, format!("etcdserver: {error}"))
}
