//! The periodic resync.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::Resource;
use knarr_json_core::json;
use knarr_reconcile_core::{
    Ask, Change, Config, Controller, Ctx, Engine, Event, EventKind, InformerCache, Key, Outcome,
    Plan, Wake, Watch, WorkItem,
};

const PODS: Resource = Resource::new("v1", "pods");
const SERVICES: Resource = Resource::new("v1", "services");
const POD_COUNT: usize = 250;

/// Makes one query for each key, which shows the reconcile, and then records an Event.
fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let ask = Ask::get(key.resource, (*key.object).clone());
    if ctx.answer(&ask).is_none() {
        return Plan::ask(vec![ask]);
    }

    let pod = cache.all(PODS).next().unwrap();
    Plan::none().with_event(Event::about(pod, "v1", "Pod", EventKind::Normal, "Seen", ""))
}

/// Each Pod enqueues itself and one shared key.
fn engine() -> Engine {
    let watches =
        vec![Watch::new(PODS, Wake::Itself), Watch::new(PODS, Wake::Everything(SERVICES))];
    let controller = Controller { name: "test", user: "test", watches, reconcile };
    let mut engine = Engine::new(vec![controller], Config::default());
    for number in 0..POD_COUNT {
        let pod = json!({"metadata": {"name": number.to_string(), "namespace": "a"}});
        engine.handle(PODS, &Change::Put(serde_json::to_vec(&pod).unwrap().into(), 1));
    }
    engine.handle(PODS, &Change::Synced(1));
    engine
}

fn run_until_idle(engine: &mut Engine, now: Timestamp) -> Vec<WorkItem> {
    let mut jobs = Vec::new();
    while let Some(job) = engine.poll(now, 0) {
        engine.finish(&job, Outcome::Answered(vec![json!({})]), now);
        jobs.push(job);
    }
    jobs
}

#[test]
fn resync_is_off_by_default() {
    let mut engine = engine();
    run_until_idle(&mut engine, Timestamp::UNIX_EPOCH);
    assert_eq!(engine.deadline(), None);
}

#[test]
fn each_pass_reconciles_every_key_once_in_batches_and_without_events() {
    let mut engine = engine().with_resync();
    let mut now = Timestamp::UNIX_EPOCH;
    let first_run = run_until_idle(&mut engine, now);
    assert!(first_run.iter().any(|job| !job.plan.events.is_empty()));

    for _pass in 0..2 {
        assert_eq!(engine.deadline().unwrap().duration_since(now), SignedDuration::from_mins(10));

        let mut reconciles = BTreeMap::<Key, usize>::new();
        for batch_size in [101, 100, 50, 0] {
            now = engine.deadline().unwrap();
            let jobs = run_until_idle(&mut engine, now);
            assert_eq!(jobs.len(), batch_size);
            for job in jobs {
                assert_eq!(job.plan.events, []);
                *reconciles.entry(job.key).or_default() += 1;
            }
        }
        assert_eq!(reconciles.into_values().collect::<Vec<_>>(), [1; POD_COUNT + 1]);
    }
}
