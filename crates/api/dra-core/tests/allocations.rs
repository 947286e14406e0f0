//! Compares with upstream's allocator (v1.36.2) on the cases of its own tests, with default feature
//! gates. Each line has a case and its result.

use knarr_api_core::json::elements;
use knarr_api_core::{Feature, Features, KubernetesVersion};
use knarr_dra_core::{
    AllocatedState, Allocation, AllocationError, Allocator, Classes, DeviceClass, DeviceTaintRules,
    Node, ResourceClaim, ResourceSlices,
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
    answer_with(case, Features::default())
}

fn answer_with(case: &Value, features: Features) -> Value {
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

    let mut taint_rules = DeviceTaintRules::new();
    for (index, spec) in elements(&case["rules"]).enumerate() {
        let rule = knarr_json_core::from_value(json!({"spec": spec})).unwrap();
        taint_rules.insert(index.to_string().into(), rule);
    }

    let node = &case["node"];
    let label = |key: &str| node["labels"][key].as_str();
    let node = Node { name: node["name"].as_str().unwrap(), label: &label };

    let slices = &slices;
    let allocated = &allocated;
    let classes = &classes;
    let allocator = Allocator { slices, allocated, classes, taint_rules: &taint_rules, features };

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

/// A case with one device, `d.io/p/d0`, and one request. The arguments are their further fields.
fn one_device(mut device: Value, mut request: Value) -> Value {
    device["name"] = "d0".into();
    request["deviceClassName"] = "c".into();
    request["allocationMode"] = "ExactCount".into();
    request["count"] = 1.into();

    let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
    let slice = json!({"driver": "d.io", "nodeName": "n", "pool": pool, "devices": [device]});
    let claim = json!({"devices": {"requests": [{"name": "r", "exactly": request}]}});
    json!({
        "node": {"name": "n"},
        "classes": [{"metadata": {"name": "c"}}],
        "slices": [{"metadata": {"name": "s"}, "spec": slice}],
        "claims": [{"metadata": {"name": "c"}, "spec": claim}]
    })
}

#[test]
fn taint_rule_keeps_requests_from_the_devices_that_it_selects() {
    let is_allocated = |selector: Value, effect: &str, request: Value| {
        let taint = json!({"key": "broken", "effect": effect});
        let mut case = one_device(json!({}), request);
        case["rules"] = json!([{"deviceSelector": selector, "taint": taint}]);
        answer(&case) != json!({})
    };

    for (selector, effect, expected) in [
        (Value::Null, "NoExecute", true),
        (json!({}), "NoExecute", false),
        (json!({}), "NoSchedule", false),
        (json!({}), "None", true),
        (json!({"driver": "d.io", "pool": "p", "device": "d0"}), "NoSchedule", false),
        (json!({"driver": "other.io", "pool": "p"}), "NoSchedule", true),
        (json!({"driver": "d.io", "pool": "other"}), "NoSchedule", true),
        (json!({"device": "d1"}), "NoSchedule", true),
    ] {
        let found = is_allocated(selector.clone(), effect, json!({}));
        assert_eq!(found, expected, "{selector} {effect}");
    }

    let tolerating = json!({"tolerations": [{"key": "broken", "operator": "Exists"}]});
    assert!(is_allocated(json!({}), "NoSchedule", tolerating));
}

#[test]
fn fractional_steps_need_their_feature_gate() {
    let range = json!({"min": "200m", "max": "1", "step": "100m"});
    let capacity = json!({"value": "1", "requestPolicy": {"default": "200m", "validRange": range}});
    let device = json!({"allowMultipleAllocations": true, "capacity": {"share": capacity}});
    let consumed = |features: Features, amount: &str| {
        let case = one_device(device.clone(), json!({"capacity": {"requests": {"share": amount}}}));
        let answer = answer_with(&case, features);
        let share = &answer["results"][0]["devices"]["results"][0]["consumedCapacity"]["share"];
        share.as_str().unwrap_or("nothing").to_owned()
    };

    let without_gate = Features::of(KubernetesVersion::V1_37);
    let with_gate = without_gate.with(Feature::DraFractionalCapacityRange, true);
    for (amount, expected) in [
        ("100m", "200m"),
        ("250m", "300m"),
        ("400m", "400m"),
        ("950m", "1"),
        ("1001m", "nothing"),
        ("250001u", "nothing"),
    ] {
        assert_eq!(consumed(with_gate, amount), expected, "{amount}");
    }
    assert_eq!(consumed(without_gate, "250m"), "1");
}
