//! Tells systemd's restarts from its stops. Both send SIGTERM.
//!
//! Rejected: `RestartKillSignal=`. An upgrade installs the unit before it restarts the earlier
//! release, which that signal would kill.

use alloc::vec::Vec;

/// The system service that a process is in, from its `/proc/PID/cgroup`.
pub fn unit_of(cgroups: &str) -> Option<&str> {
    let path_after = |marker| cgroups.lines().find_map(|line| Some(line.split_once(marker)?.1));
    let path = path_after(":name=systemd:").or_else(|| path_after("0::"))?;

    let unit = path.split('/').find(|name| !name.is_empty() && !name.ends_with(".slice"))?;
    (unit.ends_with(".service") && !unit.starts_with("user@")).then_some(unit)
}

/// Whether the output of `systemctl list-jobs` has a restart of the unit, or a start. SIGTERM
/// during a start is its timeout, which a new start follows; a stop would replace that job.
pub fn is_restarting(jobs: &str, unit: &str) -> bool {
    jobs.lines().any(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        matches!(columns[..], [_, name, "restart" | "start", ..] if name == unit)
    })
}

/// Whether the output of `systemctl show --property ActiveState,SubState,Job` is of a unit that
/// does not run, and that nothing is about to start.
pub fn is_stopped(properties: &str) -> bool {
    let has_any = |lines: [&str; 2]| properties.lines().any(|line| lines.contains(&line));

    has_any(["ActiveState=inactive", "ActiveState=failed"])
        && has_any(["SubState=dead", "SubState=failed"])
        && has_any(["Job=", "Job=0"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_system_service_is_a_unit() {
        for (cgroups, unit) in [
            ("0::/system.slice/knarr.service\n", Some("knarr.service")),
            ("2:cpu:/\n1:name=systemd:/system.slice/k.service\n0::/\n", Some("k.service")),
            ("0::/user.slice/user-0.slice/session-1.scope\n", None),
            ("0::/user.slice/user-1000.slice/user@1000.service/app.slice/knarr.service\n", None),
            ("0::/\n", None),
        ] {
            assert_eq!(unit_of(cgroups), unit, "{cgroups}");
        }
    }

    #[test]
    fn stop_job_is_no_restart() {
        let jobs = "71 knarr.service       stop    running\n72 knarr-agent.service restart running";

        assert!(!is_restarting(jobs, "knarr.service"));
        assert!(is_restarting(jobs, "knarr-agent.service"));
        assert!(is_restarting("73 knarr.service start running", "knarr.service"));
    }

    #[test]
    fn unit_between_two_runs_is_not_stopped() {
        assert!(is_stopped("ActiveState=inactive\nSubState=dead\nJob=\n"));
        assert!(!is_stopped("ActiveState=inactive\nSubState=dead\nJob=72\n"));
        assert!(!is_stopped("ActiveState=activating\nSubState=auto-restart\nJob=\n"));
        assert!(!is_stopped(""));
    }
}
