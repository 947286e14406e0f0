//! Runs a plan's steps in rounds, until all have ended or the time is up.
//!
//! A step that must wait does not hold up the others, unless its [`Stage`] says so: it may be
//! waiting for a webhook that a later step brings back.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_history_core::is_terminating;

use crate::api::{Api, StepError, get};
use crate::kinds::Stage;
use crate::owned_claims::OwnedClaims;
use crate::plan::{Action, NOT_PRUNED, Plan, about};
use crate::task::{TERMINATING, Task};

const BLOCKED: &str = "not attempted: it needs its Namespace, CRD, claims and NetworkPolicies";

/// Carries out a plan. Returns what was not brought back, including [`Plan::problems`].
pub async fn execute(api: &mut impl Api, plan: &Plan) -> BTreeSet<String> {
    let mut problems = plan.problems.clone();
    if let Err(why) = await_deletion(api, plan).await {
        problems.insert(about(&plan.target, &why));
        return problems;
    }

    // A Namespace or CRD takes its contents with it. If they were deleted first, they would be lost
    // even if its deletion is refused, and an undo of that deletion would bring it back empty.
    let is_cascading = plan.deletes_container();
    let steps = plan.steps.iter().filter(|step| !is_cascading || step.object == plan.target);

    let tasks = steps.map(|step| Task::new(plan, step));
    let (deletions, tasks): (Vec<_>, Vec<_>) =
        tasks.partition(|task| task.step.stage == Stage::Deletion);
    let done = run_rounds(api, tasks, &mut problems).await;

    // Dependents were created first, and their owners exist now.
    let (unlinked, mut done): (Vec<_>, Vec<_>) = done.into_iter().partition(Task::lacks_owners);
    done.extend(run_rounds(api, unlinked, &mut problems).await);

    // A claim may have been adopted since the preview.
    problems.extend(OwnedClaims::read(api, plan).await.problems);

    // An object that was not taken back may still need the newer ones.
    if problems.is_empty() {
        run_rounds(api, deletions, &mut problems).await;
    } else {
        problems.extend(deletions.iter().map(|task| about(&task.step.object, NOT_PRUNED)));
    }

    problems.extend(done.iter().flat_map(Task::losses));
    problems
}

/// Waits until a terminating target is gone. Its finalizers would delete what is restored earlier.
async fn await_deletion(api: &mut impl Api, plan: &Plan) -> Result<(), String> {
    let is_recreated = plan
        .steps
        .iter()
        .any(|step| step.object == plan.target && matches!(step.action, Action::Recreate { .. }));
    if !is_recreated {
        return Ok(());
    }

    loop {
        let why = match get(api, plan.target.path()).await.map_err(StepError::from) {
            Ok(live) if is_terminating(&live) => String::from(TERMINATING),
            Ok(_) => return Ok(()),
            Err(StepError::Transient(why)) => why,
            Err(StepError::Permanent(why)) => return Err(why),
        };
        if !api.pause(&about(&plan.target, &why)).await {
            return Err(why);
        }
    }
}

/// Returns the tasks that completed, and adds the others to `problems`.
async fn run_rounds<'a>(
    api: &mut impl Api,
    mut pending: Vec<Task<'a>>,
    problems: &mut BTreeSet<String>,
) -> Vec<Task<'a>> {
    let mut done = Vec::new();
    let mut failed = BTreeSet::<Stage>::new();

    loop {
        let mut incomplete = BTreeSet::<Stage>::new();
        let mut waits = Vec::new();

        for mut task in core::mem::take(&mut pending) {
            let step = task.step;
            let result = if failed.iter().any(|stage| stage.blocks(step.stage)) {
                Err(StepError::Permanent(BLOCKED.into()))
            } else if incomplete.iter().any(|stage| stage.blocks(step.stage)) {
                Err(StepError::Transient(BLOCKED.into()))
            } else {
                task.attempt(api).await
            };

            // Only an object that is missing holds others back.
            let missing = task.is_missing().then_some(step.stage);
            match result {
                Ok(()) => done.push(task),
                Err(StepError::Transient(why)) => {
                    waits.push(about(&step.object, &why));
                    incomplete.extend(missing);
                    pending.push(task);
                }
                Err(StepError::Permanent(why)) => {
                    problems.insert(about(&step.object, &why));
                    failed.extend(missing);
                }
            }
        }

        let Some(first) = waits.first() else { return done };
        if !api.pause(first).await {
            problems.extend(waits);
            return done;
        }
    }
}
