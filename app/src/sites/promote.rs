//! `knarr sites promote`: a member in another city goes on alone after the near one is lost.
//!
//! Nobody can know whether the others are gone or only silent: a person does. What can be known is
//! told before, and asked: whether any of them answers.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use knarr_etcd::{EtcdServer, Named, Placed};
use knarr_store::Store;
use knarr_store::group::consensus::Membership;
use serde_json::{Value, json};

use super::{ask, refuse, site};
use crate::confirm::ConfirmFlags;
use crate::group::{UNDO, reachable};
use crate::process::{Fatal, now};
use crate::socket::Question;

const EFFECT: &str = "This member becomes the only one of its group, in a new epoch. When other \
    members return, they set their data aside and join it.";

/// What a person says of the others.
#[derive(Clone, Debug, Args)]
pub(crate) struct PromoteFlags {
    /// The site that is to go on: that of the member that is asked.
    #[arg(value_name = "SITE")]
    site: String,
    #[command(flatten)]
    confirm: ConfirmFlags,
    /// All other members that vote are off, and stay off until they can hear of this. Required with
    /// --yes.
    #[arg(long, requires = "yes")]
    others_are_off: bool,
}

/// Tells what would be lost, asks, and has the member go on.
pub(super) async fn run(data: &Path, flags: &PromoteFlags) -> Result<(), Fatal> {
    if flags.confirm.yes && !flags.others_are_off {
        return Err(Fatal("--yes needs --others-are-off".to_owned()));
    }
    let outlook = ask(data, Question::Outlook, "").await?;
    if outlook["site"] != flags.site {
        return Err(Fatal(format!(
            "the member here stands in {}: ask one in {}",
            outlook["site"], flags.site
        )));
    }
    println!("{}", text(&outlook));
    refuse(&outlook)?;
    println!("{EFFECT}");
    if flags.confirm.dry_run {
        println!("Dry run: nothing was changed.");
        return Ok(());
    }
    if !flags.confirm.yes && !is_sure(&flags.site)? {
        return Err(Fatal("nothing has changed".to_owned()));
    }
    let done = ask(data, Question::Promote, "").await?;
    refuse(&done)?;
    println!(
        "{} goes on by itself after revision {}, from revision {}.\n{UNDO}",
        flags.site, done["revision"], done["next"]
    );
    Ok(())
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
        "refused": refusal(server, store, &placed).await,
    })
}

/// Has this member go on alone, unless one of the others answers.
pub(super) async fn promote(server: &EtcdServer, store: &Store) -> Value {
    if let Some(why) = refusal(server, store, &server.placed()).await {
        return json!({"refused": why});
    }
    match store.promote().await {
        Ok(last) => json!({"revision": last.0, "next": store.durable().0}),
        Err(error) => json!({"refused": error.to_string()}),
    }
}

async fn refusal(server: &EtcdServer, store: &Store, placed: &[Placed]) -> Option<String> {
    if store.is_corrupt() {
        return Some("a majority has found this member's state corrupt: promote another".into());
    }
    let own = store.identity().member;
    let members = placed.iter().map(|placed| (placed.id, placed.member)).collect();
    let rivals = Membership::new(members).other_voters(own);
    let rivals = server.members().into_iter().filter(|member| rivals.contains(&member.id));
    let there = reachable(rivals.map(|it| Named { name: it.name, peer_urls: it.peer_ur_ls })).await;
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
