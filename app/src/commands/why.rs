//! `knarr why`: fetches the objects that a diagnosis needs, and prints it.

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
use serde_json::Value;

use crate::base::fatal::Fatal;
use crate::base::kubeconfig;
use crate::base::output::Format;

/// A first argument that is followed by a denial message.
const DENIED: &str = "denied";
/// A first argument that is followed by the two ends of a connection.
const CONNECTION: &str = "connection";
/// Maximum size of a denial message on standard input.
const MAX_MESSAGE: u64 = 1 << 20;

/// Flags shared by `knarr why` and `knarr trace`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DiagnosisFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Namespace of the objects [default: the current context's namespace].
    #[arg(long, short, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<String>,
    /// Path to the kubeconfig file [default: kubectl's, else the admin kubeconfig].
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context [default: the current context].
    #[arg(long, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

/// Flags of `knarr why`.
#[derive(Clone, Debug, Args)]
pub(crate) struct WhyFlags {
    /// Object to explain: KIND/NAME, such as pod/web.
    ///
    /// Use `denied MESSAGE` for an error from kubectl, which may be piped (kubectl … 2>&1 | knarr
    /// why denied), or `connection POD POD:PORT` for a connection.
    #[arg(required = true, value_name = "OBJECT")]
    pub(crate) words: Vec<String>,
    #[command(flatten)]
    pub(crate) question: DiagnosisFlags,
}

/// An API client and the default namespace.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) namespace: String,
}

impl Cluster {
    pub(crate) fn connect(flags: &DiagnosisFlags) -> Result<Self, Fatal> {
        let config = kubeconfig::load(
            flags.kubeconfig.as_deref(),
            flags.context.as_deref().unwrap_or_default(),
        )?;
        let client = Client::connect(&config)?;
        let namespaces = [flags.namespace.clone().unwrap_or_default(), config.namespace];
        let namespace = namespaces.into_iter().find(|it| !it.is_empty());
        Ok(Self { client, namespace: namespace.unwrap_or_else(|| "default".to_owned()) })
    }
}

/// Explains an object, a denial or a connection.
pub(crate) async fn run(flags: WhyFlags) -> Result<(), Fatal> {
    let Cluster { client, namespace } = Cluster::connect(&flags.question)?;
    let finding = match flags.words.split_first() {
        Some((first, message)) if first == DENIED => {
            let message = if message.is_empty() { read_message()? } else { message.join(" ") };
            let finding = ask(&client, |known| denied(&message, known)).await?;
            finding.ok_or_else(|| Fatal("unrecognized denial message".to_owned()))?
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

fn explain(words: &[String], namespace: &str, known: &Snapshot) -> Result<Finding, Fatal> {
    let fatal = |error: TargetError| Fatal(error.to_string());
    why(&Target::parse(words, namespace, known).map_err(fatal)?, known).map_err(Fatal)
}

fn read_message() -> Result<String, Fatal> {
    let input = std::io::stdin();
    if input.is_terminal() {
        let how = "no denial message given: pass it after `denied`, or pipe it: `kubectl … 2>&1 | \
                   knarr why denied`";
        return Err(Fatal(how.to_owned()));
    }
    let mut message = String::new();
    input.take(MAX_MESSAGE).read_to_string(&mut message)?;
    Ok(message)
}

/// Repeats `question`, fetching the objects that it lacked, until it lacks none.
pub(crate) async fn ask<T>(client: &Client, question: impl Fn(&Snapshot) -> T) -> Result<T, Fatal> {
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

/// Resolves a name on this machine. A node's resolver may give another result.
async fn look_up(name: &str) -> Value {
    let found = tokio::net::lookup_host((name, 0)).await;
    let addresses: BTreeSet<IpAddr> = found.into_iter().flatten().map(|it| it.ip()).collect();
    addresses.into_iter().map(|address| address.to_string()).collect()
}
