//! `knarr certificate rotate-ca`: checks that a step of [`knarr_pki::rotation`] locks out no node,
//! takes it in this server's files, and waits until the server has restarted with them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use knarr_api_core::json::{items, text};
use knarr_client::Client;
use knarr_client::discovery;
use knarr_components::cluster_info::ClusterInfo;
use knarr_kubeconfig::Kubeconfig;
use knarr_membership::server_token::ca_state;
use knarr_node_identity::{ISSUER, TRUSTED, hashes};
use knarr_pki::rotation::{self, Phase};
use knarr_process::fatal::Fatal;
use knarr_process::interrupt::AtomicStep;
use knarr_process::parse::duration;

use crate::commands::token::{Cluster, ClusterFlags};

const POLL: Duration = Duration::from_millis(250);
const RESTART_TIMEOUT: Duration = Duration::from_mins(2);

/// Flags of `knarr certificate rotate-ca`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RotateFlags {
    /// The step to take.
    #[arg(value_enum)]
    step: Step,
    /// Time to wait for the nodes and the other servers to complete the previous step.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "2m")]
    catch_up_timeout: Duration,
    /// Do not wait for them. Those that are behind lose access to the cluster.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Step {
    /// Create a new CA, and trust it beside the old one.
    Prepare,
    /// Sign with the new CA, and reissue all certificates.
    Switch,
    /// Stop trusting the old CA.
    Finish,
}

pub(super) async fn run(flags: &RotateFlags) -> Result<(), Fatal> {
    let cluster = flags.cluster.connect()?;
    let pki = knarr_os::paths::pki(&cluster.data);
    // The first server is last: it restarts the child servers of `up --servers`.
    let children = knarr_os::paths::servers(&cluster.data);
    let dirs: Vec<PathBuf> =
        children.iter().map(|it| knarr_os::paths::pki(it)).chain([pki.clone()]).collect();

    let current_ca = std::fs::read_to_string(pki.join("ca.crt"))?;
    let phase = rotation::phase(&pki);
    let has_next = pki.join(rotation::NEXT).exists();
    let new_ca = if has_next { rotation::next(&pki)?.certificate } else { current_ca };

    // A server that restarts after another one's `finish` takes this step by itself.
    if flags.step == Step::Finish && phase == Phase::Idle && rotation::has_predecessor(&new_ca) {
        println!("This server has already finished the last rotation.");
        return Ok(());
    }

    let is_repeated = matches!(
        (flags.step, phase),
        (Step::Switch, Phase::Switched) | (Step::Prepare, Phase::Prepared)
    );
    if !is_repeated {
        check_step_is_due(flags, phase, &cluster, &dirs, &new_ca).await?;
    }

    let step = AtomicStep::begin()?;
    // A repeated step restarts no server, so nothing would replace the default token.
    if !is_repeated {
        revoke_tokens_for_step(flags.step, &cluster, &new_ca).await?;
    }
    match flags.step {
        Step::Prepare => rotation::prepare(&dirs)?,
        Step::Switch => dirs.iter().try_for_each(|dir| rotation::switch(dir))?,
        Step::Finish => dirs.iter().try_for_each(|dir| rotation::finish(dir))?,
    }
    drop(step);

    // Before `prepare`, the new CA did not exist.
    let new_ca =
        if flags.step == Step::Prepare { rotation::next(&pki)?.certificate } else { new_ca };
    wait_for_restart(flags, &knarr_pki::ca_hash(&new_ca)?).await?;

    print_next_steps(flags.step, &pki);
    Ok(())
}

/// Fails unless the step follows this server's `phase`, and the other servers are ready for it.
async fn check_step_is_due(
    flags: &RotateFlags,
    phase: Phase,
    cluster: &Cluster,
    pki_dirs: &[PathBuf],
    new_ca: &str,
) -> Result<(), Fatal> {
    let is_interrupted = pki_dirs.iter().any(|dir| rotation::phase(dir) == Phase::Prepared);
    match (flags.step, phase) {
        (Step::Prepare, Phase::Idle) if is_interrupted => Ok(()),
        (Step::Prepare, Phase::Idle) => refuse_second_ca(cluster).await,
        (Step::Switch, Phase::Prepared) | (Step::Finish, Phase::Switched) => {
            wait_for_others(flags, cluster, new_ca).await
        }
        (_, Phase::Idle) => Err(out_of_order("prepare")),
        (_, Phase::Prepared) => Err(out_of_order("switch")),
        (_, Phase::Switched) => Err(out_of_order("finish")),
    }
}

async fn revoke_tokens_for_step(step: Step, cluster: &Cluster, new_ca: &str) -> Result<(), Fatal> {
    let expected_state = match step {
        Step::Prepare => None,
        Step::Switch => Some(ca_state(new_ca, Phase::Switched)?),
        Step::Finish => Some(ca_state(new_ca, Phase::Idle)?),
    };
    cluster.revoke_server_tokens(expected_state.as_deref()).await?;
    Ok(())
}

fn print_next_steps(step: Step, pki: &Path) {
    match step {
        Step::Prepare => println!(
            "The new CA is trusted. Before `knarr certificate rotate-ca switch`:\n  \
             - copy {} to the same place on every other server\n  \
             - replace your copies of the kubeconfig\n  \
             - restart the Pods that use the API, unless they reload their ca.crt",
            pki.join(rotation::NEXT).display()
        ),
        Step::Switch => println!(
            "The new CA signs. Before `knarr certificate rotate-ca finish`:\n  \
             - run this step on every other server\n  \
             - replace your copies of the kubeconfig, and other client certificates"
        ),
        Step::Finish => println!(
            "This server no longer trusts the old CA. Run this step on every other server, and \
             back up: earlier backups have the old CA."
        ),
    }
}

fn out_of_order(step: &str) -> Fatal {
    Fatal(format!("the next step on this server is `knarr certificate rotate-ca {step}`"))
}

async fn refuse_second_ca(cluster: &Cluster) -> Result<(), Fatal> {
    if hashes(&ClusterInfo::fetch(&cluster.client).await?.ca_bundle).len() > 1 {
        return Err(Fatal(format!(
            "another server has begun a rotation: copy its pki/{} to this one",
            rotation::NEXT
        )));
    }
    Ok(())
}

async fn wait_for_others(
    flags: &RotateFlags,
    cluster: &Cluster,
    new_ca: &str,
) -> Result<(), Fatal> {
    if flags.force {
        return Ok(());
    }

    let deadline = Instant::now() + flags.catch_up_timeout;
    let mut is_announced = false;
    loop {
        let behind = lagging_members(flags.step, cluster, new_ca).await?.join(", ");
        if behind.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Fatal(format!(
                "these have not completed the previous step, so nothing was changed: {behind}; \
                     start or upgrade them, delete Nodes that are gone, or use --force"
            )));
        }

        if !is_announced {
            eprintln!("Waiting for {behind} …");
            is_announced = true;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The servers and nodes that do not trust the new CA yet or, for the last step, do not use it.
async fn lagging_members(
    step: Step,
    cluster: &Cluster,
    new_ca: &str,
) -> Result<Vec<String>, Fatal> {
    let (probe, annotation) = match step {
        Step::Finish => (Kubeconfig { ca: new_ca.to_owned(), ..cluster.config.clone() }, ISSUER),
        _ => (
            cluster.config.with_client(rotation::probe(&knarr_os::paths::pki(&cluster.data))?),
            TRUSTED,
        ),
    };

    let absent = cluster.absent_members().await?.into_iter();
    let mut behind: Vec<_> = absent.map(|name| format!("member {name}")).collect();

    for server in discovery::servers(&cluster.client, &cluster.config.server).await? {
        let client = Client::connect(&Kubeconfig { server: server.clone(), ..probe.clone() })?;
        if discovery::get(&client, "/version").await.is_err() {
            behind.push(format!("server {server}"));
        }
    }

    let nodes = discovery::get(&cluster.client, "/api/v1/nodes").await?;
    let hash = knarr_pki::ca_hash(new_ca)?;
    let nodes = items(&nodes, "/items").filter(|node| {
        !node["metadata"]["annotations"][annotation].as_str().is_some_and(|it| it.contains(&hash))
    });
    behind.extend(nodes.map(|node| format!("node {}", text(node, "/metadata/name"))));
    Ok(behind)
}

/// A server writes its admin kubeconfig at the end of its start.
async fn wait_for_restart(flags: &RotateFlags, new_hash: &str) -> Result<(), Fatal> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while Instant::now() < deadline {
        let cluster = flags.cluster.connect()?;
        // The new CA is second in the bundle after `prepare`, first after `switch`, and then alone.
        let is_loaded = match (flags.step, &hashes(&cluster.config.ca)[..]) {
            (Step::Prepare, [_, ca]) | (Step::Switch, [ca, _]) | (Step::Finish, [ca]) => {
                ca == new_hash
            }
            _ => false,
        };
        if is_loaded && discovery::get(&cluster.client, "/version").await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }

    Err(Fatal("the step is saved, but the server has not restarted with it: see its log".into()))
}
