//! Parses the state of a systemd unit, and decides when a restart has succeeded or failed.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use core::time::Duration;

use crate::Error;

/// The unit of a control plane without a node.
pub const SERVER: &str = "knarr-server.service";
/// The unit of a node without a control plane.
pub const AGENT: &str = "knarr-agent.service";
/// The installer's units, in the order of their restarts: servers before nodes.
pub const UNITS: [&str; 3] = ["knarr.service", SERVER, AGENT];
/// The properties that [`Unit::parse`] reads.
pub const PROPERTIES: &str = "ActiveState,SubState,InvocationID,MainPID,ExecStart,StatusText";
/// A service must stay ready this long, so that a crash right after its start is noticed.
const STABLE_FOR: Duration = Duration::from_secs(5);
/// A service that has exited this often has failed, whatever time is left.
const MAX_EXITS: usize = 3;

/// The state of a unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unit {
    /// Differs for each start.
    pub invocation: String,
    /// The main process, or 0.
    pub pid: i32,
    /// The program of `ExecStart`.
    pub program: String,
    state: String,
    sub_state: String,
    status: String,
}

impl Unit {
    /// Parses the output of `systemctl show`.
    pub fn parse(text: &str) -> Self {
        let property = |name: &str| {
            let mut values = text.lines().filter_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            values.next().unwrap_or_default()
        };
        let program = property("ExecStart").strip_prefix("{ path=").unwrap_or_default();

        Self {
            invocation: property("InvocationID").to_owned(),
            pid: property("MainPID").parse().unwrap_or_default(),
            program: program.split(" ; ").next().unwrap_or_default().to_owned(),
            state: property("ActiveState").to_owned(),
            sub_state: property("SubState").to_owned(),
            status: property("StatusText").to_owned(),
        }
    }

    /// Whether it runs, or systemd is trying to start it.
    pub fn is_started(&self) -> bool {
        matches!(&*self.state, "active" | "activating" | "reloading")
    }

    /// Fails unless it has reported readiness.
    pub fn check_active(&self) -> Result<(), Error> {
        match (&*self.state, &*self.status) {
            ("active", _) => Ok(()),
            (state, "") => Err(Error(format!("it is {state} ({})", self.sub_state))),
            (_, status) => Err(Error(status.to_owned())),
        }
    }

    fn has_exited(&self) -> bool {
        self.sub_state.starts_with("auto-restart")
    }
}

/// Follows a unit from the request to restart it.
#[derive(Debug)]
pub struct Restart {
    old_invocation: String,
    limit: Duration,
    exited: BTreeSet<String>,
    /// The invocation that is ready, and the time since which it is.
    ready: Option<(String, Duration)>,
}

impl Restart {
    /// `before` is the unit's state before the request; `limit` is the time to become ready.
    pub fn new(before: &Unit, limit: Duration) -> Self {
        let old_invocation = before.invocation.clone();
        Self { old_invocation, limit, exited: BTreeSet::new(), ready: None }
    }

    /// Returns the outcome, or `None` to keep polling. `health` is the result of all readiness
    /// checks, and `now` the time since the request.
    pub fn observe(
        &mut self,
        now: Duration,
        unit: &Unit,
        health: Result<(), Error>,
    ) -> Option<Result<(), Error>> {
        let is_new = unit.invocation != self.old_invocation;
        let health = if is_new { health } else { Err(Error("it has not restarted".to_owned())) };

        // Success needs one invocation to stay healthy for `STABLE_FOR`.
        let previously_ready =
            self.ready.take().filter(|(invocation, _)| *invocation == unit.invocation);
        let Err(error) = health else {
            let ready_since = previously_ready.map_or(now, |(_, ready_since)| ready_since);
            self.ready = Some((unit.invocation.clone(), ready_since));
            return (now >= ready_since + STABLE_FOR).then_some(Ok(()));
        };

        if is_new && unit.has_exited() {
            self.exited.insert(unit.invocation.clone());
        }

        let failure = if is_new && unit.state == "failed" {
            "failed".to_owned()
        } else if self.exited.len() >= MAX_EXITS {
            format!("exited {MAX_EXITS} times")
        } else if now >= self.limit {
            format!("is not ready after {} s", self.limit.as_secs())
        } else {
            return None;
        };
        Some(Err(Error(format!("{failure}: {error}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes one state per second, each `INVOCATION:SUB_STATE`. The old invocation is 0.
    fn outcome(states: &str) -> Option<(usize, Result<(), Error>)> {
        let unit = |text: &str| {
            let (invocation, sub_state) = text.split_once(':').unwrap();
            let state = match sub_state {
                "running" => "active",
                "failed" => "failed",
                _ => "activating",
            };
            let lines = format!("ActiveState={state}\nSubState={sub_state}");
            Unit::parse(&format!("InvocationID={invocation}\n{lines}"))
        };

        let mut restart = Restart::new(&unit("0:running"), Duration::from_secs(8));
        let last = states.rsplit(' ').next().unwrap();
        let states = states.split(' ').chain([last; 20]).map(unit);
        states.enumerate().find_map(|(second, unit)| {
            let now = Duration::from_secs(second as u64);
            Some((second, restart.observe(now, &unit, unit.check_active())?))
        })
    }

    fn failure(second: usize, why: &str) -> Option<(usize, Result<(), Error>)> {
        Some((second, Err(Error(why.to_owned()))))
    }

    #[test]
    fn output_of_systemctl_is_parsed() {
        let unit = Unit::parse(
            "MainPID=7\nStatusText=a=b\nExecStart={ path=/opt/my apps/bin/knarr ; argv[]=knarr up \
             ; ignore_errors=no }\nActiveState=activating\nSubState=start\nInvocationID=ab\n",
        );
        assert_eq!((unit.pid, &*unit.program), (7, "/opt/my apps/bin/knarr"));
        assert!(unit.is_started() && !Unit::parse("ActiveState=inactive").is_started());
        assert_eq!(unit.check_active(), Err(Error("a=b".to_owned())));
    }

    #[test]
    fn restart_succeeds_once_one_new_process_has_stayed_ready() {
        assert_eq!(outcome("0:running 1:start 1:running"), Some((7, Ok(()))));
        assert_eq!(outcome("1:running 1:running 2:running"), Some((7, Ok(()))));
        assert_eq!(
            outcome("1:auto-restart 1:auto-restart 1:auto-restart 2:running"),
            Some((8, Ok(())))
        );
    }

    #[test]
    fn old_process_never_counts_as_ready() {
        assert_eq!(
            outcome("0:running"),
            failure(8, "is not ready after 8 s: it has not restarted")
        );
    }

    #[test]
    fn restart_fails_after_repeated_exits_or_at_the_time_limit() {
        let crashing = "1:running 1:auto-restart 2:auto-restart 3:auto-restart";
        assert_eq!(
            outcome(crashing),
            failure(3, "exited 3 times: it is activating (auto-restart)")
        );
        assert_eq!(outcome("1:failed"), failure(0, "failed: it is failed (failed)"));
        let why = "is not ready after 8 s: it is activating (start)";
        assert_eq!(outcome("1:start"), failure(8, why));
    }
}
