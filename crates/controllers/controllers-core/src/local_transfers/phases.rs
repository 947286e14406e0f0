//! Drives a change of owner through its [phases](Phase).
//!
//! The first volume of a move leads. Each phase is written to it, then to the others, and only then
//! acted on. So every volume knows how far a node may have got, and can [end](switch) by itself.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::ControlFlow::{Break, Continue};
use core::time::Duration;

use knarr_json_core::json;
use knarr_pod_api_core::volume_transfers::requests::{
    Holding, Mode, TransferRequest, TransferState,
};
use knarr_pod_api_core::volume_transfers::{
    Cause, Destination, MOVE_TO, Move, PROMOTE, Phase, Time,
};
use knarr_reconcile_core::{CachedObject, Ctx, InformerCache, Plan, Write};

use super::volume::{Volume, pods_of, prepare_request, send_request};
use super::{PODS, Step, ask, drain, node, require_ready, start, switch, targets};
use crate::facts::Pod;

/// The delay before a node is asked again. It waits a while itself before it answers.
const POLL: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_secs(1);
/// How long a move tolerates failures while its Pods run.
const PATIENCE: Duration = Duration::from_mins(10);
/// Likewise while they are stopped.
const DOWNTIME_PATIENCE: Duration = Duration::from_secs(60);
/// Progress is written at most this often.
const PROGRESS_INTERVAL_SECONDS: i64 = 2;

struct Driver<'a> {
    cache: &'a InformerCache,
    /// The leader first.
    volumes: Vec<Volume<'a>>,
    current: &'a Move,
    ctx: &'a Ctx<'a>,
}

pub(super) fn reconcile(
    cache: &InformerCache,
    volume: &Volume<'_>,
    current: &Move,
    ctx: &Ctx<'_>,
) -> Step {
    if current.volumes.first().is_none_or(|leader| leader != volume.name()) {
        return Continue(follow(cache, volume, current, ctx));
    }

    let volumes = current.volumes.iter().filter_map(|name| Volume::find(cache, name)).collect();
    let driver = Driver { cache, volumes, current, ctx };
    if current.phase < Phase::Switching {
        driver.check()?;
    }
    driver.update_followers()?;

    match current.phase {
        Phase::Preparing => driver.prepare(),
        Phase::Copying => driver.send(Mode::Ahead(current.id), Phase::Stopping),
        Phase::Stopping => {
            driver.stop_pods().map_continue(|()| driver.enter(driver.after_stopping()))
        }
        Phase::Finishing => {
            // A scheduler with a stale cache may have placed another.
            driver.stop_pods()?;
            driver.send(Mode::Final(current.id), Phase::Activating)
        }
        Phase::Activating => driver.activate(),
        _ => Continue(switch::succeed(cache, volume, current, ctx)),
    }
}

/// Ends the move of a volume other than the leader.
fn follow(cache: &InformerCache, volume: &Volume<'_>, current: &Move, ctx: &Ctx<'_>) -> Plan {
    if current.phase == Phase::Switching {
        return switch::succeed(cache, volume, current, ctx);
    }

    let leader = current.volumes.first().and_then(|name| Volume::find(cache, name));
    match leader.and_then(|it| it.state.last_move).filter(|it| it.id == current.id) {
        Some(it) if it.is_active() => Plan::none(),
        Some(it) if it.phase != Phase::Succeeded => {
            switch::abort(cache, volume, current, it.phase, it.message, ctx)
        }
        _ => switch::abort(
            cache,
            volume,
            current,
            Phase::Failed,
            "the move of its Pods' other volumes has ended".into(),
            ctx,
        ),
    }
}

impl Driver<'_> {
    fn leader(&self) -> &Volume<'_> {
        &self.volumes[0]
    }

    fn update(&self, changed: Move) -> Plan {
        Plan::writes(Vec::from_iter(
            (changed != *self.current).then(|| self.leader().record_move(changed)),
        ))
    }

    fn in_phase(&self, phase: Phase) -> Move {
        let since = Time(self.ctx.now);
        Move { phase, since, message: String::new(), failing_since: None, ..self.current.clone() }
    }

    fn enter(&self, phase: Phase) -> Plan {
        self.update(self.in_phase(phase))
    }

    fn end(&self, phase: Phase, why: impl Into<String>) -> Plan {
        switch::abort(self.cache, self.leader(), self.current, phase, why.into(), self.ctx)
    }

    /// Ends the move if it is no longer wanted or possible.
    fn check(&self) -> Step<()> {
        let Move { id, cause, phase, from, to, requested_on, .. } = self.current;
        let has_other_move =
            |it: &Volume<'_>| it.state.active_move().is_some_and(|it| it.id != *id);
        if self.volumes.len() < self.current.volumes.len()
            || self.volumes.iter().any(has_other_move)
        {
            return Break(
                self.end(Phase::Failed, "one of its volumes was deleted, or has another move"),
            );
        }
        if node(self.cache, to).is_none() {
            return Break(self.end(Phase::Failed, format!("node {to} was deleted")));
        }
        // An abort has begun, whose demotion would take the volume from its new owner.
        if switch::has_unused_copy(self.cache, self.leader(), self.current) {
            return Break(self.end(Phase::Failed, "it was aborted"));
        }
        if !cause.is_lossless()
            && *phase == Phase::Activating
            && self.current.failing_since.is_none()
        {
            return Continue(());
        }

        let request =
            |name| self.volumes.iter().find(|it| it.name() == requested_on)?.annotation(name);
        let is_wanted = match cause {
            Cause::Request => request(MOVE_TO) == Some(to),
            Cause::Promotion => request(PROMOTE).is_some(),
            Cause::Drain => {
                *phase > Phase::Stopping || node(self.cache, from).is_none_or(targets::is_cordoned)
            }
            Cause::OutOfService | Cause::Recovery => true,
        };
        let is_promoted = |it: &Volume<'_>| start::promotion_cause(self.cache, it).is_some();
        if !is_wanted {
            Break(self.end(Phase::Cancelled, "the request was withdrawn"))
        } else if self.volumes.iter().any(|it| it.claim(self.cache).is_none()) {
            Break(self.end(Phase::Cancelled, "a claim was deleted"))
        } else if cause.is_lossless()
            && *phase < Phase::Activating
            && self.volumes.iter().any(is_promoted)
        {
            Break(self.end(Phase::Cancelled, "the standby copy is promoted instead"))
        } else {
            Continue(())
        }
    }

    fn update_followers(&self) -> Step<()> {
        let Move { id, phase, .. } = *self.current;
        let is_behind = |it: &&Volume<'_>| {
            it.state.last_move.as_ref().is_none_or(|it| (it.id, it.phase) < (id, phase))
        };
        let behind = self.volumes[1..].iter().filter(is_behind);
        let writes: Vec<Write> = behind.map(|it| it.record_move(self.current.clone())).collect();
        if writes.is_empty() { Continue(()) } else { Break(Plan::writes(writes)) }
    }

    /// Notes a failure, and ends the move if it lasts.
    fn failed(&self, message: String, is_lasting: bool) -> Plan {
        let Move { cause, phase, failing_since, .. } = *self.current;
        let since = failing_since.unwrap_or(Time(self.ctx.now));
        let patience = if phase == Phase::Copying { PATIENCE } else { DOWNTIME_PATIENCE };
        let has_lasted = self.ctx.now.duration_since(since.0).unsigned_abs() >= patience;

        // The copy of a promotion may be the only one, so its activation is tried until it is
        // withdrawn.
        let may_give_up = cause.is_lossless() || phase < Phase::Activating;
        if may_give_up && (is_lasting || has_lasted) {
            return self.end(Phase::Failed, message);
        }
        // The write runs this key again at once, so a message that differs each time must not
        // count.
        let is_noted = failing_since.is_some() && self.ctx.soft_state.is_none();
        let noted = Move { message, failing_since: Some(since), ..self.current.clone() };
        if is_noted { Plan::none() } else { self.update(noted) }.again_after(RETRY)
    }

    /// The plan for an answer that does not end the phase.
    fn wait(&self, state: TransferState) -> Plan {
        let (sent_bytes, total_bytes) = match state {
            TransferState::Pending { sent_bytes, total_bytes } => (sent_bytes, total_bytes),
            TransferState::Failed { message, is_lasting } => {
                return self.failed(message, is_lasting);
            }
            _ => return self.failed("a node sent an unexpected answer".into(), true),
        };

        let second = self.ctx.now.as_second();
        let written_at = self.ctx.soft_state.and_then(|it| it.as_i64());
        let mut progress = Move { sent_bytes, total_bytes, ..self.current.clone() };
        if sent_bytes > 0 && self.current.phase == Phase::Copying {
            (progress.message, progress.failing_since) = (String::new(), None);
        }

        let (plan, written_at) =
            match written_at.filter(|at| (second - at).abs() < PROGRESS_INTERVAL_SECONDS) {
                Some(at) => (Plan::none(), at),
                None => (self.update(progress), second),
            };
        Plan { soft_state: Some(written_at.into()), ..plan.again_after(POLL) }
    }

    fn prepare(&self) -> Step {
        let to = &self.current.to;
        let holdings =
            match ask(self.cache, to, &prepare_request(self.cache, &self.volumes, to), self.ctx)? {
                TransferState::Holdings(holdings) => holdings,
                other => return Continue(self.wait(other)),
            };
        switch::recover(self.cache, &self.volumes, to, &holdings, self.ctx)?;

        Continue(match self.prepared(&holdings) {
            Ok(prepared) => self.update(prepared),
            Err(why) => self.failed(why, true),
        })
    }

    /// The move in its next phase, with the answer of the new owner.
    fn prepared(&self, holdings: &BTreeMap<String, Holding>) -> Result<Move, String> {
        let Move { cause, from, to, copied_at, .. } = self.current;
        if cause.is_lossless() {
            require_ready(self.cache, from)
                .map_err(|why| format!("{why}: a move needs it, and a promotion does not"))?;
        }

        let mut next =
            self.in_phase(if cause.is_lossless() { Phase::Copying } else { Phase::Stopping });
        for volume in &self.volumes {
            let holding = volume.holding_in(holdings)?;
            let destination =
                Destination { path: holding.path.clone(), epoch: volume.state.epoch + 1 };
            next.destinations.insert(volume.name().into(), destination);
        }
        if cause.is_lossless() {
            return Ok(next);
        }

        let mut times = next.destinations.keys().map(|name| holdings[name].copied_at);
        next.copied_at = times.next().flatten();
        if next.copied_at < *copied_at || times.any(|time| time != next.copied_at) {
            return Err(format!(
                "node {to} lacks a copy of one instant that is as recent as announced"
            ));
        }
        Ok(next)
    }

    fn send(&self, mode: Mode, next: Phase) -> Step {
        let Move { from, to, .. } = self.current;
        if let Err(why) = require_ready(self.cache, to) {
            return Continue(self.failed(why, false));
        }

        Continue(match ask(self.cache, from, &send_request(&self.volumes, to, mode), self.ctx)? {
            TransferState::Done { copied_at, sent_bytes } => self.update(Move {
                copied_at,
                sent_bytes,
                total_bytes: sent_bytes,
                ..self.in_phase(next)
            }),
            TransferState::Holdings(holdings) => {
                switch::recover(self.cache, &self.volumes, from, &holdings, self.ctx)?;
                self.failed(format!("node {from} sent an invalid answer"), true)
            }
            other => self.wait(other),
        })
    }

    fn after_stopping(&self) -> Phase {
        if self.current.cause.is_lossless() { Phase::Finishing } else { Phase::Activating }
    }

    /// Continues once no Pod of the old owner uses the volumes.
    fn stop_pods(&self) -> Step<()> {
        let Move { cause, from, .. } = self.current;
        let mut pods = pods_of(self.cache, &self.volumes);
        pods.retain(|pod| *Pod::of(pod).node == **from);

        let is_owner_ready = require_ready(self.cache, from);
        if !cause.is_lossless() {
            let writes: Vec<Write> =
                pods.iter().filter_map(|pod| switch::stop(self.cache, pod)).collect();
            let has_stopped = writes.is_empty() && (pods.is_empty() || is_owner_ready.is_err());
            return if has_stopped { Continue(()) } else { Break(Plan::writes(writes)) };
        }

        if pods.is_empty() {
            return Continue(());
        }
        if let Err(why) = is_owner_ready.and_then(|()| require_ready(self.cache, &self.current.to))
        {
            return Break(self.failed(why, false));
        }
        if let Err(why) = pods.iter().try_for_each(|pod| self.check_evictable(pod)) {
            return Break(self.failed(why, true));
        }
        pods.retain(|pod| !pod.meta.deleting());
        Break(self.evict(&pods))
    }

    /// Fails for a Pod whose eviction would be pointless, or has taken too long.
    fn check_evictable(&self, pod: &CachedObject) -> Result<(), String> {
        let Move { since: Time(since), from, message, .. } = self.current;
        start::require_controller(pod)?;
        if pod
            .meta
            .creation_timestamp
            .is_some_and(|at| at.duration_since(*since) > switch::SCHEDULER_LAG)
        {
            return Err(format!(
                "Pod {} was created on node {from} again: remove nodeName from its template",
                pod.key
            ));
        }

        let grace = pod.field(&["metadata", "deletionGracePeriodSeconds"]).as_u64().unwrap_or(0);
        if self.ctx.now.duration_since(*since).unsigned_abs()
            >= PATIENCE.saturating_add(Duration::from_secs(grace))
        {
            return Err(format!("Pod {} has not stopped in time. {message}", pod.key)
                .trim_end()
                .into());
        }
        Ok(())
    }

    fn evict(&self, pods: &[&CachedObject]) -> Plan {
        if let Some(why) = self.ctx.refused.filter(|_| !pods.is_empty()) {
            let message = format!("failed to evict a Pod: {why}");

            if message != self.current.message {
                return self.update(Move { message, ..self.current.clone() });
            }
        }

        let eviction = |pod: &&CachedObject| Write::Post {
            resource: PODS,
            object: (*pod.key).clone(),
            subresource: "eviction",
            body: json!({"apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": pod.key.name, "namespace": pod.key.namespace},
                "deleteOptions": {"preconditions": {"uid": pod.meta.uid}}}),
        };
        let holds = pods.iter().filter_map(|pod| drain::hold(pod)).collect();
        Plan::writes(holds).then(pods.iter().map(eviction).collect()).again_after(RETRY)
    }

    fn activate(&self) -> Step {
        let Move { to, destinations, copied_at, .. } = self.current;
        let Some(copied_at) = *copied_at else {
            return Continue(self.failed("the old owner has not confirmed the copy".into(), true));
        };

        let epochs = destinations.iter().map(|(name, it)| (name.clone(), it.epoch)).collect();
        Continue(
            match ask(self.cache, to, &TransferRequest::Activate { epochs, copied_at }, self.ctx)? {
                TransferState::Done { .. } => self.enter(Phase::Switching),
                other => self.wait(other),
            },
        )
    }
}
