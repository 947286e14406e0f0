//! `knarr sites promote`: disaster recovery by promoting a follower after all voters are lost.
//!
//! Only the operator can know whether the voters are down or merely partitioned, so the command
//! asks. Before that it prints what would be lost, and refuses if any voter is reachable.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;

use clap::Args;
use knarr_json_core::Value;
use knarr_membership::group::UNDO;
use knarr_membership::socket::Request;
use knarr_process::confirm::ConfirmFlags;
use knarr_process::fatal::Fatal;

use crate::commands::sites::member::{ask, check_refusal};
use crate::commands::sites::out_of_service;
use crate::commands::volumes::promote::Consent;

const EFFECT: &str = "This member becomes the only one of its group, in a new epoch. When other \
    members return, they set their data aside and join it.";

/// Flags of `knarr sites promote`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PromoteFlags {
    /// Site to promote; must be the local member's site.
    #[arg(value_name = "SITE")]
    site: String,
    #[command(flatten)]
    confirm: ConfirmFlags,
    /// Confirm that all other voters are stopped. Required with --yes.
    ///
    /// They must stay stopped until they can reach this member.
    #[arg(long, requires = "yes")]
    others_are_off: bool,
    /// Nodes whose machines are off, so that their Pods start elsewhere at once.
    ///
    /// They get the taint node.kubernetes.io/out-of-service. Without this flag or --yes, the
    /// command lists the Nodes and asks.
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    out_of_service: Vec<String>,
    /// Also promote the standby copies of the volumes on those Nodes.
    ///
    /// Writes since the last copy are lost. Without this flag or --yes, the command lists the
    /// copies and asks.
    #[arg(long, requires = "out_of_service")]
    volumes: bool,
}

impl PromoteFlags {
    fn consent(&self) -> Consent {
        match (self.volumes, self.confirm.yes || !io::stdin().is_terminal()) {
            (true, _) => Consent::Given,
            (false, true) => Consent::Withheld,
            (false, false) => Consent::Ask,
        }
    }
}

/// Prints the data that would be lost, asks for confirmation, and promotes the local member.
pub(crate) async fn run(data: &Path, flags: &PromoteFlags) -> Result<(), Fatal> {
    if flags.confirm.yes && !flags.others_are_off {
        return Err(Fatal("--yes needs --others-are-off".to_owned()));
    }

    let preview = ask(data, Request::PreviewPromotion, "").await?;
    if preview["site"] != flags.site {
        return Err(Fatal(format!(
            "the local member is in site {}: run this on a member in site {}",
            preview["site"], flags.site
        )));
    }

    // The command may have been interrupted before it got its answer.
    if preview["promoted"] == true {
        if flags.out_of_service.is_empty() || flags.confirm.dry_run {
            println!("{} is already promoted; nothing was changed.", flags.site);
            return Ok(());
        }
        return out_of_service::mark(data, &flags.out_of_service, flags.consent()).await;
    }

    println!("{}", text(&preview));
    check_refusal(&preview)?;
    println!("{EFFECT}");
    if !flags.out_of_service.is_empty() {
        println!("These Nodes will be marked out of service: {}.", flags.out_of_service.join(", "));
    }
    if flags.confirm.dry_run {
        println!("Dry run: nothing was changed.");
        return Ok(());
    }
    if !flags.confirm.yes && !confirm_promotion(&flags.site)? {
        return Err(Fatal("cancelled: nothing was changed".to_owned()));
    }

    let response = ask(data, Request::Promote, "").await?;
    check_refusal(&response)?;
    println!(
        "Promoted {} after revision {}; revisions continue from {}.\n{UNDO}",
        flags.site, response["revision"], response["next"]
    );

    match &flags.out_of_service[..] {
        [] if flags.confirm.yes => {
            println!("{}", out_of_service::ADVICE);
            Ok(())
        }
        [] => out_of_service::ask_and_mark(data).await,
        names => out_of_service::mark(data, names, flags.consent()).await,
    }
}

fn confirm_promotion(site: &str) -> Result<bool, Fatal> {
    if !io::stdin().is_terminal() {
        return Err(Fatal(
            "standard input is not a terminal: confirm with --yes and --others-are-off".to_owned(),
        ));
    }

    print!(
        "If any other voter is still running, there will be two clusters (split brain) until they \
         reconnect.\n\
         If all of them are stopped, type the name of the site to promote ({site}): "
    );
    io::stdout().flush()?;

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == site)
}

fn text(preview: &Value) -> String {
    let last = format!("The last revision received is {}", preview["revision"]);
    let when = match preview["at"].as_str() {
        Some(time) => format!("{last}; this member was last in sync at {time}."),
        None => format!("{last}; this member has not been in sync since it started."),
    };

    // The leader reports its commit index, and an entry makes at most one revision.
    let number = |name: &str| preview[name].as_u64().unwrap_or_default();
    let newest = number("revision") + number("missing");
    match number("missing") {
        0 => format!("{when}\nThe newest known revision is {newest}, so no known write is lost."),
        missing => format!(
            "{when}\n\
             The newest known revision is at most {newest}: {missing} newer log entries, of at \
             most one revision each, will be lost."
        ),
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn promotion_prints_the_newest_known_revision() {
        let printed =
            |missing: u64| text(&json!({"revision": 40, "at": "noon", "missing": missing}));
        assert!(
            printed(0)
                .ends_with("noon.\nThe newest known revision is 40, so no known write is lost.")
        );
        assert!(
            printed(3).contains("\nThe newest known revision is at most 43: 3 newer log entries")
        );
    }
}
