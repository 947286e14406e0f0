//! `knarr why` and `knarr trace`: read what a diagnosis asks for, and print it.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Read as _};
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use knarr_api_core::{ClientError, Method, Reason};
use knarr_client::Client;
use knarr_diagnosis_core::{
    Answer, Finding, LOOKUP, Snapshot, Target, TargetError, connection, denied, why,
};
use knarr_pki::Kubeconfig;
use serde_json::Value;

use crate::about::Format;
use crate::kubeconfig;
use crate::process::Fatal;

/// As a word in place of an object: the rest is a refusal.
const DENIED: &str = "denied";
/// In the same place: the rest are the ends of a connection.
const CONNECTION: &str = "connection";
/// More than any refusal has.
const MAX_MESSAGE: u64 = 1 << 20;

/// Whom to ask, and how to answer.
#[derive(Clone, Debug, Args)]
pub(crate) struct QuestionFlags {
    /// The cluster's name, if it was started with one.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Where the objects are [default: the kubeconfig's].
    #[arg(long, short, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<String>,
    /// Whom to ask, and as whom [default: the one that kubectl takes, or the administrator's].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// The form of the answer.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// What to explain.
#[derive(Clone, Debug, Args)]
pub(crate) struct WhyFlags {
    /// KIND/NAME, such as pod/web; or `denied` and what kubectl said, which may come by a pipe
    /// (kubectl … 2>&1 | knarr why denied); or `connection` POD POD:PORT.
    #[arg(required = true, value_name = "OBJECT")]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) question: QuestionFlags,
}

/// What to follow.
#[derive(Clone, Debug, Args)]
pub(crate) struct TraceFlags {
    /// The Pod that connects: pod/NAME, or pod/NAMESPACE/NAME.
    #[arg(value_name = "POD")]
    pub(crate) from: String,
    /// Where to: service/NAME:PORT, pod/NAME:PORT or HOST:PORT; in other namespaces
    /// service/NAMESPACE/NAME:PORT, and by other protocols PORT/udp.
    #[arg(value_name = "TO")]
    pub(crate) to: String,
    #[command(flatten)]
    pub(crate) question: QuestionFlags,
}

/// An API server, and the namespace that people mean there.
struct Cluster {
    client: Client,
    namespace: String,
}

impl Cluster {
    fn connect(flags: &QuestionFlags) -> Result<Self, Fatal> {
        let file: PathBuf = flags.kubeconfig.clone().unwrap_or_else(kubeconfig::in_use);
        let config = Kubeconfig::read(&file)?;
        let client = Client::connect(&config)?;
        let namespaces = [flags.namespace.clone().unwrap_or_default(), config.namespace];
        let namespace = namespaces.into_iter().find(|it| !it.is_empty());
        Ok(Self { client, namespace: namespace.unwrap_or_else(|| "default".to_owned()) })
    }
}

/// Explains an object, or a refusal.
pub(crate) async fn run(flags: WhyFlags) -> Result<(), Fatal> {
    let Cluster { client, namespace } = Cluster::connect(&flags.question)?;
    let finding = match flags.words.split_first() {
        Some((first, message)) if first == DENIED => {
            let message = if message.is_empty() { read_message()? } else { message.join(" ") };
            let finding = ask(&client, |known| denied(&message, known)).await?;
            finding.ok_or_else(|| Fatal("this is no refusal that is known here".to_owned()))?
        }
        first => {
            let question = |known: &Snapshot| match first {
                Some((first, ends)) if first == CONNECTION => {
                    connection(ends, &namespace, known).map_err(Fatal)
                }
                _ => explain(&flags.words, &namespace, known),
            };
            ask(&client, question).await??
        }
    };
    flags.question.output.print(&finding.to_json(), &finding.to_string())
}

/// Follows a connection; an error when it ends too early.
pub(crate) async fn trace(flags: TraceFlags) -> Result<(), Fatal> {
    let Cluster { client, namespace } = Cluster::connect(&flags.question)?;
    let question =
        |known: &Snapshot| knarr_diagnosis_core::trace(&flags.from, &flags.to, &namespace, known);
    let trace = ask(&client, question).await?.map_err(Fatal)?;
    flags.question.output.print(&trace.to_json(), &trace.to_string())?;
    match trace.end() {
        Some(step) => Err(Fatal(format!("the connection ends early ({})", step.layer))),
        None => Ok(()),
    }
}

fn explain(words: &[String], namespace: &str, known: &Snapshot) -> Result<Finding, Fatal> {
    let fatal = |error: TargetError| Fatal(error.to_string());
    why(&Target::parse(words, namespace, known).map_err(fatal)?, known).map_err(Fatal)
}

fn read_message() -> Result<String, Fatal> {
    let input = std::io::stdin();
    if input.is_terminal() {
        let how = "which refusal? `kubectl … 2>&1 | knarr why denied`, or its text behind `denied`";
        return Err(Fatal(how.to_owned()));
    }
    let mut message = String::new();
    input.take(MAX_MESSAGE).read_to_string(&mut message)?;
    Ok(message)
}

/// Asks, and reads what was missing, until nothing is.
async fn ask<T>(client: &Client, question: impl Fn(&Snapshot) -> T) -> Result<T, Fatal> {
    let mut known = Snapshot::default();
    loop {
        let answer = question(&known);
        let missing = known.take_missing();
        if missing.is_empty() {
            return Ok(answer);
        }
        for path in missing {
            if let Some(name) = path.strip_prefix(LOOKUP) {
                let addresses = look_up(name).await;
                known.insert(path, Answer::Found(addresses));
                continue;
            }
            let read = client.send(Method::Get, &path, "", Bytes::new()).await;
            let answer = match read {
                Ok(body) => Answer::Found(serde_json::from_slice(&body)?),
                Err(error) if error.is(Reason::NotFound) => Answer::Absent,
                Err(ClientError::Refused(status)) => Answer::Refused(status.message),
                Err(error) => return Err(error.into()),
            };
            known.insert(path, answer);
        }
    }
}

/// What this machine's resolver knows of a name: nodes may know more, or less.
async fn look_up(name: &str) -> Value {
    let found = tokio::net::lookup_host((name, 0)).await;
    let addresses: BTreeSet<IpAddr> = found.into_iter().flatten().map(|it| it.ip()).collect();
    addresses.into_iter().map(|address| address.to_string()).collect()
}
