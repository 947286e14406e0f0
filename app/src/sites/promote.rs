//! `knarr sites promote`: a member in another city goes on alone after the near one is lost.
//!
//! Nobody can know whether the others are gone or only silent: a person does. What can be known is
//! told before, and asked: whether any of them answers.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use knarr_etcd::{EtcdServer, Placed};
use knarr_store::Store;
use knarr_store::group::consensus::Role;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{ask, site};
use crate::group::addresses;
use crate::process::{Fatal, now};
use crate::socket::Question;

/// What a person says of the others.
#[derive(Clone, Debug, Args)]
pub(crate) struct PromoteFlags {
    /// The site that is to go on: that of the member that is asked.
    #[arg(value_name = "SITE")]
    site: String,
    /// Do not ask: for scripts, which have to say what they know, too.
    #[arg(long, requires = "others_are_off")]
    yes: bool,
    /// All other members that vote are off, and stay off until they can hear of this.
    #[arg(long, requires = "yes")]
    others_are_off: bool,
}

/// Tells what would be lost, asks, and has the member go on.
pub(super) async fn run(data: &Path, flags: &PromoteFlags) -> Result<(), Fatal> {
    let outlook = ask(data, Question::Outlook).await?;
    if outlook["site"] != flags.site {
        return Err(Fatal(format!(
            "the member here stands in {}: ask one in {}",
            outlook["site"], flags.site
        )));
    }
    println!("{}", text(&outlook));
    refuse(&outlook)?;
    if !flags.yes && !is_sure(&flags.site)? {
        return Err(Fatal("nothing has changed".to_owned()));
    }
    let done = ask(data, Question::Promote).await?;
    refuse(&done)?;
    println!(
        "{} goes on by itself after revision {}, from revision {}.",
        flags.site, done["revision"], done["next"]
    );
    Ok(())
}

fn refuse(told: &Value) -> Result<(), Fatal> {
    told["refused"].as_str().map_or(Ok(()), |why| Err(Fatal(why.to_owned())))
}

fn is_sure(site: &str) -> Result<bool, Fatal> {
    if !io::stdin().is_terminal() {
        return Err(Fatal("nobody is there to ask: see --yes and --others-are-off".to_owned()));
    }
    print!(
        "If any of the others still runs, there are two clusters until they hear of each other.\n\
         Are all of them off? Then type the name of the site that is to go on ({site}): "
    );
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == site)
}

fn text(outlook: &Value) -> String {
    let last = format!("The last revision received is {}", outlook["revision"]);
    let when = match outlook["at"].as_str() {
        Some(at) => format!("{last}; everything until {at} is there."),
        None => format!("{last}; since its start this member never had everything."),
    };
    // Leaders say how many entries they have committed, and an entry makes one revision or none.
    let number = |name: &str| outlook[name].as_u64().unwrap_or_default();
    let newest = number("revision") + number("missing");
    match number("missing") {
        0 => format!("{when}\nThe newest revision heard of is {newest}, too."),
        missing => format!(
            "{when}\nThe newest revision heard of is at most {newest}: {missing} newer entries, of \
             one revision or none each, are lost with the others."
        ),
    }
}

/// What a promotion of this member would lose, and why it cannot be promoted.
pub(super) async fn outlook(server: &EtcdServer, store: &Store) -> Value {
    let (placed, own) = (server.placed(), store.identity().member);
    let status = store.group().map(|group| group.borrow().clone()).unwrap_or_default();
    let is_own = |member: &&Placed| member.id == own;
    let at = status.behind_since(store.now()).and_then(|behind| {
        let behind = Duration::from_millis(behind);
        now().checked_sub(behind).ok()
    });
    json!({
        "site": placed.iter().find(is_own).map(site),
        "revision": store.durable().0,
        "at": at.map(|at: Timestamp| at.to_string()),
        "missing": status.entries_behind(),
        "refused": refusal(server, &placed, own).await,
    })
}

/// Has this member go on alone, unless one of the others answers.
pub(super) async fn promote(server: &EtcdServer, store: &Store) -> Value {
    if let Some(why) = refusal(server, &server.placed(), store.identity().member).await {
        return json!({"refused": why});
    }
    match store.promote().await {
        Ok(last) => json!({"revision": last.0, "next": store.durable().0}),
        Err(error) => json!({"refused": error.to_string()}),
    }
}

async fn refusal(server: &EtcdServer, placed: &[Placed], own: u64) -> Option<String> {
    let votes = |id: u64| {
        placed.iter().any(|member| member.id == id && member.member.role != Role::Learner)
    };
    let mut asked = JoinSet::new();
    for member in server.members().into_iter().filter(|member| member.id != own && votes(member.id))
    {
        for address in addresses(&member.peer_ur_ls).into_iter().flatten() {
            let name = member.name.clone();
            asked.spawn(async move {
                knarr_peers::is_there(&address).await.then(|| format!("{name} ({address})"))
            });
        }
    }
    let there: Vec<String> = asked.join_all().await.into_iter().flatten().collect();
    (!there.is_empty()).then(|| {
        format!(
            "{} still takes connections: as long as any does, nothing is lost",
            there.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_revision_heard_of_is_told() {
        let told = |missing: u64| text(&json!({"revision": 40, "at": "noon", "missing": missing}));
        assert!(told(0).ends_with("noon is there.\nThe newest revision heard of is 40, too."));
        assert!(told(3).contains("\nThe newest revision heard of is at most 43: 3 newer entries"));
    }
}
