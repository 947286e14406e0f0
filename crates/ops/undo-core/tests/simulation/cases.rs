//! Single mistakes whose undo depends on what the controllers do.

use knarr_json_core::{Value, json};
use knarr_undo_core::{Options, Outcome, Point};

use super::World;
use super::application::{
    ACCOUNT, Application, CLAIMS, DB, FILES, JOB, Rollout, SETTINGS, SHOP, State, WEB, new_image,
    template,
};
use super::machine::MISSING_IMAGE;
use crate::server::{assert_has, finish};

const NAMESPACE: &str = "namespaces//shop";
const SET: &str = "statefulsets.apps/shop/db";
const CLAIM: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/data-db-0";
const OVERWRITE: Options = Options { overwrite: true, prune: false };

fn with(app: Application) -> (World, State) {
    let mut world = World::new(1, true);
    app.install(&mut world);
    let state = State::of(&mut world);
    (world, state)
}

fn one_database() -> Application {
    Application { db_replicas: 1, web_replicas: 1, ..Application::plain() }
}

impl World {
    /// One command for each object.
    fn remove(&mut self, paths: &[&str]) {
        for path in paths {
            self.delete(path);
            self.settle();
        }
    }

    fn scale_db(&mut self, replicas: usize) {
        self.patch(DB, json!({"spec": {"replicas": replicas}}));
        self.settle();
    }

    fn moment(&self) -> Point {
        Point::Moment(self.revision().to_string())
    }

    /// Undoes, and checks that this alone has brought the state back.
    #[track_caller]
    fn assert_undoes(&mut self, object: &str, point: &Point, before: &State) {
        let began = self.revision();
        let outcome = self.undo(object, point);
        assert!(outcome.is_undone(), "{outcome:?}");

        self.settle();
        assert_eq!(State::of(self), *before);
        before.assert_nothing_else_started(self, began);
    }
}

fn problems(outcome: &Outcome) -> String {
    Vec::from_iter(outcome.problems.iter().cloned()).join("\n")
}

fn volume_path(state: &State) -> String {
    format!("/api/v1/persistentvolumes/{}", state.volumes["data-db-0"])
}

#[test]
fn claims_that_were_deleted_separately_come_back_with_their_stateful_set() {
    for order in [[DB, CLAIM], [CLAIM, DB]] {
        let (mut world, before) = with(one_database());
        world.remove(&order);
        world.assert_undoes(SET, &Point::LastEdit, &before);
    }
}

#[test]
fn claims_that_went_with_a_scale_down_come_back_alone_or_with_the_replicas() {
    let (mut world, before) =
        with(Application { deletes_claims_when_scaled: true, ..one_database() });
    world.scale_db(0);
    world.assert_undoes(SET, &Point::LastEdit, &before);

    world.scale_db(0);
    assert!(world.undo("persistentvolumeclaims/shop/data-db-0", &Point::LastEdit).is_undone());
    world.scale_db(1);
    assert_eq!(State::of(&mut world), before);
}

#[test]
fn claim_is_taken_from_the_terminating_pod_that_it_would_be_deleted_with() {
    let mut world = World::new(1, false);
    Application { deletes_claims_when_scaled: true, ..one_database() }.install(&mut world);
    let before = State::of(&mut world);

    world.machine.up = false;
    world.patch(DB, json!({"spec": {"replicas": 0}}));
    world.wait(1);
    assert_eq!(world.get(CLAIM)["metadata"]["ownerReferences"][0]["kind"], "Pod");

    let plan = world.plan(SET, &Point::LastEdit, Options::default()).unwrap();
    assert_eq!(problems(&world.execute(&plan)), "");
    world.machine.up = true;
    // Its node has been silent for so long that its Pods' readiness is reset.
    world.settle();
    assert_eq!(State::of(&mut world).volumes, before.volumes);
}

#[test]
fn workload_starts_on_a_newer_claim_only_with_overwrite() {
    let (mut world, _) = with(one_database());
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    world.remove(&[DB, CLAIM]);
    let stale = world.plan(SET, &Point::LastEdit, Options::default()).unwrap();
    world.apply(CLAIM, claim);

    let refusal = world.plan(SET, &Point::LastEdit, Options::default()).unwrap_err();
    assert_has(refusal, "its claim data-db-0 is a newer one");
    assert_has(problems(&world.execute(&stale)), "it needs persistentvolumeclaim/data-db-0");
    assert!(world.get(DB).is_null());

    let plan = world.plan(SET, &Point::LastEdit, OVERWRITE).unwrap();
    assert!(world.execute(&plan).is_undone());
}

#[test]
fn equal_stateful_set_on_an_empty_volume_is_not_a_success() {
    let (mut world, _) = with(one_database());
    let mut manifest = json!({"apiVersion": "apps/v1", "kind": "StatefulSet"});
    manifest["spec"] = world.get(DB)["spec"].take();
    let deletion = Point::Revision(world.revision() + 1);
    world.remove(&[DB, CLAIM]);
    world.apply(DB, manifest);
    world.settle();

    let refusal = world.plan(SET, &deletion, Options::default()).unwrap_err();
    assert_has(refusal, "its claim data-db-0 is a newer one");
}

#[test]
fn claim_that_an_interrupted_undo_has_not_bound_gets_its_volume() {
    let (mut world, before) = with(one_database());
    let deletion = Point::Revision(world.revision() + 1);
    world.remove(&[DB, CLAIM]);

    world.writes_left = 1;
    assert!(!world.undo(SET, &deletion).is_undone());
    world.writes_left = usize::MAX;
    world.assert_undoes(SET, &deletion, &before);
}

#[test]
fn replay_that_is_resumed_does_not_scale_down_and_delete_claims() {
    let app = Application {
        db_rollout: Rollout::Stuck,
        deletes_claims_when_scaled: true,
        db_is_parallel: true,
        ..Application::plain()
    };
    let (mut world, _) = with(app);
    let deletion = Point::Revision(world.revision() + 1);
    world.remove(&[DB]);
    world.writes_left = 2;
    assert!(!world.undo(SET, &deletion).is_undone());
    world.writes_left = usize::MAX;

    world.scale_db(4);
    assert_has(problems(&world.undo(SET, &deletion)), "delete claims");
    assert_eq!(world.get(DB)["spec"]["replicas"], 4);
}

#[test]
fn held_version_comes_back_if_its_last_pod_ends_after_the_preview() {
    for db_rollout in [Rollout::HeldBack, Rollout::OnDelete] {
        let (mut world, before) = with(Application { db_rollout, ..Application::plain() });
        world.patch(DB, json!({"spec": {"replicas": 0}}));
        let plan = world.plan_last_change(Options::default()).unwrap();
        world.settle();

        let began = world.revision();
        assert!(world.execute(&plan).is_undone());
        world.settle();
        before.assert_nothing_else_started(&world, began);
        assert_eq!(State::of(&mut world), before);
    }
}

#[test]
fn incomplete_rollouts_come_back_as_they_stood() {
    for (db_rollout, web_rollout) in [
        (Rollout::HeldBack, Rollout::Stuck),
        (Rollout::Stuck, Rollout::HeldBack),
        (Rollout::OnDelete, Rollout::Complete),
    ] {
        let (mut world, before) =
            with(Application { db_rollout, web_rollout, ..Application::plain() });
        assert!(before.pods.contains(&"db-0 db:1 true".into()), "{before:?}");
        world.remove(&[SHOP]);
        world.assert_undoes(NAMESPACE, &Point::LastEdit, &before);

        // The controller must still know the earlier version.
        if db_rollout == Rollout::HeldBack {
            world.remove(&["/api/v1/namespaces/shop/pods/db-0"]);
            assert_eq!(State::of(&mut world), before);
        }
    }
}

#[test]
fn interrupted_replay_of_a_rollout_is_completed() {
    let mistakes: [fn(&mut World); 2] = [|world| world.remove(&[DB]), |world| world.scale_db(0)];
    for (writes, make_mistake) in [1, 2, 3].into_iter().flat_map(|it| mistakes.map(|m| (it, m))) {
        let app = Application { db_rollout: Rollout::Stuck, ..Application::plain() };
        let (mut world, before) = with(app);
        let mistake = Point::Revision(world.revision() + 1);
        make_mistake(&mut world);

        world.writes_left = writes;
        assert!(!world.undo(SET, &mistake).is_undone(), "{writes}");
        world.writes_left = usize::MAX;
        world.assert_undoes(SET, &mistake, &before);
    }
}

#[test]
fn stuck_deployment_that_was_scaled_down_serves_its_earlier_version_again() {
    // With one write, it is interrupted before it has scaled the ReplicaSets.
    for (replicas, writes) in [(0, 0), (1, 0), (0, 1)] {
        let (mut world, before) =
            with(Application { web_rollout: Rollout::Stuck, ..Application::plain() });
        let mistake = Point::Revision(world.revision() + 1);
        world.patch(WEB, json!({"spec": {"replicas": replicas}}));
        world.settle();

        world.writes_left = writes;
        assert!(!world.undo("deployments.apps/shop/web", &mistake).is_undone());
        world.writes_left = usize::MAX;
        world.assert_undoes("deployments.apps/shop/web", &mistake, &before);
    }
}

#[test]
fn daemon_set_whose_pods_ran_an_earlier_version_needs_overwrite() {
    let (mut world, _) = with(one_database());
    let path = "/apis/apps/v1/namespaces/shop/daemonsets/agent";
    for image in ["agent:1", "agent:2"] {
        world.apply(
            path,
            json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "spec": {
            "selector": {"matchLabels": {"app": "agent"}}, "template": template("agent", image),
            "updateStrategy": {"type": "OnDelete"}}}),
        );
        world.settle();
    }
    world.remove(&[path]);

    let object = "daemonsets.apps/shop/agent";
    let refusal = world.plan(object, &Point::LastEdit, Options::default()).unwrap_err();
    assert_has(refusal, "ran an earlier version (agent:1)");
    let plan = world.plan(object, &Point::LastEdit, OVERWRITE).unwrap();
    assert_eq!(problems(&world.execute(&plan)), "");
}

#[test]
fn partition_that_comes_back_too_late_is_not_a_success() {
    let (mut world, _) =
        with(Application { db_rollout: Rollout::HeldBack, ..Application::plain() });
    world.patch(DB, json!({"spec": {"updateStrategy": {"rollingUpdate": {"partition": 0}}}}));
    world.settle();

    let outcome = world.undo(SET, &Point::LastEdit);
    assert_has(problems(&outcome), "2 of its Pods were held back on db:1");
}

#[test]
fn claims_are_told_apart_by_their_volumes() {
    let (mut world, first) = with(one_database());
    let with_first = world.moment();
    world.scale_db(0);
    world.remove(&[CLAIM]);
    world.scale_db(1);
    let with_second = world.moment();
    world.remove(&[DB, CLAIM]);

    world.assert_undoes(NAMESPACE, &with_first, &first);
    let outcome = world.undo(NAMESPACE, &with_second);
    assert_has(problems(&outcome), "data-db-0 -n shop: an undo has restored an older claim");

    // A claim that came back with its StatefulSet is the namespace's too.
    world.remove(&[DB, CLAIM]);
    world.assert_undoes(SET, &Point::LastEdit, &first);
    world.assert_undoes(NAMESPACE, &with_first, &first);
}

#[test]
fn volume_that_was_deleted_before_its_claim_comes_back() {
    let (mut world, before) = with(one_database());
    let volume = volume_path(&before);
    world.remove(&[&volume, SHOP]);
    assert!(world.get(&volume).is_null());

    world.assert_undoes(NAMESPACE, &Point::LastEdit, &before);
}

#[test]
fn volume_that_was_erased_is_lost_and_nothing_starts_without_it() {
    let (mut world, before) = with(one_database());
    let record = format!("/apis/storage.knarr.io/v1/keptvolumes/{}", before.volumes["data-db-0"]);
    world.remove(&[DB, CLAIM, &record]);

    let began = world.revision();
    assert_has(problems(&world.undo(SET, &Point::LastEdit)), "its data is lost");
    world.settle();
    before.assert_nothing_else_started(&world, began);
    assert!(State::of(&mut world).pods.contains(&"db-0 db:2 false".into()));
}

#[test]
fn retained_volume_comes_back_after_its_claim_was_deleted_twice() {
    let (mut world, before) = with(one_database());
    world
        .patch(&volume_path(&before), json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}));
    let moment = world.moment();

    for _ in 0..2 {
        world.remove(&[DB, CLAIM]);
        world.assert_undoes(SET, &moment, &before);
    }
}

#[test]
fn claim_requests_the_size_that_its_volume_has_now() {
    let (mut world, before) = with(one_database());
    let moment = world.moment();
    world.patch(FILES, json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}));
    world.settle();
    world.remove(&[WEB, FILES]);

    let outcome = world.undo(NAMESPACE, &moment);
    assert_eq!(problems(&outcome), "");
    assert_has(format!("{:?}", outcome.differences), "requests.storage");
    assert_eq!(State::of(&mut world).volumes, before.volumes);
    assert_eq!(world.list(CLAIMS).len(), 2);
}

#[test]
fn job_that_the_deletion_of_its_namespace_failed_runs_again() {
    let (mut world, before) = with(one_database());
    // The namespace controller deletes Pods first, and waits for them.
    world.machine.up = false;
    world.delete(SHOP);
    for _ in 0..3 {
        world.wait(6);
    }
    assert_has(&world.get(JOB)["status"], "BackoffLimitExceeded");
    world.machine.up = true;
    world.settle();

    world.assert_undoes(NAMESPACE, &Point::LastEdit, &before);
}

fn stale_pods(outcome: &Outcome) -> String {
    Vec::from_iter(outcome.stale_pods.iter().map(ToString::to_string)).join("\n")
}

fn web_pod(world: &mut World) -> Value {
    world.list(&format!("{SHOP}/pods?labelSelector=app%3Dweb")).remove(0)["metadata"]["uid"].take()
}

#[test]
fn only_pods_that_started_with_the_wrong_setting_need_a_restart() {
    let (mut world, _) = with(one_database());
    let object = "configmaps/shop/settings";
    world.patch(SETTINGS, json!({"data": {"host": "wrong"}}));
    assert!(world.undo(object, &Point::LastEdit).is_undone());

    world.patch(SETTINGS, json!({"data": {"host": "wrong"}}));
    let mistake = Point::Revision(world.revision());
    world.patch(WEB, json!({"spec": {"template": {"metadata": {"labels": {"run": "2"}}}}}));
    world.settle();
    let wrong_pod = web_pod(&mut world);

    // A second run, as for `--restart`, still knows them.
    assert!(!world.undo(object, &mistake).is_undone());
    let mut outcome = world.undo(object, &mistake);
    assert_has(stale_pods(&outcome), "values of configmap/settings; restart deployment.apps/web");

    finish(outcome.restart(&mut world, "2026-01-01T01:00:00Z"));
    assert!(outcome.is_undone(), "{outcome:?}");
    assert_ne!(web_pod(&mut world), wrong_pod);
    assert!(world.undo(object, &mistake).is_undone());
}

#[test]
fn pods_of_a_recreated_service_account_need_a_restart() {
    let (mut world, _) = with(one_database());
    world.remove(&[ACCOUNT]);

    let outcome = world.undo("serviceaccounts/shop/web", &Point::LastEdit);
    assert_eq!(outcome.stale_pods.len(), 1);
    assert_has(stale_pods(&outcome), "a token of the deleted serviceaccount/web");
}

#[test]
fn workload_that_does_not_become_ready_is_named() {
    let (mut world, _) = with(one_database());
    world.remove(&[WEB]);
    world.patch(super::NODE, json!({"spec": {"unschedulable": true}}));

    let outcome = world.undo("deployments.apps/shop/web", &Point::LastEdit);
    assert!(!outcome.is_undone() && outcome.problems.is_empty());
    assert_has(format!("{:?}", outcome.unready), "0 of 1 Pods are ready");
}

#[test]
fn pods_that_a_hold_leaves_on_the_undone_version_are_named() {
    let on_delete = json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}});
    let partition = json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}});
    for (path, object, hold, line) in [
        (DB, SET, on_delete, "another version of statefulset.apps/db; replace the Pod"),
        (DB, SET, partition, "lower its partition"),
        (WEB, "deployments.apps/shop/web", json!({"paused": true}), "resume its rollout"),
    ] {
        let (mut world, _) = with(one_database());
        let mistake = Point::Revision(world.revision() + 1);
        world.patch(path, new_image("wrong:1"));
        world.settle();
        world.patch(path, json!({"spec": hold}));
        world.settle();

        let outcome = world.undo(object, &mistake);
        assert_has(stale_pods(&outcome), line);
        assert!(!outcome.stale_pods[0].is_restartable());
    }
}

#[test]
fn restart_deletes_the_pod_that_blocks_the_rollout_of_a_stateful_set() {
    let (mut world, before) = with(Application::plain());
    world.patch(DB, new_image(MISSING_IMAGE));
    world.settle();

    let mut outcome = world.undo(SET, &Point::LastEdit);
    assert_has(stale_pods(&outcome), "pod/db-2 -n shop: it started with another version");
    finish(outcome.restart(&mut world, "2026-01-01T01:00:00Z"));
    assert!(outcome.is_undone(), "{outcome:?}");
    assert_eq!(State::of(&mut world), before);
}

#[test]
fn resumed_undo_of_a_replaced_config_map_still_knows_its_pods() {
    let (mut world, _) = with(one_database());
    let deletion = Point::Revision(world.revision() + 1);
    world.remove(&[SETTINGS]);
    world.apply(SETTINGS, json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"host": "x"}}));
    world.patch(WEB, json!({"spec": {"template": {"metadata": {"labels": {"run": "2"}}}}}));
    world.settle();

    let undo = |world: &mut World| {
        let plan = world.plan("configmaps/shop/settings", &deletion, OVERWRITE).unwrap();
        world.execute(&plan)
    };
    assert_eq!(undo(&mut world).stale_pods.len(), 1);
    let mut resumed = undo(&mut world);
    assert_eq!(resumed.stale_pods.len(), 1);
    finish(resumed.restart(&mut world, "2026-01-01T01:00:00Z"));
    assert!(undo(&mut world).is_undone());
}

#[test]
fn no_advice_gives_up_a_claim_that_was_just_restored() {
    let (mut world, _) = with(one_database());
    let deletion = Point::Revision(world.revision() + 1);
    world.remove(&[CLAIM, "/api/v1/namespaces/shop/pods/db-0"]);
    world.scale_db(0);
    world.remove(&[CLAIM]);
    assert!(world.undo("persistentvolumeclaims/shop/data-db-0", &deletion).is_undone());

    let refusal = world.plan(SET, &Point::LastEdit, Options::default()).unwrap_err().to_string();
    assert_has(&refusal, "to start on the restored data, add --overwrite");
    assert!(!refusal.contains("delete"), "{refusal}");
}

#[test]
fn expanded_claim_keeps_its_size_and_the_rest_of_the_change_is_undone() {
    let (mut world, before) = with(one_database());
    world.patch(WEB, new_image("web:9"));
    let size = json!({"resources": {"requests": {"storage": "2Gi"}}});
    let edit = Point::Revision(world.revision() + 1);
    world.patch(FILES, json!({"metadata": {"labels": {"a": "b"}}, "spec": size}));
    world.settle();

    let plan = world.plan_last_change(Options::default()).unwrap();
    let outcome = world.execute(&plan);
    assert_eq!(problems(&outcome), "");
    assert_has(format!("{:?}", outcome.differences), "it keeps its expanded size");
    assert_eq!(State::of(&mut world).pods, before.pods);

    let resumed = world.plan("persistentvolumeclaims/shop/files", &edit, Options::default());
    assert_has(resumed.unwrap_err(), "it keeps its expanded size");
}

#[test]
fn volumes_that_stay_terminating_are_not_a_success() {
    let (mut world, before) = with(one_database());
    world.remove(&[&volume_path(&before)]);

    let plan = world.plan_last_change(Options::default()).unwrap();
    assert_has(problems(&world.execute(&plan)), "comes back only with its claim");
}
