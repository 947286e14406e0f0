//! Server tokens, with which a new server joins a control plane and receives its keys.
//!
//! The keys are stored in a Secret, encrypted with the last part of the token, which is never
//! stored in the cluster. The rest is a join token whose bearer may read that Secret and join
//! nodes.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Component, Path};
use std::{fmt, fs, io};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::Client;
use knarr_gostd_core::hex;
use knarr_json_core::{Value, json};
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::rotation::{self, Phase};

use crate::Error;
use crate::token::{
    self, JoinToken, NAMESPACE, Role, SECRETS, SERVER_GROUP, TokenDetails, TokenSource, delete,
    secret_key,
};

const ROLES: Resource = Resource::new("rbac.authorization.k8s.io/v1", "roles");
const BINDINGS: Resource = Resource::new("rbac.authorization.k8s.io/v1", "rolebindings");
/// The Secret in which each starting server publishes the members' peer URLs.
const MEMBERS: &str = "knarr-servers";
/// The directory of peer certificates, which is all that a witness needs.
const PEERS: &str = "peers/";

/// The annotation of a server token's Secret with the [`ca_state`] at its creation.
pub const CA_STATE: &str = "knarr.io/ca-state";

/// Names a step of a CA rotation by the CA that signs, and the phase.
pub fn ca_state(ca: &str, phase: Phase) -> Result<String, Error> {
    let phase = match phase {
        Phase::Idle => "idle",
        Phase::Prepared => "prepared",
        Phase::Switched => "switched",
    };
    Ok(format!("{}/{phase}", knarr_pki::ca_hash(ca)?))
}

/// A join token followed by `::` and the key that decrypts the cluster's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerToken {
    /// The bootstrap token that may read the encrypted keys.
    pub join: JoinToken,
    key: [u8; 32],
}

/// Keys and certificates, by their path below `pki`.
type Files = BTreeMap<String, String>;

/// Which of the cluster's keys a joining machine stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope {
    /// All of them, for a control plane.
    All,
    /// Only the peer certificates, for a witness.
    Peers,
}

impl fmt::Display for ServerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = hex::encode(&self.key);
        write!(f, "{}::{key}", self.join)
    }
}

impl ServerToken {
    /// Parses a token; surrounding whitespace is ignored.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let bad = || {
            let what = "use the content of DATA_DIR/server-token of a server in the group";
            Error::Token(format!("invalid server token: {what}"))
        };
        let (join, hex) = text.trim().rsplit_once("::").ok_or_else(bad)?;
        let digit = |at: usize| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
        let key: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(digit).collect();
        let key = key.and_then(|key| key.try_into().ok()).ok_or_else(bad)?;
        Ok(Self { join: JoinToken::parse(join).map_err(|_| bad())?, key })
    }

    /// Makes a token, and stores the keys of `data` for it.
    pub async fn create(
        client: &Client,
        data: &Path,
        ca: &str,
        details: &TokenDetails,
    ) -> Result<Self, Error> {
        let mut key = [0; 32];
        getrandom::fill(&mut key)
            .map_err(|error| Error::System(format!("failed to get random bytes: {error}")))?;

        let annotations =
            json!({CA_STATE: ca_state(ca, rotation::phase(&knarr_os::paths::pki(data)))?});
        let join = JoinToken::create(client, ca, Role::Server, details, annotations).await?;
        let token = Self { join, key };
        token.store_keys(client, data).await?;
        Ok(token)
    }

    /// Stores the `pki` directory, encrypted, where holders of server tokens may read it.
    async fn store_keys(&self, client: &Client, data: &Path) -> Result<(), Error> {
        let mut files = Files::new();
        read_all(&knarr_os::paths::pki(data), "", &mut files)?;

        let name = object_name(self.join.id());
        let meta = json!({"name": name, "namespace": NAMESPACE});
        let keys = json!({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "type": "Opaque",
            "data": {"pki": self.seal(&serde_json::to_vec(&files)?)?}});

        let rule = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"],
            "resourceNames": [name, MEMBERS]});
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
            "metadata": meta, "rules": [rule]});

        let group =
            json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": SERVER_GROUP});
        let role_ref =
            json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name});
        let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
            "metadata": meta, "subjects": [group], "roleRef": role_ref});

        for (resource, object) in [(SECRETS, keys), (ROLES, role), (BINDINGS, binding)] {
            put(client, resource, &object).await?;
        }
        Ok(())
    }

    fn seal(&self, text: &[u8]) -> Result<String, Error> {
        let mut sealed = text.to_vec();
        let failed = |_| Error::System("failed to encrypt the cluster's keys".to_owned());
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.key).map_err(failed)?;
        let nonce = key.seal_in_place_append_tag(Aad::empty(), &mut sealed).map_err(failed)?;
        Ok(BASE64_STANDARD.encode([&nonce.as_ref()[..], &sealed].concat()))
    }

    fn open(&self, sealed: &str) -> Option<Vec<u8>> {
        let mut sealed = BASE64_STANDARD.decode(sealed).ok()?;
        let mut text = sealed.split_off(NONCE_LEN.min(sealed.len()));
        let nonce = Nonce::try_assume_unique_for_key(&sealed).ok()?;
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.key).ok()?;
        let len = key.open_in_place(nonce, Aad::empty(), &mut text).ok()?.len();
        text.truncate(len);
        Some(text)
    }
}

/// Names the objects that hold a token's keys.
fn object_name(id: &str) -> String {
    format!("knarr-server-{id}")
}

/// Deletes what [`ServerToken::store_keys`] wrote.
pub async fn delete_keys(client: &Client, id: &str) -> Result<(), Error> {
    for resource in [SECRETS, BINDINGS, ROLES] {
        token::delete(client, resource, &ObjectKey::new(NAMESPACE, object_name(id))).await?;
    }
    Ok(())
}

/// Lets servers join with this server's default token, which is made at the first start and after
/// it was revoked. `members` are the URLs of the store's group.
pub async fn offer(
    client: &Client,
    data: &Path,
    ca: &str,
    details: &TokenDetails,
    members: Vec<Vec<String>>,
) -> Result<(), Error> {
    let members_secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "Opaque",
        "metadata": {"name": MEMBERS, "namespace": NAMESPACE},
        "stringData": {"members": serde_json::to_string(&members)?}});
    put(client, SECRETS, &members_secret).await?;

    let file = knarr_os::paths::server_token(data);
    if let Some(token) = token::load_default(&file, ServerToken::parse)? {
        if !token.join.is_revoked(client, &file).await {
            return token.store_keys(client, data).await;
        }
        delete_keys(client, token.join.id()).await?;
    }

    let token = ServerToken::create(client, data, ca, details).await?;
    Ok(knarr_pki::write_private(&file, format!("{token}\n").as_bytes())?)
}

async fn put(client: &Client, resource: Resource, object: &Value) -> Result<(), Error> {
    match client.create(resource, NAMESPACE, object).await {
        Err(error) if error.is(Reason::AlreadyExists) => {
            let name = object.pointer("/metadata/name").and_then(Value::as_str);
            let key = ObjectKey::new(NAMESPACE, name.unwrap_or_default());
            client.update(resource, &key, "", object).await?;
        }
        result => drop(result?),
    }
    Ok(())
}

/// Adds all files below a folder.
fn read_all(dir: &Path, name: &str, files: &mut Files) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let (entry, path) = entry.map(|entry| (entry.file_name(), entry.path()))?;
        let name = format!("{name}{}", entry.to_string_lossy());
        match path.is_dir() {
            true => read_all(&path, &format!("{name}/"), files)?,
            false => drop(files.insert(name, fs::read_to_string(path)?)),
        }
    }
    Ok(())
}

/// Fetches the cluster's keys from one of `servers` into `data`. Returns the members' peer URLs.
pub async fn join(
    servers: &[String],
    token: &TokenSource,
    data: &Path,
    wanted: KeyScope,
) -> Result<Vec<Vec<String>>, Error> {
    let missing = "--join needs a server token: copy DATA_DIR/server-token of a server in the \
                   group to a file and pass --token-file";
    let token = token.read()?.ok_or_else(|| Error::Token(missing.to_owned()))?;
    let token = ServerToken::parse(&token)?;

    let mut errors = Vec::new();
    for server in servers {
        match fetch(server, &token).await {
            Ok((files, members)) => {
                write_all(&knarr_os::paths::pki(data), &files, wanted)?;
                return Ok(members);
            }
            Err(error) => errors.push(format!("{server}: {error}")),
        }
    }
    Err(Error::Join(format!("--join: {}", errors.join("; "))))
}

/// Fetches and decrypts the keys, and fetches each member's peer URLs.
async fn fetch(server: &str, token: &ServerToken) -> Result<(Files, Vec<Vec<String>>), Error> {
    let ca = knarr_client::fetch_ca(server, &token.join.ca_hash).await?;
    let config = Kubeconfig::new(server, ca).with_token(token.join.bootstrap.clone());
    let client = Client::connect(&config)?;

    let read = async |name: &str, entry: &str| {
        let secret = client.get(SECRETS, &ObjectKey::new(NAMESPACE, name)).await;
        let secret = secret.map_err(|error| match error.is(Reason::Unauthorized) {
            true => token.join.rejected(),
            false => error.into(),
        })?;
        Ok::<_, Error>(secret["data"][entry].as_str().unwrap_or_default().to_owned())
    };

    let decrypted = token.open(&read(&object_name(token.join.id()), "pki").await?);
    let files = decrypted.ok_or_else(|| {
        Error::Token("failed to decrypt the cluster's keys with this token".to_owned())
    })?;
    let members = BASE64_STANDARD.decode(read(MEMBERS, "members").await?)?;
    Ok((serde_json::from_slice(&files)?, serde_json::from_slice(&members)?))
}

/// Writes the files in scope that do not exist yet.
fn write_all(dir: &Path, files: &Files, wanted: KeyScope) -> Result<(), Error> {
    for (name, text) in files {
        let is_safe = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        let path = dir.join(name);
        if !is_safe || path.exists() || wanted == KeyScope::Peers && !name.starts_with(PEERS) {
            continue;
        }
        let folder = path.parent().unwrap_or(dir);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        knarr_pki::write_private(&path, text.as_bytes())?;
    }
    Ok(())
}

/// Deletes a token's Secret and, of a server token, its copy of the keys. Returns whether the token
/// existed.
pub async fn revoke(client: &Client, id: &str) -> Result<bool, Error> {
    let existed = delete(client, SECRETS, &secret_key(id)).await?;
    delete_keys(client, id).await?;
    Ok(existed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_data_opens_only_with_its_server_token() {
        let text = "K10abc::abcdef.0123456789abcdef::".to_owned() + &"0f".repeat(32);
        let token = ServerToken::parse(&text).expect("a token");
        assert_eq!(token.to_string(), text);
        let sealed = token.seal(b"keys").expect("it seals");
        assert_eq!(token.open(&sealed).as_deref(), Some(&b"keys"[..]));
        let other = ServerToken { key: [1; 32], ..token };
        assert_eq!(other.open(&sealed), None);
        for bad in ["", "K10abc::abcdef.0123456789abcdef", "K10abc::a.b::0f", "x::0f"] {
            assert!(ServerToken::parse(bad).is_err(), "{bad}");
        }
    }
}
