//! `knarr token`: lists, creates, revokes and rotates join tokens through a local server's API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use jiff::Timestamp;
use knarr_api_core::Reason;
use knarr_client::Client;
use knarr_client::discovery;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_membership::default_tokens;
use knarr_membership::rotation::absent_members;
use knarr_membership::server_token::{CA_STATE, ServerToken, revoke};
use knarr_membership::socket::{self, Request};
use knarr_membership::token::{
    self, JoinToken, NAMESPACE, Role, SECRET_TYPE, SECRETS, TokenDetails, field, load_default,
};
use knarr_os::clock::now;
use knarr_pki::rotation::{self, Phase};
use knarr_process::address;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;
use knarr_process::parse::duration_or_zero;

/// Flags of `knarr token`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TokenFlags {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum TokenCommand {
    /// List the tokens of all servers, without their secret parts.
    #[command(visible_alias = "ls")]
    List {
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Format::Text)]
        output: Format,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Create a token and print it.
    Create {
        /// Role of the machines that join with this token.
        #[arg(long, value_enum, default_value_t = RoleArg::Node)]
        role: RoleArg,
        /// Time until the token expires; 0 means never.
        #[arg(long, default_value = "24h", value_name = "DURATION")]
        #[arg(value_parser = duration_or_zero)]
        ttl: Duration,
        /// Description, shown by `knarr token list`.
        #[arg(long, default_value = "", value_name = "TEXT")]
        description: String,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Revoke tokens on all servers. Machines that have joined are not affected.
    #[command(visible_alias = "delete")]
    Revoke {
        /// Token IDs, as `knarr token list` shows them.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Replace this server's default token, and revoke the old one.
    ///
    /// The token is in DATA_DIR/token, or DATA_DIR/server-token for servers.
    Rotate {
        /// Token to rotate.
        #[arg(long, value_enum, default_value_t = RoleArg::Node)]
        role: RoleArg,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ClusterFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Data directory of a running server.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
}

/// A server on this machine.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) data: PathBuf,
    /// The admin kubeconfig. Its first CA is the one that signs.
    pub(crate) config: Kubeconfig,
}

pub(crate) async fn run(flags: TokenFlags) -> Result<(), Fatal> {
    match flags.command {
        TokenCommand::List { output, cluster } => cluster.connect()?.list(output).await,
        TokenCommand::Create { role, ttl, description, cluster } => {
            let expiration = (!ttl.is_zero()).then(|| now().checked_add(ttl)).transpose()?;
            let details = TokenDetails { description, expiration };
            println!("{}", cluster.connect()?.create(role.into(), &details).await?);
            Ok(())
        }
        TokenCommand::Revoke { ids, cluster } => cluster.connect()?.revoke(&ids).await,
        TokenCommand::Rotate { role, cluster } => cluster.connect()?.rotate(role.into()).await,
    }
}

impl ClusterFlags {
    pub(crate) fn connect(&self) -> Result<Cluster, Fatal> {
        let config =
            Kubeconfig::read(&knarr_os::paths::kubeconfig(&self.data_dir)).map_err(|error| {
                Fatal(format!("{error}; run this as root on a server, or set --data-dir"))
            })?;
        Ok(Cluster { client: Client::connect(&config)?, data: self.data_dir.clone(), config })
    }
}

impl Cluster {
    async fn secrets(&self) -> Result<Vec<Value>, Fatal> {
        let secrets = self.client.list(SECRETS, NAMESPACE, "").await?;
        let secrets = secrets["items"].as_array().into_iter().flatten();
        Ok(secrets.filter(|it| it["type"] == SECRET_TYPE).cloned().collect())
    }

    /// The key-holding members that are down or out of date.
    pub(crate) async fn absent_members(&self) -> Result<Vec<String>, Fatal> {
        match discovery::get(&self.client, "/sites").await {
            // The server has an external etcd.
            Err(error) if error.is(Reason::NotFound) => Ok(Vec::new()),
            sites => Ok(absent_members(&sites?)),
        }
    }

    /// Each server token holds a copy of the keys, which a rotation makes stale. Those that were
    /// created in the CA state `current` stay: their servers have taken the step already.
    pub(crate) async fn revoke_server_tokens(&self, current: Option<&str>) -> Result<(), Fatal> {
        let is_stale = |secret: &&Value| {
            current.is_none_or(|state| secret["metadata"]["annotations"][CA_STATE] != state)
        };
        let secrets = self.secrets().await?;
        let stale: Vec<_> = secrets.iter().filter(is_stale).map(|it| row(it, now())).collect();

        for token in stale.iter().filter(|token| token["role"] == Role::Server.name()) {
            let id = token["id"].as_str().unwrap_or_default();
            revoke(&self.client, id).await?;
            println!("Revoked server token {id}, which holds the old keys.");
        }
        Ok(())
    }

    /// Revokes all server tokens, and replaces this server's default one.
    pub(crate) async fn replace_server_tokens(&self) -> Result<(), Fatal> {
        self.revoke_server_tokens(None).await?;
        if self.file(Role::Server).exists() {
            self.rotate(Role::Server).await?;
            println!(
                "Other servers get a new one at their next start, or with `knarr token rotate \
                 --role server` once they have the new keys."
            );
        }
        Ok(())
    }

    async fn list(&self, output: Format) -> Result<(), Fatal> {
        let rows: Vec<_> = self.secrets().await?.iter().map(|it| row(it, now())).collect();
        let line = |[id, role, expires, description]: [&str; 4]| {
            format!("{id:<8}{role:<8}{expires:<22}{description}").trim_end().to_owned()
        };
        let mut lines = vec![line(["ID", "ROLE", "EXPIRES", "DESCRIPTION"])];

        for row in &rows {
            let text = |key: &str| row[key].as_str().unwrap_or_default();
            let end = row["expiration"].as_str().unwrap_or("never");
            let end = if row["expired"] == true { "expired" } else { end };
            lines.push(line([text("id"), text("role"), end, text("description")]));
        }
        output.print(&json!({"tokens": rows}), &lines.join("\n"))
    }

    async fn create(&self, role: Role, details: &TokenDetails) -> Result<String, Fatal> {
        let Self { client, data, config: Kubeconfig { ca, .. } } = self;
        let pki = knarr_os::paths::pki(data);
        let signer = std::fs::read_to_string(pki.join("ca.crt")).unwrap_or(ca.clone());
        if rotation::phase(&pki) == Phase::Switched
            && (pki.join(rotation::NEXT).exists()
                || knarr_pki::ca_hash(&signer)? != knarr_pki::ca_hash(ca)?)
        {
            return Err(Fatal("the server has not switched to its new CA yet: try again".into()));
        }

        match role {
            Role::Node => {
                Ok(JoinToken::create(client, ca, role, details, json!({})).await?.to_string())
            }
            Role::Server if knarr_os::paths::server_token(data).exists() => {
                Ok(ServerToken::create(client, data, ca, details).await?.to_string())
            }
            Role::Server => Err(Fatal(
                "servers can only join a group: restart this server with --site first".to_owned(),
            )),
        }
    }

    async fn revoke(&self, ids: &[String]) -> Result<(), Fatal> {
        // The argument is not echoed: it may be a whole token.
        if !ids.iter().all(|id| id.len() == 6 && id.bytes().all(|c| c.is_ascii_alphanumeric())) {
            return Err(Fatal("a token ID has six characters; see `knarr token list`".to_owned()));
        }

        let mut unknown = Vec::new();
        for id in ids {
            match revoke(&self.client, id).await? {
                true => println!("Revoked token {id}."),
                false => unknown.push(id.as_str()),
            }
        }

        for role in [Role::Node, Role::Server] {
            let file = self.file(role);
            if own_id(&file, role).is_ok_and(|id| id.is_some_and(|id| ids.contains(&id))) {
                let file = file.display();
                let role = role.name();
                println!(
                    "{file} gets a new token at the next start, or with `knarr token rotate --role \
                     {role}`."
                );
            }
        }

        match unknown.is_empty() {
            true => Ok(()),
            false => Err(Fatal(format!("no such token: {}", unknown.join(", ")))),
        }
    }

    async fn rotate(&self, role: Role) -> Result<(), Fatal> {
        let file = self.file(role);
        let old = own_id(&file, role)?;
        let new = self.create(role, &TokenDetails::of_default_token(&address::host_name())).await?;

        // Revoke before rewriting the file: after an interruption it still names the token to
        // revoke.
        if let Some(old) = old
            && revoke(&self.client, &old).await?
        {
            println!("Revoked token {old}.");
        }
        knarr_pki::write_private(&file, format!("{new}\n").as_bytes())?;
        println!("The new token is in {}.", file.display());

        // A server without a member has no address. Its next start repeats the claim.
        let sites = socket::ask(&self.data, Request::Sites, b"").await.unwrap_or_default();
        let member = knarr_diagnosis_core::sites::address(&sites["here"]);
        default_tokens::claim(&self.client, &self.data, &member).await.map_err(|error| {
            Fatal(format!(
                "failed to tie the new token to this member; restart the server: {error}"
            ))
        })?;
        Ok(())
    }

    fn file(&self, role: Role) -> PathBuf {
        match role {
            Role::Node => knarr_os::paths::token(&self.data),
            Role::Server => knarr_os::paths::server_token(&self.data),
        }
    }
}

/// The ID of the token in one of a server's two files.
fn own_id(file: &Path, role: Role) -> Result<Option<String>, Fatal> {
    let token = match role {
        Role::Node => load_default(file, JoinToken::parse)?,
        Role::Server => load_default(file, ServerToken::parse)?.map(|token| token.join),
    };
    Ok(token.map(|token| token.id().to_owned()))
}

/// The non-secret fields of a bootstrap token Secret.
fn row(secret: &Value, now: Timestamp) -> Value {
    let name = secret["metadata"]["name"].as_str().unwrap_or_default();
    let groups = field(secret, "auth-extra-groups").unwrap_or_default();
    let is_server = groups.split(',').any(|group| group == token::SERVER_GROUP);
    let role = if is_server { Role::Server } else { Role::Node };

    let expiration = field(secret, "expiration").filter(|text| !text.is_empty());
    let is_past = |text: &String| !text.parse::<Timestamp>().is_ok_and(|time| time > now);
    json!({
        "id": name.strip_prefix("bootstrap-token-").unwrap_or(name),
        "role": role.name(),
        "expired": expiration.as_ref().is_some_and(is_past),
        "expiration": expiration,
        "description": field(secret, "description").unwrap_or_default(),
    })
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoleArg {
    /// Join as a node.
    Node,
    /// Join as a server, which receives the cluster's private keys.
    Server,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Node => Self::Node,
            RoleArg::Server => Self::Server,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_list_shows_role_and_expiry_but_not_the_secret() {
        let token = JoinToken::parse("K10abc::abcdef.0123456789abcdef").unwrap();
        let end: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
        let details = TokenDetails { description: "rack 2".to_owned(), expiration: Some(end) };
        let secret = token.secret(Role::Server, &details);
        let expected = json!({"id": "abcdef", "role": "server", "expired": false,
            "expiration": "2026-01-02T00:00:00Z", "description": "rack 2"});
        assert_eq!(row(&secret, Timestamp::UNIX_EPOCH), expected);
        assert_eq!(row(&secret, end)["expired"], true);
        let secret =
            token.secret(Role::Node, &TokenDetails::of_default_token(&address::host_name()));
        assert_eq!(row(&secret, Timestamp::MAX)["expired"], false);
        assert_eq!(row(&secret, end)["role"], "node");
    }
}
