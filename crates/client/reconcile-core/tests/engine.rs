//! The engine's promises: the own-writes gate, back-off, timers.

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::json;
use knarr_reconcile_core::{
    Ask, CachedObject, Change, Config, Controller, Ctx, Delta, Engine, Index, InformerCache, Key,
    Outcome, Plan, Wake, Watch, WorkItem, Write, Written,
};

const THINGS: Resource = Resource::new("v1", "configmaps");

/// A controller that counts to three in a label, one write at a time.
fn counter() -> Controller {
    fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
        let Some(cached) = cache.get(THINGS, &key.object) else { return Plan::none() };
        let count: u64 = cached.meta.labels["n"].parse().unwrap();
        match (count, ctx.refused) {
            (_, Some("never")) => Plan::none().again_after(core::time::Duration::from_secs(60)),
            (3, _) => Plan::none(),
            (count, _) => {
                let body = json!({"metadata": {"labels": {"n": (count + 1).to_string()}}});
                Plan::writes(vec![Write::patch_exact(THINGS, cached, body)])
            }
        }
    }

    let watches = vec![Watch::new(THINGS, Wake::Itself)];
    Controller { name: "counter", user: "x", watches, reconcile }
}

fn thing(n: u64, revision: u64) -> Change {
    let tree = json!({"metadata": {"name": "a", "namespace": "x", "uid": "u",
        "labels": {"n": n.to_string()}}});
    Change::Put(serde_json::to_vec(&tree).unwrap().into(), revision)
}

fn now() -> Timestamp {
    "2026-01-01T00:00:00Z".parse().unwrap()
}

fn started() -> Engine {
    let mut engine = Engine::new(vec![counter()], Config::default());
    engine.handle(THINGS, &thing(0, 5));
    assert!(engine.poll(now(), 0).is_none(), "nothing runs before the view is synced");
    engine.handle(THINGS, &Change::Synced(5));
    engine
}

fn next(engine: &mut Engine) -> Option<WorkItem> {
    engine.poll(now(), 0)
}

#[test]
fn reconcile_waits_until_the_cache_shows_its_own_writes() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    engine.finish(&job, Outcome::Done(vec![Written::At(THINGS, 7)]), now());
    assert!(next(&mut engine).is_none());
    // Another writer's change is not enough, even to the same object.
    engine.handle(THINGS, &thing(0, 6));
    assert!(next(&mut engine).is_none());
    engine.handle(THINGS, &thing(1, 7));
    assert!(next(&mut engine).is_some());
}

#[test]
fn no_op_write_is_not_retried_immediately() {
    let mut engine = started();
    engine.handle(THINGS, &thing(1, 7));
    for _ in 0..2 {
        let job = next(&mut engine).unwrap();
        engine.finish(&job, Outcome::Done(vec![Written::At(THINGS, 7)]), now());
    }
    assert!(next(&mut engine).is_none() && engine.deadline().is_some());
    engine.handle(THINGS, &thing(2, 8));
    assert!(next(&mut engine).is_some());
}

#[test]
fn reconcile_waits_for_its_own_writes_across_a_relist() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    engine.handle(THINGS, &Change::Restarted(0));
    engine.finish(&job, Outcome::Done(vec![Written::At(THINGS, 9)]), now());
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(8));
    assert!(next(&mut engine).is_none(), "the list was older than the write");
    engine.handle(THINGS, &thing(1, 9));
    assert!(next(&mut engine).is_some());
}

/// A write's outcome becomes unknown during a list. That list and earlier events do not count, and
/// no object is treated as deleted.
#[test]
fn unknown_write_outcome_requires_a_later_relist() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    engine.handle(THINGS, &Change::Restarted(0));
    engine.handle(THINGS, &thing(0, 5));
    engine.distrust(THINGS, 1);
    engine.finish(&job, Outcome::Unknown(vec![], vec![THINGS]), now());

    let later = engine.deadline().unwrap();
    engine.handle(THINGS, &Change::Synced(8));
    assert!(engine.poll(later, 0).is_none(), "that list began before the write");
    assert_eq!(engine.cache().all(THINGS).count(), 1);

    engine.handle(THINGS, &Change::Restarted(1));
    engine.handle(THINGS, &thing(1, 9));
    assert!(engine.poll(later, 0).is_none());
    engine.handle(THINGS, &Change::Synced(9));
    assert!(engine.poll(later, 0).is_some());
}

#[test]
fn deletion_is_awaited_by_uid() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    let gone = Written::Gone(THINGS, ObjectKey::new("x", "a"), "u".into());
    engine.finish(&job, Outcome::Done(vec![gone]), now());
    engine.handle(THINGS, &thing(2, 6));
    assert!(next(&mut engine).is_none());
    let Change::Put(bytes, _) = thing(2, 6) else { unreachable!() };
    engine.handle(THINGS, &Change::Deleted(bytes, 7));
    engine.handle(THINGS, &thing(0, 8));
    assert!(next(&mut engine).is_some());
}

/// A namespace deletion deletes thousands of objects, and waits for each.
#[test]
fn awaiting_many_deletions_takes_linear_work() {
    const MANY: usize = 1000;
    let object = |index: usize| {
        let tree = json!({"metadata": {"name": index.to_string(), "namespace": "x", "uid": "o"}});
        serde_json::to_vec(&tree).unwrap().into()
    };

    let mut engine = started();
    (0..MANY).for_each(|index| engine.handle(THINGS, &Change::Put(object(index), 6)));
    let job = next(&mut engine).unwrap();
    let gone =
        |index: usize| Written::Gone(THINGS, ObjectKey::new("x", index.to_string()), "o".into());
    engine.finish(&job, Outcome::Done((0..MANY).map(gone).collect()), now());

    let before = engine.cache().visited();
    (0..MANY).for_each(|index| engine.handle(THINGS, &Change::Deleted(object(index), 7)));
    assert!(engine.cache().visited() - before <= 3 * MANY as u64);
    assert!(next(&mut engine).is_some());
}

#[test]
fn key_is_not_reconciled_concurrently() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    engine.handle(THINGS, &thing(1, 6));
    assert!(next(&mut engine).is_none());
    engine.finish(&job, Outcome::Done(vec![]), now());
    assert!(next(&mut engine).is_some(), "what came meanwhile is looked at");
}

#[test]
fn rejected_plan_backs_off_and_the_next_run_sees_the_error() {
    let mut engine = started();
    let job = next(&mut engine).unwrap();
    engine.finish(&job, Outcome::Failed(vec![], Some("never".into())), now());
    engine.handle(THINGS, &thing(0, 6));
    assert!(next(&mut engine).is_none(), "a wake does not shorten the wait");
    let later = engine.deadline().unwrap();
    assert_eq!(later.duration_since(now()), SignedDuration::from_millis(5));
    assert!(engine.poll(later, 0).is_none());
    let timer = engine.deadline().unwrap();
    assert_eq!(timer.duration_since(later), SignedDuration::from_secs(60));
}

#[test]
fn retry_backoff_doubles_after_each_failure() {
    let mut engine = started();
    let mut at = now();
    for wait in [5, 10, 20, 40] {
        let job = engine.poll(at, 0).unwrap();
        engine.finish(&job, Outcome::Failed(vec![], None), at);
        let next = engine.deadline().unwrap();
        assert_eq!(next.duration_since(at), SignedDuration::from_millis(wait));
        at = next;
    }
}

#[test]
fn retry_backoff_does_not_grow_while_other_writers_win() {
    let mut engine = started();
    let mut at = now();
    for revision in 6..30 {
        let job = engine.poll(at, 0).unwrap();
        engine.finish(&job, Outcome::Failed(vec![], None), at);
        engine.handle(THINGS, &thing(0, revision));

        let next = engine.deadline().unwrap();
        assert_eq!(next.duration_since(at), SignedDuration::from_millis(5));
        at = next;
    }
}

const BY_OWNER: Index = Index {
    name: "owner",
    values: |row| row.meta.owner_references.iter().map(|owner| owner.uid.to_string()).collect(),
};

#[test]
fn indexes_are_updated_with_their_objects() {
    let put = |name: &str, owners: &[&str], revision| {
        let owners: Vec<_> = owners.iter().map(|uid| json!({"uid": uid})).collect();
        let tree = json!({"metadata": {"name": name, "namespace": "x", "uid": name,
            "ownerReferences": owners}});
        Change::Put(serde_json::to_vec(&tree).unwrap().into(), revision)
    };

    let watches = vec![Watch::new(THINGS, Wake::Nobody).with_indexes(&[BY_OWNER])];
    let mut engine = Engine::new(vec![Controller { watches, ..counter() }], Config::default());
    let found = |engine: &Engine, owner: &str| {
        let found = engine.cache().by_index(THINGS, &BY_OWNER, owner);
        let names: Vec<String> = found.map(|cached| cached.key.name.clone()).collect();
        assert_eq!(engine.cache().count(THINGS, &BY_OWNER, owner), names.len());
        names.join(" ")
    };

    engine.handle(THINGS, &put("p", &["o", "q"], 1));
    engine.handle(THINGS, &put("r", &["q", "q"], 2));
    assert_eq!([found(&engine, "o"), found(&engine, "q")], ["p", "p r"]);

    engine.handle(THINGS, &put("p", &["s"], 3));
    assert_eq!([found(&engine, "o"), found(&engine, "q"), found(&engine, "s")], ["", "r", "p"]);

    engine.handle(THINGS, &Change::Restarted(0));
    engine.handle(THINGS, &put("r", &["s"], 3));
    engine.handle(THINGS, &Change::Synced(4));
    assert_eq!([found(&engine, "q"), found(&engine, "s")], ["", "r"]);
    let between = |from, to| engine.cache().by_index_range(THINGS, &BY_OWNER, from..=to).count();
    assert_eq!([between("o", "r"), between("o", "s"), between("t", "z")], [0, 1, 0]);
}

#[test]
fn event_handlers_see_the_old_and_new_object() {
    fn describe_delta(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
        let n = |cached: Option<&CachedObject>| {
            cached.map_or("-", |cached| &cached.meta.labels["n"]).to_owned()
        };
        let moved = delta.differs(|cached| &cached.meta.labels);
        let name = format!("{}>{} {moved}", n(delta.old), n(delta.new));
        vec![Key::new(THINGS, ObjectKey::new("", name))]
    }

    fn reconcile(_: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
        let review = key.object.name.as_str().into();
        Plan::ask(vec![Ask::Access(review)])
    }

    let watches = vec![Watch::new(THINGS, Wake::With(describe_delta))];
    let controller = Controller { watches, reconcile, ..counter() };
    let mut engine = Engine::new(vec![controller], Config::default());
    engine.handle(THINGS, &Change::Synced(1));

    let mut seen = |change| {
        engine.handle(THINGS, &change);
        let jobs = std::iter::from_fn(|| engine.poll(now(), 0));
        jobs.map(|job| job.key.object.name.clone()).collect::<Vec<_>>()
    };

    assert_eq!(seen(thing(1, 2)), ["->1 true"]);
    assert_eq!(seen(thing(1, 3)), ["1>1 false"]);
    let Change::Put(other, _) = thing(2, 4) else { unreachable!() };
    let other = String::from_utf8(other.to_vec()).unwrap().replace("\"u\"", "\"v\"");
    assert_eq!(seen(Change::Put(other.clone().into(), 4)), ["1>- true", "->2 true"]);
    assert_eq!(seen(Change::Deleted(other.into(), 5)), ["2>- true"]);
}

#[test]
fn lookup_answers_last_one_run_and_endless_lookups_back_off() {
    fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
        let Some(cached) = cache.get(THINGS, &key.object) else { return Plan::none() };
        let ask = Ask::get(THINGS, ObjectKey::new("x", &*cached.meta.labels["n"]));
        match ctx.answer(&ask) {
            Some(answer) if answer == "enough" => Plan::none(),
            _ => Plan::ask(vec![ask]),
        }
    }

    let mut engine = Engine::new(vec![Controller { reconcile, ..counter() }], Config::default());
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(5));

    let job = next(&mut engine).unwrap();
    engine.finish(&job, Outcome::Answered(vec!["enough".into()]), now());
    assert!(next(&mut engine).is_none());

    engine.handle(THINGS, &thing(0, 6));
    for round in 0.. {
        let Some(job) = next(&mut engine) else {
            assert!(round > 1);
            break;
        };
        engine.finish(&job, Outcome::Answered(vec!["more".into()]), now());
    }
    assert!(engine.poll(engine.deadline().unwrap(), 0).is_some());
}

/// A wake-up ends the backoff, even during execution, but not before the cache shows the plan's
/// writes.
#[test]
fn plan_backoff_doubles_until_the_key_is_woken() {
    const FIRST: core::time::Duration = core::time::Duration::from_secs(1);
    fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
        let cached = cache.get(THINGS, &key.object).unwrap();
        let body = json!({"metadata": {"labels": {"n": ctx.setbacks.to_string()}}});
        match &*cached.meta.labels["n"] {
            "1" => Plan::writes(vec![Write::patch_exact(THINGS, cached, body)]).back_off(FIRST),
            "2" => Plan::none(),
            _ => Plan::none().back_off(FIRST),
        }
    }

    let mut engine = Engine::new(vec![Controller { reconcile, ..counter() }], Config::default());
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(5));

    let mut at = now();
    let mut waits = Vec::new();
    for _ in 0..10 {
        assert!(engine.poll(at, 0).is_none());
        let next = engine.deadline().unwrap();
        waits.push(next.duration_since(at).as_secs());
        at = next;
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);

    engine.handle(THINGS, &thing(1, 6));
    let job = engine.poll(at, 0).unwrap();
    engine.finish(&job, Outcome::Done(vec![Written::At(THINGS, 8)]), at);
    assert!(engine.poll(at, 0).is_none());
    engine.handle(THINGS, &thing(1, 7));
    assert!(engine.poll(at, 0).is_none(), "the view is older than what was written");

    engine.handle(THINGS, &thing(1, 8));
    let job = engine.poll(at, 0).unwrap();
    engine.handle(THINGS, &thing(1, 9));
    engine.finish(&job, Outcome::Done(vec![]), at);
    let job = engine.poll(at, 0).expect("it was woken meanwhile");
    engine.finish(&job, Outcome::Done(vec![]), at);

    // An idle run resets the backoff.
    engine.handle(THINGS, &thing(2, 10));
    assert!(engine.poll(at, 0).is_none());
    engine.handle(THINGS, &thing(0, 11));
    assert!(engine.poll(at, 0).is_none());
    assert_eq!(engine.deadline().unwrap().duration_since(at), SignedDuration::from_secs(1));
}

#[test]
fn reconcile_panic_emits_an_event_and_delays_only_its_key() {
    fn reconcile(_: &InformerCache, key: &Key, _: &Ctx<'_>) -> Plan {
        assert_ne!(key.object.name, "a", "this one is broken");
        Plan::none().again_after(core::time::Duration::from_secs(1))
    }

    let controller = Controller { reconcile, ..counter() };
    let engine = Engine::new(vec![controller], Config::default());
    let mut engine = engine.with_guard(|function| {
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(function)).is_ok()
    });
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(5));

    let job = next(&mut engine).unwrap();
    assert_eq!(job.plan.events[0].reason, "InternalError");
    engine.finish(&job, Outcome::Done(vec![]), now());

    engine.handle(THINGS, &thing(1, 6));
    assert!(next(&mut engine).is_none(), "a change does not shorten the pause");
    let wait = engine.deadline().unwrap().duration_since(now());
    assert_eq!(wait, SignedDuration::from_millis(10_240));
}

/// Fails the key's plan until its back-off is minutes long. Returns when it last failed.
fn fail_repeatedly(engine: &mut Engine) -> Timestamp {
    let mut failed_at = now();
    for _ in 0..17 {
        failed_at = engine.deadline().unwrap_or(failed_at);
        let job = engine.poll(failed_at, 0).unwrap();
        engine.finish(&job, Outcome::Failed(vec![], Some("denied".into())), failed_at);
    }
    failed_at
}

#[test]
fn change_shortens_a_long_backoff() {
    let mut engine = started();
    let failed_at = fail_repeatedly(&mut engine);
    let wait = |engine: &Engine| engine.deadline().unwrap().duration_since(failed_at).as_secs();
    assert_eq!(wait(&engine), 327);

    engine.handle(THINGS, &thing(1, 6));
    assert_eq!(wait(&engine), 15);
}

#[test]
fn backoff_ends_at_the_failed_plans_timer() {
    fn reconcile(cache: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
        (counter().reconcile)(cache, key, ctx).again_after(core::time::Duration::from_secs(60))
    }
    let mut engine = Engine::new(vec![Controller { reconcile, ..counter() }], Config::default());
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(5));

    let failed_at = fail_repeatedly(&mut engine);
    assert_eq!(engine.deadline().unwrap().duration_since(failed_at).as_secs(), 60);
}

#[test]
fn change_during_a_query_repeats_the_query() {
    fn reconcile(_: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
        let ask = Ask::get(THINGS, (*key.object).clone());
        ctx.answer(&ask).map_or_else(|| Plan::ask(vec![ask]), |_| Plan::none())
    }
    let mut engine = Engine::new(vec![Controller { reconcile, ..counter() }], Config::default());
    engine.handle(THINGS, &thing(0, 5));
    engine.handle(THINGS, &Change::Synced(5));

    let job = next(&mut engine).unwrap();
    engine.handle(THINGS, &thing(1, 6));
    engine.finish(&job, Outcome::Answered(vec!["old".into()]), now());

    let job = next(&mut engine).expect("the answer may predate the change");
    engine.finish(&job, Outcome::Answered(vec!["new".into()]), now());
    assert!(next(&mut engine).is_none());
}
