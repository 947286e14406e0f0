//! `knarr sites remove` and `demote`: show the effect on quorum, then take away a member's vote. A
//! removal also revokes its default tokens.

use std::path::Path;

use clap::Args;
use knarr_client::Client;
use knarr_diagnosis_core::sites::address;
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_membership::socket::Request;
use knarr_membership::{default_tokens, server_token};
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;

use crate::commands::sites::member::{ask, check_refusal};

/// Flags of `knarr sites remove` and `knarr sites demote`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RemoveFlags {
    /// Name or ID of the member, as `knarr sites` lists it.
    #[arg(value_name = "MEMBER")]
    member: String,
    #[command(flatten)]
    confirm: ConfirmFlags,
}

/// Prints the effect on quorum, asks for confirmation, and removes the member.
pub(crate) async fn run(data: &Path, flags: &RemoveFlags) -> Result<(), Fatal> {
    let report = ask(data, Request::Sites, "").await?;
    check_refusal(&report)?;
    let (id, effect) = plan(&report, &flags.member, Request::Remove).map_err(Fatal)?;

    let tokens = tokens(data, &report, id).await;
    let token_effect = match &tokens {
        Ok(None) => String::new(),
        Ok(Some((_, ids))) if ids.is_empty() => {
            "\nNo default token is recorded for it: check `knarr token list`.".to_owned()
        }
        Ok(Some((_, ids))) => format!("\nRevokes its default tokens: {}.", ids.join(", ")),
        // The removal may be what repairs the API.
        Err(error) => {
            format!("\nWARNING: its tokens stay valid; use `knarr token revoke`: {error}")
        }
    };

    if !flags.confirm.confirm(&(effect + &token_effect), Unattended::Refuse)? {
        return Ok(());
    }

    // Revoke the tokens first, because a server that removes itself can no longer write.
    let revoked = match tokens {
        Ok(Some((client, ids))) => revoke_tokens(&client, &ids).await,
        Ok(None) => Ok(()),
        Err(error) => Err(error.to_string()),
    };

    check_refusal(&ask(data, Request::Remove, id).await?)?;
    println!(
        "Removed {}. Stop its process; its data directory is unchanged.\n\
         To undo it, move its DATA_DIR/store away and start it with --join, or after `etcdctl \
         member add` with --initial-cluster-state=existing.",
        flags.member
    );
    revoked.map_err(|cause| {
        Fatal(format!("its tokens stay valid ({cause}): remove them with `knarr token revoke`"))
    })
}

/// Tries every token, and fails with the causes for those that stay valid.
async fn revoke_tokens(client: &Client, ids: &[String]) -> Result<(), String> {
    let mut failures = Vec::new();
    for id in ids {
        match server_token::revoke(client, id).await {
            Ok(_) => println!("Revoked token {id}."),
            Err(error) => failures.push(format!("{id}: {error}")),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

/// Prints the effect on quorum, asks for confirmation, and demotes a voter to a follower.
pub(crate) async fn demote(data: &Path, flags: &RemoveFlags) -> Result<(), Fatal> {
    let report = ask(data, Request::Sites, "").await?;
    check_refusal(&report)?;
    let (id, effect) = plan(&report, &flags.member, Request::Demote).map_err(Fatal)?;
    if flags.confirm.confirm(&effect, Unattended::Refuse)? {
        check_refusal(&ask(data, Request::Demote, id).await?)?;
        println!(
            "{} is a follower. Restart it, so that its controllers and scheduler stop.\n\
             To undo it, remove it and join it again without --follower.",
            flags.member
        );
    }
    Ok(())
}

/// A client, and the IDs of a member's default tokens; `None` for a witness and for `knarr etcd`.
async fn tokens(
    data: &Path,
    report: &Value,
    id: &str,
) -> Result<Option<(Client, Vec<String>)>, Fatal> {
    let mut members = report["members"].as_array().into_iter().flatten();
    let member = members.find(|it| it["id"] == id && it["role"] != "witness");
    let file = knarr_os::paths::kubeconfig(data);
    let Some(member) = member.filter(|_| file.exists()) else { return Ok(None) };
    let client = Client::connect(&Kubeconfig::read(&file)?)?;
    let ids = default_tokens::of_member(&client, &address(member)).await?;
    Ok(Some((client, ids)))
}

/// The id of the member, and the effect of its removal or demotion.
fn plan<'a>(
    report: &'a Value,
    wanted: &str,
    request: Request,
) -> Result<(&'a str, String), String> {
    let members = report["members"].as_array().into_iter().flatten();
    let (matching, others): (Vec<&Value>, Vec<&Value>) =
        members.partition(|member| member["name"] == wanted || member["id"] == wanted);
    let member = match matching[..] {
        [member] => member,
        [] => return Err(format!("the group has no member {wanted:?}: see `knarr sites`")),
        _ => return Err(describe_ambiguity(wanted, &matching)),
    };

    let (verb, direction) = match request {
        Request::Demote if member["role"] != "voter" => {
            return Err(format!("{wanted} is not a voter with data: see `knarr sites`"));
        }
        Request::Demote => ("demote", "to a follower"),
        _ => ("remove", "from the group"),
    };

    let count = |role: &str| others.iter().filter(|other| other["role"] == role).count();
    if count("voter") == 0 {
        return Err(format!("{wanted} is the last voter with data, and cannot be {verb}d"));
    }
    if report["leader"].is_null() {
        return Err(
            "changing a member needs a quorum, and the group has no leader: if the others \
                    are lost for good, use `knarr sites promote` or --force-new-cluster"
                .to_owned(),
        );
    }

    let votes = count("voter") + count("witness");
    let quorum = votes / 2 + 1;
    let effect = format!(
        "This {verb}s {wanted} ({}, id {}, at {}) {direction}.\n\
         Votes afterwards: {votes}. Quorum: {quorum}. Failures tolerated: {}.",
        member["role"].as_str().unwrap_or_default(),
        id(member),
        address(member),
        votes - quorum
    );
    Ok((id(member), effect))
}

fn id(member: &Value) -> &str {
    member["id"].as_str().unwrap_or_default()
}

fn describe_ambiguity(name: &str, members: &[&Value]) -> String {
    let ids = members.iter().copied().map(id).collect::<Vec<_>>().join(" or ");
    let locations = members.iter().map(|it| format!("{} is at {}", id(it), address(it)));
    let locations = locations.collect::<Vec<_>>().join(", ");
    format!("{name:?} names several members: use {ids} ({locations})")
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn member_removal_plan_shows_the_effect_on_quorum() {
        let member = |name, id: &str, role| {
            let urls = [format!("url{id}")];
            json!({"name": name, "id": id, "role": role, "peerURLs": urls})
        };
        let members =
            [member("a", "1", "voter"), member("b", "2", "witness"), member("b", "3", "witness")];
        let report = json!({"leader": "a", "members": members});

        assert!(plan(&report, "2", Request::Demote).unwrap_err().contains("not a voter"));
        assert!(plan(&report, "a", Request::Demote).unwrap_err().contains("last voter"));

        let leaderless = json!({"members": members});
        let plan = |report, wanted| plan(report, wanted, Request::Remove);
        let (id, effect) = plan(&report, "2").unwrap();
        assert_eq!(id, "2");
        assert!(effect.contains("(witness, id 2, at url2)"), "{effect}");
        assert!(plan(&report, "b").unwrap_err().ends_with("(2 is at url2, 3 is at url3)"));
        assert!(effect.ends_with("afterwards: 2. Quorum: 2. Failures tolerated: 0."), "{effect}");

        for (wanted, expected) in [("a", "last voter"), ("b", "use 2 or 3"), ("c", "no member")] {
            assert!(plan(&report, wanted).unwrap_err().contains(expected), "{wanted}");
        }
        assert!(plan(&leaderless, "2").unwrap_err().contains("needs a quorum"));
    }
}
