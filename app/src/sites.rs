//! `knarr sites`: how the members of a group stand, and what the loss of each site would cost now.

mod promote;
pub(crate) mod remove;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use knarr_apiserver::Page;
use knarr_client::{Client, Method};
use knarr_etcd::{EtcdServer, Named, Placed};
use knarr_pki::Kubeconfig;
use knarr_store::group::ClusterStatus;
use knarr_store::group::consensus::CheckStatus;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::about::Format;
use crate::group::reachable;
use crate::kubeconfig;
use crate::process::Fatal;
use crate::socket::{self, Answering, Question};
use report::Report;

/// How long the leader may take to say how the group stands.
const PATIENCE: Duration = Duration::from_secs(3);

const DATA_DIR: &str = "/var/lib/knarr";

/// Which member to ask.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = false)]
pub(crate) struct SitesFlags {
    /// What to do instead.
    #[command(subcommand)]
    command: Option<SitesCommand>,
    /// The cluster's name, if it was started with one.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// The data directory of a member on this machine.
    #[arg(long, default_value = DATA_DIR, value_name = "DIR", global = true)]
    data_dir: PathBuf,
    /// Ask the API server of this kubeconfig [default: a member on this machine, or where there is
    /// none, the server that kubectl asks].
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The form of the answer.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// What can be done about sites.
#[derive(Clone, Debug, Subcommand)]
enum SitesCommand {
    /// Let a follower in another city go on alone, after all members that vote are lost.
    Promote(promote::PromoteFlags),
    /// Remove a member from the group.
    Remove(remove::RemoveFlags),
}

/// Asks the member of a data directory, or an API server.
pub(crate) async fn run(flags: SitesFlags) -> Result<(), Fatal> {
    match &flags.command {
        Some(SitesCommand::Promote(wanted)) => return promote::run(&flags.data_dir, wanted).await,
        Some(SitesCommand::Remove(wanted)) => return remove::run(&flags.data_dir, wanted).await,
        None => {}
    }
    let tree = match &flags.kubeconfig {
        Some(file) => ask_api(file).await?,
        None => match (ask(&flags.data_dir, Question::Sites, "").await, kubeconfig::in_use()) {
            (Err(_), file) if flags.data_dir == Path::new(DATA_DIR) && file.exists() => {
                let server = Kubeconfig::read(&file)?.server;
                eprintln!("No member answers on this machine: asking {server}");
                ask_api(&file).await?
            }
            (told, _) => told?,
        },
    };
    refuse(&tree)?;
    flags.output.print(&tree, &report::text(&tree))
}

/// Turns an answer that is a refusal into an error.
fn refuse(answer: &Value) -> Result<(), Fatal> {
    answer["refused"].as_str().map_or(Ok(()), |why| Err(Fatal(why.to_owned())))
}

/// Asks the member of a data directory, which has to be one of a group.
async fn ask(data: &Path, question: Question, rest: &str) -> Result<Value, Fatal> {
    socket::ask(data, question, rest.as_bytes()).await.map_err(|error| {
        let dir = data.display();
        Fatal(format!(
            "no member of a group with data runs on {dir} ({error}): ask where one does, and name \
             its folder by --data-dir"
        ))
    })
}

async fn ask_api(kubeconfig: &Path) -> Result<Value, Fatal> {
    let client = Client::connect(&Kubeconfig::read(kubeconfig)?)?;
    let page = client.send(Method::Get, "/sites", "application/json", Bytes::new()).await?;
    Ok(serde_json::from_slice(&page)?)
}

/// The API server's page `/sites`.
pub(crate) fn page(answering: Answering) -> Page {
    Box::new(move || {
        let answering = answering.clone();
        Box::pin(async move { answer(Question::Sites, &answering).await })
    })
}

/// Answers what is asked about sites.
pub(crate) async fn answer(question: Question, answering: &Answering) -> Value {
    let Answering { server, store, .. } = answering;
    match question {
        _ if store.group().is_none() => json!({
            "refused": "this store has no group: a start with --site makes it the first of one",
        }),
        Question::Outlook => promote::outlook(server, store).await,
        Question::Promote => promote::promote(server, store).await,
        _ => look(answering).await.tree(),
    }
}

/// How the group stands, as its leader says, or without one, as it is seen from here.
async fn look(Answering { server, store, versions, peers, .. }: &Answering) -> Report {
    let (mut placed, own) = (server.placed(), store.identity().member);
    placed.sort_by_key(|member| (site(member), member.name.clone()));
    let sites = members_by_site(&placed);
    let status = store.group().map(|group| group.borrow().clone()).unwrap_or_default();
    let standing = match status.leader {
        Some(_) => {
            let sets = sites.values().map(|members| members.iter().copied().collect()).collect();
            timeout(PATIENCE, store.standing(sets)).await.ok().and_then(Result::ok)
        }
        None => None,
    };
    let behind = status.behind_since(store.now());
    let (entries_behind, version) = (status.entries_behind(), server.agreed());
    let versions = versions.borrow().iter().map(|(id, known)| (*id, known.newest)).collect();
    let unreachable = unreachable(server, own, standing.as_ref()).await;
    let outsiders = peers.iter().flat_map(|peers| peers.outsiders()).collect();
    let CheckStatus { alarms, last_check } = store.check_status();
    Report {
        placed,
        own,
        standing,
        behind,
        entries_behind,
        version,
        versions,
        unreachable,
        outsiders,
        alarms,
        last_check,
    }
}

/// The members that take no connection from here. Those that keep up with a leader are not asked.
async fn unreachable(
    server: &EtcdServer,
    own: u64,
    standing: Option<&ClusterStatus>,
) -> BTreeSet<u64> {
    let statuses = standing.iter().flat_map(|standing| &standing.members);
    let in_sync: Vec<u64> = statuses.filter(|it| it.lag == Some(0)).map(|it| it.id).collect();
    let mut asked = JoinSet::new();
    for member in server.members() {
        if member.id != own && !in_sync.contains(&member.id) {
            let named = Named { name: member.name, peer_urls: member.peer_ur_ls };
            let probe = reachable(std::iter::once(named));
            asked.spawn(async move { probe.await.is_empty().then_some(member.id) });
        }
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// Who would be lost with each site. A member that nobody has said anything of stands alone.
fn members_by_site(placed: &[Placed]) -> BTreeMap<String, BTreeSet<u64>> {
    let mut sites = BTreeMap::<String, BTreeSet<u64>>::new();
    for member in placed {
        sites.entry(site(member)).or_default().insert(member.id);
    }
    sites
}

/// Where a member stands, or itself.
fn site(member: &Placed) -> String {
    match (&*member.site, &*member.name) {
        ("", "") => format!("{:x}", member.id),
        ("", name) => name.to_owned(),
        (site, _) => site.to_owned(),
    }
}
