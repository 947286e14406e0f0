//! Dynamic resource allocation (DRA, `resource.k8s.io`): allocates devices to ResourceClaims.
//!
//! Drivers publish devices in ResourceSlices, and claims request them through DeviceClasses and CEL
//! selectors. The API server validates selectors with [`Selector::check`]; the scheduler maintains
//! [`ResourceSlices`] and [`AllocatedState`] and runs an [`Allocator`]. Follows upstream's
//! `dynamic-resource-allocation` module and its error messages.
#![no_std]

extern crate alloc;

mod allocated;
mod allocator;
mod capacity;
mod claim;
mod constraint;
mod device;
mod extended;
mod health;
mod pod;
mod pool;
mod result;
mod search;
mod selector;
mod slices;
mod taint_rule;

pub use allocated::AllocatedState;
pub use allocator::{AllocationError, Allocator, Classes};
pub use claim::{
    Allocation, ConsumerReference, DeviceClaim, DeviceClass, DeviceRequest, DeviceResult,
    Readiness, Request, ResourceClaim,
};
pub use device::{Attribute, Device, DeviceId, Node, NodeSelector, PoolId, ResourceSlice};
pub use extended::{
    EXTENDED_CLAIM_ANNOTATION, ExtendedClaim, ExtendedRequests, class_of_resource,
    is_extended_resource,
};
pub use health::{DeviceHealth, HealthInfo, HealthStatus};
pub use pod::{
    ClaimName, EXTENDED_CLAIM, POD_CLAIM_ANNOTATION, PreparedDevice, cdi_devices, claim_names,
    drivers_to_prepare, extended_claim_name, is_for_pod,
};
pub use selector::{CheckError, Selector};
pub use slices::ResourceSlices;
pub use taint_rule::{DeviceTaintRule, DeviceTaintRules, DeviceTaintSelector};

/// Keeps a claim while devices are allocated to it.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// How many devices one claim gets at most.
pub const MAX_RESULTS: usize = 32;
