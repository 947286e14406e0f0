//! The commands of `knarr-kubectl-core`'s table, and the function that runs each.

mod apply;
mod auth;
mod cluster;
mod complete;
mod config;
mod cp;
mod create;
mod delete;
mod describe;
mod diagnosis;
mod diff;
mod drain;
mod edit;
mod editor;
mod events;
mod exec;
mod get;
mod last_applied;
mod logs;
mod pods;
mod port_forward;
mod proxy;
mod prune;
mod rollout;
mod run;
mod top;
mod update;
mod wait;

use knarr_kubectl_core::Result;
use knarr_kubectl_core::cli::{Table, completion_script};

pub(crate) use self::complete::complete;
use crate::context::Context;
use crate::{console, kustomize};

pub(crate) fn run<'a>(cx: &'a Context<'a>, table: &Table) -> Result<()> {
    match cx.flags.command.path.split(' ').collect::<Vec<_>>()[..] {
        ["annotate" | "label" | "taint"] | ["set", _] => edit::run(cx),
        ["api-resources"] => cluster::api_resources(cx),
        ["api-versions"] => cluster::api_versions(cx),
        ["apply"] => apply::run(cx),
        ["apply", "edit-last-applied"] => editor::edit_last_applied(cx),
        ["apply", "set-last-applied"] => last_applied::set(cx),
        ["apply", "view-last-applied"] => last_applied::view(cx),
        ["attach"] => exec::attach(cx),
        ["auth", "can-i"] => auth::can_i(cx),
        ["auth", "reconcile"] => auth::reconcile(cx),
        ["auth", "whoami"] => auth::whoami(cx),
        ["autoscale" | "expose"] => create::for_objects(cx),
        ["certificate", _] => auth::decide_certificate(cx),
        ["cluster-info"] => cluster::info(cx),
        ["cluster-info", "dump"] => cluster::dump(cx),
        ["completion"] => completion_script(cx.flags).map(console::print),
        ["config", _] => config::kubeconfig(cx),
        ["cordon" | "uncordon" | "drain"] => drain::run(cx),
        ["cp"] => cp::run(cx),
        ["create"] => create::from_files(cx),
        ["create", "token"] => create::token(cx),
        ["create", ..] => create::create_generated(cx),
        ["debug"] => run::debug(cx),
        ["delete"] => delete::run(cx),
        ["describe"] => describe::run(cx),
        ["diff"] => diff::run(cx),
        ["edit"] => editor::edit(cx),
        ["events"] => events::run(cx),
        ["exec"] => exec::exec(cx),
        ["explain"] => cluster::explain(cx),
        ["get"] => get::run(cx),
        ["kuberc", _] => config::kuberc(cx),
        ["kustomize"] => kustomize::run(cx),
        ["logs"] => logs::run(cx),
        ["patch"] => update::patch(cx),
        ["plugin", "list"] => config::plugins(cx, table),
        ["port-forward"] => port_forward::run(cx),
        ["proxy"] => proxy::run(cx),
        ["replace"] => update::replace(cx),
        ["rollout", "history"] => rollout::history(cx),
        ["rollout", "pause" | "restart" | "resume"] => edit::run(cx),
        ["rollout", "status"] => rollout::status(cx),
        ["rollout", "undo"] => rollout::undo(cx),
        ["run"] => run::run(cx),
        ["scale"] => update::scale(cx),
        ["top", _] => top::run(cx),
        ["version"] => cluster::version(cx),
        ["wait"] => wait::run(cx),
        _ => Err(format!("{} is not implemented", cx.flags.command.full_name()).into()),
    }
}

/// The first lines of the error of `get`, `describe` and `explain` without a type.
fn missing_type(verb: &str) -> String {
    format!(
        "You must specify the type of resource to {verb}. Use \"kubectl api-resources\" for a \
         complete list of supported resources.\n"
    )
}

fn require_files(cx: &Context<'_>) -> Result<()> {
    knarr_kubectl_core::Error::when(!cx.flags.has_files(), "must specify one of -f and -k")?;
    refuse_arguments(cx, "Unexpected args")
}

fn refuse_arguments(cx: &Context<'_>, problem: &str) -> Result<()> {
    match cx.flags.args.as_slice() {
        [] => Ok(()),
        args => Err(cx.flags.usage_error(format!("{problem}: [{}]", args.join(" ")))),
    }
}
