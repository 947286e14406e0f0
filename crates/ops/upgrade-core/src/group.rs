//! Judges the status of a Raft group, as `knarr sites -o json` prints it, around a restart of the
//! member that reported it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::Error;

fn members(status: &Value) -> impl Iterator<Item = &Value> {
    status["members"].as_array().into_iter().flatten()
}

fn is_own(status: &Value, member: &Value) -> bool {
    member["name"] == status["here"]["member"]
}

fn is_healthy(member: &Value) -> bool {
    let is_in_sync = member["leads"] == true || member["late"] == false;
    is_in_sync && member["unreachable"] != true && member["alarm"] != "corrupt"
}

/// Fails unless the group has a leader, and this member has caught up with it.
pub fn check_member(status: &Value) -> Result<(), Error> {
    if status["leader"].is_null() {
        return Err(Error("the group has no leader".to_owned()));
    }
    match members(status).any(|member| is_own(status, member) && is_healthy(member)) {
        true => Ok(()),
        false => Err(Error("this member is not in sync with the leader".to_owned())),
    }
}

/// Fails if the group needs this member for its quorum because another one is down. A group of one
/// or two always needs it, and one without a leader has no quorum to lose.
pub fn check_quorum(status: &Value) -> Result<(), Error> {
    let has_vote = |member: &&Value| member["role"] == "voter" || member["role"] == "witness";
    let voters: Vec<_> = members(status).filter(has_vote).collect();
    let others = voters.iter().filter(|member| !is_own(status, member));
    let (healthy, down): (Vec<&Value>, Vec<&Value>) = others.partition(|it| is_healthy(it));
    if status["leader"].is_null() || down.is_empty() || healthy.len() > voters.len() / 2 {
        return Ok(());
    }

    let down: Vec<_> = down.iter().filter_map(|member| member["name"].as_str()).collect();
    Err(Error(format!(
        "restarting this member would lose the group's quorum; not in sync: {}. Upgrade one \
         server at a time, and see `knarr sites`",
        down.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    /// A letter per member: voter, witness or follower, in upper case if it is late. The first
    /// member reports.
    fn status(members: &str) -> Value {
        let members = members.chars().enumerate().map(|(at, letter)| {
            let role = match letter.to_ascii_lowercase() {
                'v' => "voter",
                'w' => "witness",
                _ => "follower",
            };
            json!({"name": format!("m{at}"), "role": role, "late": letter.is_uppercase()})
        });
        let members: Vec<_> = members.collect();
        json!({"leader": "m1", "version": 3, "members": members, "here": {"member": "m0"}})
    }

    #[test]
    fn restart_is_refused_if_a_failed_member_makes_it_lose_the_quorum() {
        for members in ["v", "vv", "vvv", "vvw", "Vvv", "vvvvV", "vvvF", "fvvV"] {
            assert_eq!(check_quorum(&status(members)), Ok(()), "{members}");
        }
        for members in ["vvV", "vvW", "vvVf", "vvvV", "vvvVV"] {
            assert!(check_quorum(&status(members)).is_err(), "{members}");
        }
    }

    #[test]
    fn unreachable_or_corrupt_member_does_not_count() {
        for (key, value) in [("unreachable", json!(true)), ("alarm", json!("corrupt"))] {
            let mut status = status("vvv");
            status["members"][2][key] = value;
            assert!(check_quorum(&status).unwrap_err().0.contains("not in sync: m2."), "{key}");
        }
    }

    #[test]
    fn member_is_ready_once_it_has_caught_up_with_a_leader() {
        assert_eq!(check_member(&status("vvV")), Ok(()));
        assert!(check_member(&status("Vvv")).is_err());
        let mut leaderless = status("vvv");
        leaderless["leader"] = Value::Null;
        assert!(check_member(&leaderless).is_err());
    }
}
