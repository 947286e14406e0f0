//! `kubectl cordon`, `uncordon` and `drain`.

use std::time::{Duration, Instant};

use knarr_api_core::json::items;
use knarr_api_core::{LabelSelector, PatchType};
use knarr_json_core::{Value, json};
use knarr_kubectl_core::cli::DryRun;
use knarr_kubectl_core::patch::Patch;
use knarr_kubectl_core::resource::Target;
use knarr_kubectl_core::{Error, Result, drain};

use crate::api::Request;
use crate::context::{Context, parallel};
use crate::output::Output;
use crate::selection::{Fetch, Info};
use crate::writer::Writer;
use crate::{console, watch};

/// Upstream's retry and poll intervals.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_secs(1);

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let command = cx.flags.command.path;
    check_arguments(cx)?;

    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;
    let nodes = cx.select_names("nodes", &flags.args)?.all(Fetch::All)?;
    for node in &nodes {
        let resource = node.target.resource.qualified_name();
        Error::when(
            resource != "nodes",
            &format!("expected resource of type node, got {resource:?}"),
        )?;
    }

    // Unlike upstream, a node that cannot be cordoned fails the command, and is not drained.
    Error::all(nodes.iter().filter_map(|node| cordon(&writer, &mut output, node).err()))?;
    if command != "drain" {
        return Ok(());
    }

    drain_nodes(&writer, &mut output, nodes)
}

fn check_arguments(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    let command = cx.flags.command.path;
    let has_names = !flags.args.is_empty();
    if !has_names && !flags.has("selector") && !flags.is_set("selector") {
        return Err(flags.usage_error(format!("USAGE: {command} NODE [flags]")));
    }
    if has_names && flags.has("selector") {
        return Err(flags.usage_error("cannot specify both a node name and a --selector option"));
    }

    let problem = "--pod-selector=<pod_selector> must be a valid label selector";
    Error::when(LabelSelector::parse(flags.text("pod-selector")).is_err(), problem)?;
    Ok(())
}

/// Drains each node, and continues after a failure.
fn drain_nodes(writer: &Writer<'_>, output: &mut Output<'_>, nodes: Vec<Info<'_>>) -> Result<()> {
    let mut errors = Vec::new();
    let mut pending = String::new();
    for node in nodes {
        let name = &node.target.name;
        match remove_pods(writer, name) {
            Ok(()) => output.print(node.object, "drained")?,
            Err(error) => {
                console::note(format!(
                    "error: unable to drain node {name:?} due to error: {}, continuing command...",
                    error.text()
                ));
                pending += &format!("\n {name}");
                errors.push(match error {
                    Error::Message(text) | Error::Interrupted(text) => Error::Verbatim(text),
                    other => other,
                });
            }
        }
    }

    if !errors.is_empty() {
        console::note(format!("There are pending nodes to be drained:{pending}"));
    }
    Error::all(errors)
}

fn cordon(writer: &Writer<'_>, output: &mut Output<'_>, node: &Info<'_>) -> Result<()> {
    let wants_cordon = writer.cx.flags.command.path != "uncordon";
    let verb = if wants_cordon { "cordon" } else { "uncordon" };
    if (node.object["spec"]["unschedulable"] == true) == wants_cordon {
        return output.print(node.object.clone(), &format!("already {verb}ed"));
    }

    if !writer.is_local() {
        let body = json!({"spec": {"unschedulable": wants_cordon.then_some(true)}});
        let patched = writer.patch(&node.target, &Patch { kind: PatchType::Strategic, body });
        patched.map_err(|error| {
            error.context(format!("unable to {verb} node {:?}", node.target.name))
        })?;
    }
    output.print(node.object.clone(), &format!("{verb}ed"))
}

fn remove_pods(writer: &Writer<'_>, node: &str) -> Result<()> {
    let cx = writer.cx;
    let resource = writer.cx.resource("pods")?;
    let request =
        Request::get(resource.path("")).param("fieldSelector", &format!("spec.nodeName={node}"));
    let pods = cx.list(&request.param("labelSelector", cx.flags.text("pod-selector")))?;

    let plan = drain::plan(cx.flags, pods, knarr_os::clock::now(), &|namespace, name| {
        let resource = cx.resource("daemonsets.apps")?;
        cx.get(&Target { resource, namespace: namespace.to_owned(), name: name.to_owned() })
            .map(drop)
    })?;
    if !plan.warning.is_empty() {
        console::note(format!("Warning: {}", plan.warning));
    }

    let pods: Vec<_> = plan.pods.into_iter().map(|pod| Info::listed(resource, pod)).collect();
    let options = writer.delete_options(cx.flags.integer("grace-period"))?;
    let removal = Removal { writer, options, deadline: cx.deadline("timeout") };

    // Evict concurrently, so that a Pod protected by a PodDisruptionBudget does not block the
    // others.
    let threads = if writer.dry_run == DryRun::None { pods.len() } else { 1 };
    let outcomes = parallel(&pods, threads, |pod| removal.remove(pod));

    let pending = pods.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_err());
    let pending: String = pending.map(|(pod, _)| format!("\npod/{}", pod.target.name)).collect();
    Error::all(outcomes.into_iter().filter_map(Result::err)).inspect_err(|error| {
        console::note(format!(
            "There are pending pods in node {node:?} when an error occurred: {}{pending}",
            error.text()
        ));
    })
}

struct Removal<'a> {
    writer: &'a Writer<'a>,
    options: Value,
    deadline: Option<Instant>,
}

impl Removal<'_> {
    fn remove(&self, pod: &Info<'_>) -> Result<()> {
        let writer = self.writer;
        let Target { namespace, name, .. } = &pod.target;
        let is_eviction = !writer.cx.flags.is_on("disable-eviction");
        let started = if is_eviction || writer.is_local() {
            let context = format!("error when evicting pods/{name:?} -n {namespace:?}");
            self.evict(pod).map_err(|error| error.context(context))
        } else {
            crate::selection::ignore_not_found(writer.delete(&pod.target, &self.options).map(drop))
        };
        if started.is_err() || writer.dry_run != DryRun::None {
            return started;
        }

        let context =
            format!("error when waiting for pod {name:?} in namespace {namespace:?} to terminate");
        while let Some(live) =
            writer.cx.find(&pod.target).map_err(|error| error.context(&context))?
            && live["metadata"]["uid"] == pod.object["metadata"]["uid"]
        {
            if drain::is_overdue(writer.cx.flags, &live, knarr_os::clock::now()) {
                let limit = writer.cx.flags.integer("skip-wait-for-delete-timeout");
                console::line(format!(
                    "pod {name:?} has DeletionTimestamp older than {limit} seconds, skipping"
                ));
                return Ok(());
            }
            Error::when(
                watch::has_passed(self.deadline),
                &format!("{context}: context deadline exceeded"),
            )?;
            std::thread::sleep(POLL_PERIOD);
        }

        console::line(format!("pod/{name} {}", if is_eviction { "evicted" } else { "deleted" }));
        Ok(())
    }

    fn evict(&self, pod: &Info<'_>) -> Result<()> {
        let writer = self.writer;
        let Target { namespace, name, .. } = &pod.target;
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": name, "namespace": namespace}, "deleteOptions": self.options,
        });
        let request = Request::post(format!("{}/eviction", pod.target.path()?), &eviction).once();

        loop {
            console::line(format!("evicting pod {namespace}/{name}{}", writer.dry_run.suffix()));
            let limit = writer.cx.flags.duration("timeout");
            Error::when(
                watch::has_passed(self.deadline),
                &format!("global timeout reached: {limit:#}"),
            )?;
            if writer.is_local() {
                return Ok(());
            }

            match writer.cx.api()?.json(request.clone()) {
                Err(Error::Server(refusal)) if refusal.code == 429 => console::note(format!(
                    "error when evicting pods/{name:?} -n {namespace:?} (will retry after 5s): {}",
                    refusal.message
                )),
                // The namespace is terminating, so its controller deletes the Pod.
                Err(Error::Server(refusal))
                    if items(&refusal.details, "/causes")
                        .any(|it| it["reason"] == "NamespaceTerminating") =>
                {
                    return Ok(());
                }
                evicted => return crate::selection::ignore_not_found(evicted.map(drop)),
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}
