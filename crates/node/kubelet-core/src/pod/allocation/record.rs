//! The stored form of an [`Allocation`], `allocation.json`. It has separate types so that API
//! changes do not affect it, and is versioned by the node's state format.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_typed_core::k8s_openapi::api::core::v1::{ResourceClaim, ResourceRequirements};
use knarr_typed_core::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};

use super::Allocation;

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    generation: Option<i64>,
    containers: BTreeMap<String, Resources>,
    pod: Option<Resources>,
}

#[derive(Serialize, Deserialize)]
struct Resources {
    claims: Option<Vec<Claim>>,
    limits: Option<BTreeMap<String, String>>,
    requests: Option<BTreeMap<String, String>>,
}

#[derive(Serialize, Deserialize)]
struct Claim {
    name: String,
    request: Option<String>,
}

fn map<A, B>(entries: BTreeMap<String, A>, convert: fn(A) -> B) -> BTreeMap<String, B> {
    entries.into_iter().map(|(name, value)| (name, convert(value))).collect()
}

impl From<Allocation> for Record {
    fn from(Allocation { generation, containers, pod }: Allocation) -> Self {
        let resources = |ResourceRequirements { claims, limits, requests }| {
            let claim = |ResourceClaim { name, request }| Claim { name, request };
            let amounts = |amounts| map(amounts, |Quantity(text)| text);
            let claims = claims.map(|claims| claims.into_iter().map(claim).collect());
            Resources { claims, limits: limits.map(amounts), requests: requests.map(amounts) }
        };
        Self { generation, containers: map(containers, resources), pod: pod.map(resources) }
    }
}

impl From<Record> for Allocation {
    fn from(Record { generation, containers, pod }: Record) -> Self {
        let resources = |Resources { claims, limits, requests }| {
            let claim = |Claim { name, request }| ResourceClaim { name, request };
            let amounts = |amounts| map(amounts, Quantity);
            let claims = claims.map(|claims| claims.into_iter().map(claim).collect());
            let limits = limits.map(amounts);
            let requests = requests.map(amounts);
            ResourceRequirements { claims, limits, requests }
        };
        Self { generation, containers: map(containers, resources), pod: pod.map(resources) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_2_allocation_record_round_trips() {
        let stored = r#"{"generation":2,"pod":null,
            "containers":{"a":{"limits":{"cpu":"1"},"claims":[{"name":"gpu"}]},"b":{}}}"#;
        let read: Allocation = serde_json::from_str(stored).unwrap();
        assert_eq!(read.containers["a"].limits.as_ref().unwrap()["cpu"].0, "1");
        assert_eq!(read.containers["a"].claims.as_ref().unwrap()[0].name, "gpu");
        let written = serde_json::to_string(&read).unwrap();
        assert_eq!(serde_json::from_str::<Allocation>(&written).unwrap(), read);
    }
}
