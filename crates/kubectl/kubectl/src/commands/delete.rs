//! `kubectl delete`, and the deletions of `replace --force` and `run --rm`.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use http::Method;
use knarr_api_core::json::{items, text};
use knarr_json_core::Value;
use knarr_kubectl_core::cli::{DryRun, Invocation};
use knarr_kubectl_core::resource::{NoName, Target};
use knarr_kubectl_core::tree::qualified;
use knarr_kubectl_core::{Error, Result};

use crate::context::Context;
use crate::selection::{Fetch, Info, ignore_not_found};
use crate::writer::{self, Writer};
use crate::{console, watch};

/// The default timeout of the deletion in `replace --force`.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(300);

/// After this time, a user at a terminal is told what a deletion is waiting for.
const PATIENCE: Duration = Duration::from_secs(10);

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let format = cx.flags.text("output");
    let mut deleter = Deleter::new(cx)?;
    if flags.has("raw") {
        return writer::send_raw(cx, Method::DELETE);
    }

    let selection = cx.select(&flags.args, NoName::NeedsAllFlag)?;
    let problem = format!("unexpected -o output mode: {format}. We only support '-o name'");
    Error::when(!matches!(format, "" | "name"), &problem)?;

    let (infos, lookup_result) = selection.collect(Fetch::Nothing);
    if flags.is_on("interactive") && !infos.is_empty() {
        lookup_result.clone()?;
        if !confirm_deletion(&infos) {
            console::line("deletion is cancelled");
            return Ok(());
        }
    }

    if cx.namespace()?.is_explicit && infos.iter().any(|info| !info.target.resource.is_namespaced) {
        console::note(
            "Warning: deleting cluster-scoped resources, not scoped to the provided namespace",
        );
    }
    let failures = infos.iter().filter_map(|info| deleter.delete(info).err());
    let outcome = Error::all(lookup_result.err().into_iter().chain(failures));

    let is_bulk = flags.is_on("all") || flags.has("selector") || flags.has("field-selector");
    let ignores_missing =
        if flags.is_set("ignore-not-found") { flags.is_on("ignore-not-found") } else { is_bulk };
    if ignores_missing { ignore_not_found(outcome) } else { outcome }?;

    if infos.is_empty() {
        console::line("No resources found");
    }
    if flags.is_on("wait") { deleter.wait() } else { Ok(()) }
}

fn confirm_deletion(infos: &[Info<'_>]) -> bool {
    let count = infos.len();
    console::line(format!("You are about to delete the following {count} resource(s):"));
    for Info { target, .. } in infos {
        console::line(format!("{}/{}", type_name(target), target.name));
    }
    console::confirm("Do you want to continue?")
}

fn type_name(target: &Target<'_>) -> String {
    qualified(&target.resource.kind.to_lowercase(), &target.resource.group)
}

/// The grace period of `--now`, `--grace-period` and `--force`; negative for the object's own.
fn grace_period(flags: &Invocation<'_>) -> Result<i64> {
    let requested = flags.integer("grace-period");
    Error::when(
        flags.is_on("now") && requested != -1,
        "--now and --grace-period cannot be specified together",
    )?;

    if flags.command.path != "delete" {
        // `replace` always waits for the kubelet, or the old and the new Pod could run together.
        let is_forced = flags.is_on("force") && flags.command.path != "replace";
        return Ok(if requested == 0 && !is_forced { 1 } else { requested });
    }

    let seconds = if flags.is_on("now") { 1 } else { requested };
    if !flags.is_on("force") {
        // Only `--force` may delete immediately.
        return Ok(if seconds == 0 { 1 } else { seconds });
    }
    if seconds > 0 {
        return Err("--force and --grace-period greater than 0 cannot be specified together".into());
    }

    console::note(
        "Warning: Immediate deletion does not wait for confirmation that the running resource has \
             been terminated. The resource may continue to run on the cluster indefinitely.",
    );
    Ok(0)
}

/// Deletes objects as the command's flags say, and prints a line for each.
pub(super) struct Deleter<'a> {
    writer: Writer<'a>,
    options: Value,
    /// The deleted objects, with their UIDs.
    deleted: Vec<(Target<'a>, String)>,
}

impl<'a> Deleter<'a> {
    pub(super) fn new(cx: &'a Context<'a>) -> Result<Self> {
        cx.flags.check_selection()?;
        let writer = Writer::new(cx)?;
        Ok(Self {
            options: writer.delete_options(grace_period(cx.flags)?)?,
            writer,
            deleted: Vec::new(),
        })
    }

    pub(super) fn delete(&mut self, Info { target, source, .. }: &Info<'a>) -> Result<()> {
        if !self.writer.is_local() {
            self.delete_quietly(target).map_err(|error| error.with_source("deleting", source))?;
        }

        let kind = type_name(target);
        let name = &target.name;
        let flags = self.writer.cx.flags;
        let force = if self.options["gracePeriodSeconds"] == 0 { "force " } else { "" };
        let scope = match target.namespace.as_str() {
            "" => String::new(),
            namespace => format!(" from {namespace} namespace"),
        };
        let suffix = self.writer.dry_run.suffix();

        match flags.text("output") {
            _ if flags.is_on("quiet") => {}
            "name" => console::line(format!("{kind}/{name}")),
            _ => console::line(format!("{kind} \"{name}\" {force}deleted{scope}{suffix}")),
        }
        Ok(())
    }

    pub(super) fn delete_quietly(&mut self, target: &Target<'a>) -> Result<()> {
        let response = self.writer.delete(target, &self.options)?;
        let uid = text(
            &response,
            if response["kind"] == "Status" { "/details/uid" } else { "/metadata/uid" },
        );
        if self.writer.dry_run == DryRun::None {
            self.deleted.push((target.clone(), uid.to_owned()));
        }
        Ok(())
    }

    /// Waits until the objects are gone, if the user may read them.
    pub(super) fn wait(&self) -> Result<()> {
        let is_replace = self.writer.cx.flags.command.path == "replace";
        let default = is_replace.then(|| Instant::now() + REPLACE_TIMEOUT);
        let deadline = self.writer.cx.deadline("timeout").or(default);
        let failures = self
            .deleted
            .iter()
            .filter_map(|(target, uid)| self.wait_for(target, uid, deadline).err());
        Error::all(failures.filter(|error| !matches!(error.status_code(), Some(403 | 405))))
    }

    fn wait_for(&self, target: &Target<'_>, uid: &str, deadline: Option<Instant>) -> Result<()> {
        let api = self.writer.cx.api()?;
        let report_at = Instant::now() + PATIENCE;
        if std::io::stderr().is_terminal()
            && deadline.is_none_or(|deadline| deadline > report_at)
            && watch::until_deleted(api, target, uid, Some(report_at)).is_err()
            && let Ok(object) = api.get(target.path()?)
        {
            report_finalizers(target, &object);
        }

        watch::until_deleted(api, target, uid, deadline)
    }
}

/// Prints the finalizers that hold up a deletion, and the managers that set them.
fn report_finalizers(target: &Target<'_>, object: &Value) {
    let subject = format!("{}/{}", type_name(target), target.name);
    let finalizers = items(object, "/metadata/finalizers").chain(items(object, "/spec/finalizers"));
    for finalizer in finalizers.filter_map(Value::as_str) {
        let key = format!("v:{finalizer:?}");
        let owns =
            |entry: &&Value| entry["fieldsV1"]["f:metadata"]["f:finalizers"].get(&key).is_some();
        let owner = items(object, "/metadata/managedFields").find(owns);
        let owner =
            owner.map(|it| format!(", set by {}", text(it, "/manager"))).unwrap_or_default();

        console::note(format!("{subject} is waiting for the finalizer {finalizer}{owner}"));
    }
}
