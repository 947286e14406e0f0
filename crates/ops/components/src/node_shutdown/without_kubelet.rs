//! Stops containers by the [`StopPlan`]s that their kubelet has recorded, while it is not running.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use knarr_cri::{RemoteRuntime, RuntimeService as _};
use knarr_cri_core::{ContainerFilter, ContainerState};
use knarr_kubelet_core::handlers::Check;
use knarr_kubelet_core::stop_plan::StopPlan;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::selection::is_rootless;
use knarr_sandbox::LiveContainer;
use tokio::task::{JoinSet, spawn_blocking};
use tracing::warn;

use crate::container_runtime;

/// The time between the stop signal and SIGKILL, if a hook has used up the grace period.
const MIN_GRACE: Duration = Duration::from_secs(2);

/// The runtimes whose containers are stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtimes {
    /// For a shutdown, which no error can prevent.
    Embedded,
    /// For a command.
    All,
}

/// A running container.
enum Handle {
    Embedded(Arc<LiveContainer>),
    External(Arc<RemoteRuntime>, String),
}

struct Container {
    handle: Handle,
    plan: StopPlan,
    /// False if this process is outside the node's network namespace, where the Pod's address may
    /// be another host's.
    is_reachable: bool,
}

/// Stops the containers of a node and its child nodes, stage by stage. Their records stay.
///
/// # Errors
/// An external runtime does not answer, a command finds an unreadable plan, or a container's exit
/// is not confirmed. Only in the last case have the other containers stopped.
pub async fn stop_containers(first: &NodePaths, runtimes: Runtimes) -> Result<(), Fatal> {
    let children = first.child_nodes();
    let nodes = Vec::from_iter([first].into_iter().chain(children.values()));

    let mut stages = BTreeMap::<usize, Vec<Container>>::new();
    for node in &nodes {
        let is_reachable = node.state == first.state && !is_rootless();
        for (handle, plan) in running(node, runtimes).await? {
            stages.entry(plan.stage).or_default().push(Container { handle, plan, is_reachable });
        }
    }

    let mut results = Vec::new();
    for stage in stages.into_values() {
        let stops = JoinSet::from_iter(stage.into_iter().map(Container::stop));
        results.extend(stops.join_all().await);
    }

    nodes.iter().for_each(|node| knarr_sandbox::end_shims(&node.state.join("runtime")));
    results.into_iter().collect()
}

async fn running(node: &NodePaths, runtimes: Runtimes) -> Result<Vec<(Handle, StopPlan)>, Fatal> {
    let mut found = Vec::new();
    for container in LiveContainer::list(&node.state.join("runtime")) {
        let plan = plan_of(container.id(), container.annotations(), runtimes)?;
        found.push((Handle::Embedded(Arc::new(container)), plan));
    }

    if runtimes == Runtimes::All
        && let Some((runtime, cgroup)) = container_runtime::external(node).await?
    {
        let runtime = Arc::new(runtime);
        for sandbox in runtime.sandboxes_below(&cgroup).await? {
            let state = Some(ContainerState::Running);
            let filter =
                ContainerFilter { pod_sandbox_id: sandbox.id, state, ..Default::default() };
            for container in runtime.list_containers(&filter).await? {
                let plan = plan_of(&container.id, &container.annotations, runtimes)?;
                found.push((Handle::External(runtime.clone(), container.id), plan));
            }
        }
    }
    Ok(found)
}

fn plan_of(
    id: &str,
    annotations: &BTreeMap<String, String>,
    runtimes: Runtimes,
) -> Result<StopPlan, Fatal> {
    StopPlan::recorded(annotations).or_else(|error| {
        let cause = format!("failed to read the preStop hook and grace period of container {id}");
        if runtimes == Runtimes::All {
            return Err(Fatal(format!("{cause}: {error}; start knarr, and run this again")));
        }

        warn!(%error, "{cause}; stopping it with the longest grace period");
        Ok(StopPlan::longest())
    })
}

impl Container {
    async fn stop(self) -> Result<(), Fatal> {
        let began = Instant::now();
        let grace = Duration::from_secs(self.plan.grace_seconds);
        let id = self.handle.id();

        // As in the kubelet, a hook that fails or times out does not prevent the stop.
        if let Some(hook) = self.plan.pre_stop.as_ref().filter(|_| !grace.is_zero())
            && let Ok(Err(error)) = tokio::time::timeout(grace, self.run_hook(hook, grace)).await
        {
            warn!(container = id, %error, "the preStop hook failed");
        }

        let left = grace.saturating_sub(began.elapsed()).max(MIN_GRACE.min(grace));
        let stopped = self.handle.stop(left).await;
        stopped.map_err(|error| Fatal(format!("failed to stop container {id}: {error}")))
    }

    async fn run_hook(&self, hook: &Check, timeout: Duration) -> Result<(), Fatal> {
        match hook {
            Check::Exec(command) => match self.handle.exec(command.clone(), timeout).await? {
                0 => Ok(()),
                code => Err(Fatal(format!("it exited with {code}"))),
            },
            Check::Http(get) if self.is_reachable => {
                knarr_kubelet::http_hook(get).await.map_err(Fatal)
            }
            Check::Sleep(seconds) => {
                tokio::time::sleep(Duration::from_secs(*seconds)).await;
                Ok(())
            }
            _ => Err(Fatal("the Pod's network is reachable only while knarr runs".to_owned())),
        }
    }
}

impl Handle {
    fn id(&self) -> &str {
        match self {
            Self::Embedded(container) => container.id(),
            Self::External(_, id) => id,
        }
    }

    /// Returns the exit code.
    async fn exec(&self, command: Vec<String>, timeout: Duration) -> Result<i32, Fatal> {
        match self {
            Self::Embedded(container) => {
                let container = container.clone();
                Ok(spawn_blocking(move || container.exec(&command, timeout)).await??)
            }
            Self::External(runtime, id) => {
                Ok(runtime.exec_sync(id, &command, timeout).await?.exit_code)
            }
        }
    }

    async fn stop(&self, grace: Duration) -> Result<(), Fatal> {
        match self {
            Self::Embedded(container) => {
                let container = container.clone();
                Ok(spawn_blocking(move || container.stop(grace)).await??)
            }
            Self::External(runtime, id) => Ok(runtime.stop_container(id, grace).await?),
        }
    }
}
