//! Join tokens: `K10<hash of the CA>::<id>.<secret>`. The hash authenticates the server to the
//! node, and the rest is a bootstrap token that authenticates the node to the server.
//!
//! A token is valid while its Secret exists. The Secret is written only when the token is created,
//! so deleting it revokes the token permanently and on all servers.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use knarr_api_core::{ClientError, ObjectKey, Reason, Resource};
use knarr_client::Client;
use knarr_json_core::{Value, json};
use tracing::warn;

use crate::Error;

/// The group of all server tokens.
pub const SERVER_GROUP: &str = "system:bootstrappers:knarr:servers";
const PREFIX: &str = "K10";
/// The namespace of token Secrets.
pub const NAMESPACE: &str = "kube-system";
/// The size of a token file, in bytes.
const MAX_FILE: u64 = 1 << 20;
/// The resource that stores tokens.
pub const SECRETS: Resource = Resource::new("v1", "secrets");
/// The `type` of a bootstrap token Secret.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";

/// The role in which a token lets a machine join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node.
    Node,
    /// A server, which gets the cluster's keys.
    Server,
}

impl Role {
    /// The role as `--role` spells it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Server => "server",
        }
    }
}

/// A token's metadata.
pub struct TokenDetails {
    /// Shown by `knarr token list`.
    pub description: String,
    /// `None` if the token never expires.
    pub expiration: Option<Timestamp>,
}

impl TokenDetails {
    /// For a token in a server's data directory.
    pub fn of_default_token(host: &str) -> Self {
        Self { description: format!("default token of {host}"), expiration: None }
    }
}

/// `--token` or `--token-file`. The file is read only when a token is needed, and again each time.
#[derive(Clone, Debug)]
pub struct TokenSource {
    /// The token itself.
    pub text: Option<String>,
    /// Takes precedence over `text`.
    pub file: Option<PathBuf>,
}

impl TokenSource {
    /// Returns `None` if neither flag was given.
    pub fn read(&self) -> Result<Option<String>, Error> {
        let Some(file) = &self.file else { return Ok(self.text.clone()) };
        let failed = |why: &dyn fmt::Display| {
            Error::Token(format!("failed to read the token {}: {why}", file.display()))
        };
        let mut bytes = Vec::new();
        let read = File::open(file).and_then(|it| it.take(MAX_FILE + 1).read_to_end(&mut bytes));
        if read.map_err(|error| failed(&error))? as u64 > MAX_FILE {
            return Err(failed(&"the file is too large for a token"));
        }
        // Editors and shells on Windows add a byte order mark, or write UTF-16.
        let text = knarr_yaml_core::decode_text(&bytes).map_err(|error| failed(&error))?;
        Ok(Some(text.into_owned()))
    }
}

/// A parsed join token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// Hash of the CA, hex.
    pub ca_hash: String,
    /// The bootstrap token, `id.secret`.
    pub bootstrap: String,
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}::{}", self.ca_hash, self.bootstrap)
    }
}

impl JoinToken {
    /// Parses a token; surrounding whitespace is ignored.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let parts = text.trim().strip_prefix(PREFIX).and_then(|rest| rest.split_once("::"));
        let bad = "the join token is malformed: use the content of DATA_DIR/token of a server";
        let (ca_hash, bootstrap) = parts.ok_or_else(|| Error::Token(bad.to_owned()))?;
        Ok(Self { ca_hash: ca_hash.to_owned(), bootstrap: bootstrap.to_owned() })
    }

    /// The public part, which names the token.
    pub fn id(&self) -> &str {
        self.parts().0
    }

    fn parts(&self) -> (&str, &str) {
        self.bootstrap.split_once('.').unwrap_or_default()
    }

    /// The error for a token that the API server answers with 401.
    pub fn rejected(&self) -> Error {
        let id = self.id();
        Error::Token(format!(
            "the join token {id} is wrong, expired or revoked; see `knarr token list`"
        ))
    }

    /// Makes a token and its Secret.
    pub async fn create(
        client: &Client,
        ca: &str,
        role: Role,
        details: &TokenDetails,
        annotations: Value,
    ) -> Result<Self, Error> {
        let bootstrap = format!("{}.{}", random_word(6)?, random_word(16)?);
        let token = Self { ca_hash: knarr_pki::ca_hash(ca)?, bootstrap };
        let mut secret = token.secret(role, details);
        secret["metadata"]["annotations"] = annotations;
        client.create(SECRETS, NAMESPACE, &secret).await?;
        Ok(token)
    }

    /// Whether the token from `file` has no Secret any more, and has to be replaced. If the Secret
    /// cannot be read, the token is kept.
    pub async fn is_revoked(&self, client: &Client, file: &Path) -> bool {
        let (id, secret) = self.parts();
        let is_revoked = match client.get(SECRETS, &secret_key(id)).await {
            Ok(stored) => field(&stored, "token-secret").as_deref() != Some(secret),
            Err(error) if error.is(Reason::NotFound) => true,
            Err(error) => {
                warn!(id, %error, "failed to check whether the join token is valid");
                false
            }
        };

        if is_revoked {
            warn!(id, file = %file.display(), "the join token is revoked; writing a new one");
        }
        is_revoked
    }

    /// The bootstrap token Secret for this token.
    pub fn secret(&self, role: Role, details: &TokenDetails) -> Value {
        let (id, secret) = self.parts();
        let expiration = details.expiration.map(|at| format!("{at:.0}"));
        let fields = [
            ("token-id", Some(id)),
            ("token-secret", Some(secret)),
            ("description", Some(&details.description)),
            ("usage-bootstrap-authentication", Some("true")),
            ("usage-bootstrap-signing", Some("true")),
            ("expiration", expiration.as_deref()),
            ("auth-extra-groups", (role == Role::Server).then_some(SERVER_GROUP)),
        ];

        let encode = |(key, value): (_, Option<&str>)| Some((key, BASE64_STANDARD.encode(value?)));
        json!({
            "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
            "metadata": {"name": format!("bootstrap-token-{id}"), "namespace": NAMESPACE},
            "data": fields.into_iter().filter_map(encode).collect::<Value>(),
        })
    }
}

/// Writes a server's default node token at the first start, and after it was revoked.
pub async fn ensure_default(
    client: &Client,
    file: &Path,
    ca: &str,
    details: &TokenDetails,
) -> Result<(), Error> {
    if let Some(token) = load_default(file, JoinToken::parse)?
        && !token.is_revoked(client, file).await
    {
        return Ok(());
    }

    match JoinToken::create(client, ca, Role::Node, details, json!({})).await {
        Ok(token) => knarr_pki::write_private(file, format!("{token}\n").as_bytes())?,
        // The API must come up, for example to free space.
        Err(error) => warn!(%error, "failed to create the join token; run `knarr token rotate`"),
    }
    Ok(())
}

/// Returns whether the object existed.
pub async fn delete(
    client: &Client,
    resource: Resource,
    key: &ObjectKey,
) -> Result<bool, ClientError> {
    match client.delete(resource, key, &json!({})).await {
        Err(error) if error.is(Reason::NotFound) => Ok(false),
        result => result.map(|_| true),
    }
}

pub(crate) fn secret_key(id: &str) -> ObjectKey {
    ObjectKey::new(NAMESPACE, format!("bootstrap-token-{id}"))
}

/// Decodes an entry of a Secret's `data`.
pub fn field(secret: &Value, key: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(secret["data"][key].as_str()?).ok()?).ok()
}

fn random_word(length: usize) -> Result<String, Error> {
    const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let mut bytes = vec![0; length];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::System(format!("failed to get random bytes: {error}")))?;
    Ok(bytes.iter().map(|byte| LETTERS[usize::from(byte % 32)] as char).collect())
}

/// A server's default token; `None` if its file is missing or blank, so that it gets a new one.
pub fn load_default<T>(
    path: &Path,
    parse: impl FnOnce(&str) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    if crate::is_blank(path) { Ok(None) } else { load(path, parse) }
}

/// The token in a file; `None` only if there is no such file.
fn load<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, Error>) -> Result<Option<T>, Error> {
    let cause = match std::fs::read_to_string(path).map(|text| parse(&text)) {
        Ok(Ok(token)) => return Ok(Some(token)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Ok(Err(_)) => "it holds no token".to_owned(),
        Err(error) => error.to_string(),
    };
    let path = path.display();
    Err(Error::Token(format!(
        "failed to read {path}: {cause}; restore it, or delete it to get a new one"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_token_file_is_reported_and_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("token");
        for content in [&b""[..], b"\xff", b"\xff\xfeK\x001\x000\x00"] {
            std::fs::write(&path, content).expect("written");
            let Err(Error::Token(why)) = load(&path, JoinToken::parse) else { panic!("accepted") };
            assert!(why.contains(&*path.to_string_lossy()) && why.contains("delete it"), "{why}");
            assert_eq!(std::fs::read(&path).expect("read"), content);
        }
    }

    #[test]
    fn token_file_may_have_a_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let source = TokenSource { text: None, file: Some(file.path().to_owned()) };
        let text = "\u{feff}K10abc::abcdef.0123456789abcdef\r\n";
        for bytes in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write::<_, Vec<u8>>(&file, bytes).expect("written");
            let read = source.read().expect("read").expect("a token");
            assert_eq!(JoinToken::parse(&read).expect("valid").id(), "abcdef");
        }
    }
}
