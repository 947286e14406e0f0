//! Generates an application, makes one mistake with one command, lets others edit, and undoes.
//!
//! `KNARR_SEEDS` sets the number of seeds; `KNARR_SEED` runs one and prints its log.

use knarr_json_core::json;
use knarr_test_runner::seeds;
use knarr_undo_core::{Options, Point};

use super::application::{
    Application, CLAIMS, DB, MANIFESTS, Rollout, SETTINGS, SHOP, State, WEB, new_image,
};
use super::machine::MISSING_IMAGE;
use super::{Log, World};
use crate::server::finish;

const JOE: &str = "joe system:masters";
const UNRELATED: &str = "/api/v1/namespaces/default";
const MAX_REFUSED_PERCENT: usize = 5;
/// Fewer seeds do not show a rate.
const SEEDS_FOR_A_RATE: usize = 200;

#[derive(Clone, Copy, Debug)]
enum Mistake {
    DeleteNamespace,
    /// `kubectl delete -f`, or `helm uninstall`.
    DeleteManifests,
    /// `kubectl apply --prune` with some files missing.
    Prune,
    DeleteDatabase,
    DeleteDatabaseAndClaims,
    DeleteWeb,
    ScaleDatabaseDown,
    ScaleWebDown,
    /// `kubectl apply` with a wrong setting, a wrong image and a new object.
    BadApply,
    /// A database image that does not start.
    BadDatabaseImage,
}

const MISTAKES: [Mistake; 10] = [
    Mistake::DeleteNamespace,
    Mistake::DeleteManifests,
    Mistake::Prune,
    Mistake::DeleteDatabase,
    Mistake::DeleteDatabaseAndClaims,
    Mistake::DeleteWeb,
    Mistake::ScaleDatabaseDown,
    Mistake::ScaleWebDown,
    Mistake::BadApply,
    Mistake::BadDatabaseImage,
];

impl Mistake {
    /// Returns the object by which a user might undo it, instead of by the change.
    fn make(self, world: &mut World, app: &Application) -> Option<&'static str> {
        let mut deleted = Vec::new();
        let mut target = None;

        match self {
            Self::DeleteNamespace => {
                (deleted, target) = (vec![SHOP.into()], Some("namespaces//shop"))
            }
            Self::DeleteManifests => {
                deleted.extend(world.random.one_in(2).then(|| SHOP.into()));
                deleted.extend(MANIFESTS.map(String::from));
            }
            Self::Prune => {
                let first = world.random.index(MANIFESTS.len());
                deleted.extend(MANIFESTS[first..].iter().map(|path| String::from(*path)));
            }
            Self::DeleteDatabase | Self::DeleteDatabaseAndClaims => {
                (deleted, target) = (vec![DB.into()], Some("statefulsets.apps/shop/db"));
                if matches!(self, Self::DeleteDatabaseAndClaims) {
                    deleted.extend((0..app.db_replicas).map(|it| format!("{CLAIMS}/data-db-{it}")));
                }
            }
            Self::DeleteWeb => {
                (deleted, target) = (vec![WEB.into()], Some("deployments.apps/shop/web"))
            }
            // A stuck rollout has that image already.
            Self::BadDatabaseImage if app.db_rollout != Rollout::Stuck => {
                world.patch(DB, new_image(MISSING_IMAGE))
            }
            Self::ScaleDatabaseDown | Self::BadDatabaseImage => {
                let replicas = world.random.index(app.db_replicas);
                world.patch(DB, json!({"spec": {"replicas": replicas}}));
            }
            Self::ScaleWebDown => {
                let replicas = world.random.index(app.web_replicas);
                world.patch(WEB, json!({"spec": {"replicas": replicas}}));
            }
            Self::BadApply => {
                world.patch(SETTINGS, json!({"data": {"host": "wrong"}}));
                world.patch(WEB, new_image(MISSING_IMAGE));
                let extra = json!({"apiVersion": "v1", "kind": "ConfigMap"});
                world.apply(&format!("{SHOP}/configmaps/extra"), extra);
            }
        }

        while let Some(path) = world.random.remove(&mut deleted) {
            world.delete(&path);
            world.run_briefly();
        }
        target
    }
}

/// Labels an object elsewhere, and those of the application that are left. Returns their paths.
fn let_others_edit(world: &mut World) -> Vec<&'static str> {
    let is_alive = |world: &mut World, path| {
        let object = world.get(path);
        !object.is_null() && object["metadata"]["deletionTimestamp"].is_null()
    };

    let mut paths = vec![UNRELATED];
    if is_alive(world, SHOP) {
        paths.extend(MANIFESTS.into_iter().filter(|path| is_alive(world, path)));
    }
    for path in &paths {
        world.patch_as(JOE, path, json!({"metadata": {"labels": {"edited-by": "joe"}}}));
    }
    paths
}

/// Returns whether the undo was refused or incomplete, if all data still existed.
fn run(seed: u64) -> Option<bool> {
    let keeps_volumes = !seed.is_multiple_of(10);
    let mut world = World::new(seed, keeps_volumes);
    let app = Application::draw(&mut world.random);
    app.install(&mut world);
    let before = State::of(&mut world);

    let mistake = MISTAKES[world.random.index(MISTAKES.len())];
    Log.line(format_args!("{app:?} {mistake:?}"));
    let target = mistake.make(&mut world, &app).filter(|_| world.random.one_in(2));
    // Some users notice at once. A Pod with the bad image would then seem to be the undo's.
    // A stuck rollout that is scaled down moves on to the Pods that are left.
    let spreads_bad_image = matches!(
        (mistake, app.db_rollout),
        (Mistake::BadDatabaseImage, _) | (Mistake::ScaleDatabaseDown, Rollout::Stuck)
    );
    if !world.random.one_in(4) || spreads_bad_image {
        world.settle();
    }
    let edited = let_others_edit(&mut world);

    let undo_began = world.revision();
    let options = Options { prune: matches!(mistake, Mistake::BadApply), overwrite: false };
    let plan = match target {
        Some(object) => world.plan(object, &Point::LastEdit, options),
        None => world.plan_last_change(options),
    };
    let mut outcome = plan.map(|plan| world.execute(&plan));
    if let (Mistake::BadDatabaseImage, Ok(outcome)) = (mistake, &mut outcome) {
        finish(outcome.restart(&mut world, "2026-01-01T01:00:00Z"));
    }
    // If a round's only write has met a conflict, its retry comes in the next.
    world.settle();
    world.settle();

    let context = format!("{app:?} {mistake:?} {target:?}: {outcome:?}");
    let is_refused =
        outcome.as_ref().map_or(true, |it| !it.problems.is_empty() || !it.unready.is_empty());
    if is_refused && keeps_volumes {
        eprintln!("seed {seed}: {context}");
    } else if !is_refused {
        assert_eq!(State::of(&mut world), before, "{context}");
        assert!(outcome.unwrap().differences.is_empty(), "{context}");
        assert!(world.get(&format!("{SHOP}/configmaps/extra")).is_null(), "{context}");
    }

    before.assert_nothing_else_started(&world, undo_began);
    for path in edited {
        assert_eq!(world.get(path)["metadata"]["labels"]["edited-by"], "joe", "{path} {context}");
    }
    keeps_volumes.then_some(is_refused)
}

#[test]
fn undo_restores_volumes_versions_and_objects_or_names_the_difference() {
    let mut results = Vec::new();
    seeds::for_each(12, |seed| results.extend(run(seed)));

    let refused = results.iter().filter(|is_refused| **is_refused).count();
    eprintln!("{refused} of {} undos were refused although the data existed", results.len());
    assert!(seeds::selected().is_some() || refused < results.len() / 2);
    assert!(
        results.len() < SEEDS_FOR_A_RATE || refused * 100 <= results.len() * MAX_REFUSED_PERCENT
    );
}
