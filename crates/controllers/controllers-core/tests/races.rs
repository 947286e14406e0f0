//! Many keys that compete for the same objects all get their turn within seconds.

use knarr_json_core::{Value, json};
use knarr_reconcile_core::Outcome;

use crate::sim::Sim;
use crate::stale_volumes::cluster_with;

const COUNT: usize = 100;

/// Runs for five seconds. As in the controller manager, all ready keys are planned before the first
/// plan is executed. Returns the number of plans that failed.
fn run_concurrently(sim: &mut Sim) -> usize {
    let end = sim.now + jiff::SignedDuration::from_secs(5);
    let mut failures = 0;
    loop {
        let jobs = Vec::from_iter(std::iter::from_fn(|| sim.engine.poll(sim.now, 0)));
        if jobs.is_empty() {
            let Some(next) = sim.engine.deadline().filter(|at| *at <= end) else { return failures };
            sim.now = next;
        }

        for job in jobs {
            let done = sim.execute(job);
            failures += usize::from(matches!(done.outcome, Outcome::Failed(..)));
            sim.engine.finish(&done.job, done.outcome, sim.now);
        }
    }
}

fn object(api_version: &str, kind: &str, (namespace, name): (&str, String), spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind,
        "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

/// Upstream's controller binds all of them.
#[test]
fn waiting_claims_bind_to_new_volumes_at_once() {
    let mut sim = cluster_with("persistentvolume-binder-controller");
    for n in 0..COUNT + 1 {
        let spec = json!({"storageClassName": "manual", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}}});
        sim.put(object("v1", "PersistentVolumeClaim", ("a", format!("c{n}")), spec));
    }
    run_concurrently(&mut sim);

    for n in 0..COUNT {
        let spec = json!({"storageClassName": "manual", "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": format!("{}Mi", n + 1)}});
        let mut volume = object("v1", "PersistentVolume", ("", format!("v{n}")), spec);
        volume["status"] = json!({"phase": "Available"});
        sim.put(volume);
    }
    let failures = run_concurrently(&mut sim);

    let claims = sim.all("persistentvolumeclaims");
    assert_eq!(claims.iter().filter(|it| it["status"]["phase"] == "Bound").count(), COUNT);
    // A volume's key and its claim's both write the volume's phase.
    assert!(failures <= COUNT, "{failures}");
}

#[test]
fn pods_that_share_a_resource_claim_all_reserve_it() {
    let mut sim = cluster_with("resourceclaim-controller");
    let mut claim = object("resource.k8s.io/v1", "ResourceClaim", ("a", "gpu".into()), json!({}));
    claim["status"] = json!({"allocation": {"devices": {}}});
    sim.put(claim);
    for n in 0..COUNT {
        let spec = json!({"nodeName": "n",
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]});
        sim.put(object("v1", "Pod", ("a", format!("p{n}")), spec));
    }

    run_concurrently(&mut sim);

    let reserved = &sim.all("resourceclaims")[0]["status"]["reservedFor"];
    assert_eq!(reserved.as_array().map(Vec::len), Some(COUNT));
}
