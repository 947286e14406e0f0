//! Compares with upstream's allocator (v1.36.2) on the cases of its own tests, with default feature
//! gates. Each line has a case and its result.

use knarr_api_core::json::elements;
use knarr_dra_core::{
    AllocatedState, Allocation, AllocationError, Allocator, Classes, DeviceClass, Node,
    ResourceClaim, ResourceSlices,
};
use knarr_json_core::{Value, json};

const CASES: &str = include_str!("allocations.jsonl");
/// The placeholder for every share ID.
const SHARE: &str = "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa";

fn allocated(case: &Value) -> AllocatedState {
    let mut state = AllocatedState::default();
    let mut take = |id: &str, extra_fields: &Value| {
        let names: Vec<&str> = id.split('/').collect();
        let mut result = json!({"driver": names[0], "pool": names[1], "device": names[2]});
        result.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        let allocation: Allocation =
            knarr_json_core::from_value(json!({"devices": {"results": [result]}})).unwrap();
        state.insert(&allocation);
    };

    elements(&case["allocated"]).for_each(|id| take(id.as_str().unwrap(), &json!({})));
    elements(&case["shared"]).for_each(|id| take(id.as_str().unwrap(), &json!({"shareID": SHARE})));
    for (id, consumed) in case["capacity"].as_object().into_iter().flatten() {
        take(id, &json!({"shareID": SHARE, "consumedCapacity": consumed}));
    }
    state
}

fn answer(case: &Value) -> Value {
    let allocated = allocated(case);
    let mut slices = ResourceSlices::default();
    elements(&case["slices"])
        .for_each(|slice| slices.insert(knarr_json_core::from_value(slice.clone()).unwrap()));

    let classes = elements(&case["classes"]).map(|class| {
        let name = class["metadata"]["name"].as_str().unwrap();
        (name.into(), knarr_json_core::from_value::<DeviceClass>(class.clone()).unwrap())
    });
    let classes: Classes = classes.collect();
    let claims =
        elements(&case["claims"]).map(|claim| knarr_json_core::from_value(claim.clone()).unwrap());
    let claims: Vec<ResourceClaim> = claims.collect();

    let node = &case["node"];
    let label = |key: &str| node["labels"][key].as_str();
    let node = Node { name: node["name"].as_str().unwrap(), label: &label };

    let slices = &slices;
    let allocated = &allocated;
    let classes = &classes;
    let allocator = Allocator { slices, allocated, classes };

    let mut steps = 10_000;
    let claims: Vec<&ResourceClaim> = claims.iter().collect();
    match allocator.allocate(&node, &claims, &mut steps, &mut || SHARE.into()) {
        Ok(results) => json!({"results": results}),
        Err(AllocationError::NotFound) => json!({}),
        Err(AllocationError::Node(error) | AllocationError::Fatal(error)) => {
            json!({"error": error})
        }
        Err(AllocationError::TooManySteps) => json!({"error": "too many steps"}),
    }
}

#[test]
fn device_allocation_matches_upstream() {
    let mut wrong = Vec::new();
    for line in CASES.lines() {
        let case: Value = serde_json::from_str(line).unwrap();
        let wanted = case.as_object().unwrap().clone().into_iter();
        let wanted: Value = wanted.filter(|(key, _)| key == "results" || key == "error").collect();
        let got = answer(&case);
        if got != wanted {
            wrong.push(format!("{}\n  wanted {wanted}\n  got    {got}", case["name"]));
        }
    }
    assert!(wrong.is_empty(), "{} cases:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn expensive_selectors_exhaust_the_allocation_step_limit() {
    let ten = "[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]";
    let long = format!("{ten}.all(x, {ten}.all(y, {ten}.all(z, x + y + z > 0)))");
    let devices: Vec<Value> = (0..300).map(|index| json!({"name": format!("d{index}")})).collect();
    let with = |selector: &str| {
        answer(&json!({
            "node": {"name": "n"},
            "classes": [{"metadata": {"name": "c"}}],
            "slices": [{
                "metadata": {"name": "s"},
                "spec": {"driver": "d.io", "nodeName": "n", "devices": devices,
                    "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}}
            }],
            "claims": [{"metadata": {"name": "c"}, "spec": {"devices": {"requests": [{
                "name": "r",
                "exactly": {"deviceClassName": "c", "allocationMode": "ExactCount", "count": 1,
                    "selectors": [{"cel": {"expression": selector}}]}
            }]}}}]
        }))
    };

    assert_eq!(with("device.driver == ''"), json!({}));
    let long = with(&format!("{long} && device.driver == ''"));
    assert_eq!(long, json!({"error": "too many steps"}));
}
