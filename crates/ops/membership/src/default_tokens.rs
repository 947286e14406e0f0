//! Ties a server's default tokens to its member, so that they are revoked with it.
//!
//! A token's Secret names the member's peer URLs. The member ID would not do: it changes when a
//! server rejoins, and after a promotion or a restore.

use std::path::Path;

use knarr_api_core::json::{items, text};
use knarr_client::{Client, PatchType};
use knarr_json_core::json;
use tracing::info;

use crate::Error;
use crate::server_token::{ServerToken, revoke};
use crate::token::{self, JoinToken, NAMESPACE, SECRETS, secret_key};

/// The annotation with the peer URLs of a default token's member, separated by commas.
const MEMBER: &str = "knarr.io/member-address";

/// The ID of each token, and the address of its member; empty if it has none.
async fn list(client: &Client) -> Result<Vec<(String, String)>, Error> {
    let secrets = client.list(SECRETS, NAMESPACE, "").await?;
    let tokens = items(&secrets, "/items").filter_map(|secret| {
        let id = text(secret, "/metadata/name").strip_prefix("bootstrap-token-")?;
        let address = secret["metadata"]["annotations"][MEMBER].as_str().unwrap_or_default();
        Some((id.to_owned(), address.to_owned()))
    });
    Ok(tokens.collect())
}

/// The IDs of the default tokens of the member at `address`.
pub async fn of_member(client: &Client, address: &str) -> Result<Vec<String>, Error> {
    let tokens = list(client).await?.into_iter();
    Ok(tokens.filter(|(_, at)| !at.is_empty() && at == address).map(|(id, _)| id).collect())
}

/// Marks the tokens in `data` as those of the member at `address`. Revokes the earlier ones of that
/// address, whose files are lost.
pub async fn claim(client: &Client, data: &Path, address: &str) -> Result<(), Error> {
    if address.is_empty() {
        return Ok(());
    }

    let node = token::load_default(&knarr_os::paths::token(data), JoinToken::parse)?;
    let server = token::load_default(&knarr_os::paths::server_token(data), ServerToken::parse)?;
    let local_tokens: Vec<_> = node.into_iter().chain(server.map(|it| it.join)).collect();

    for (id, owner) in list(client).await? {
        let has_file = local_tokens.iter().any(|token| token.id() == id);
        let is_claimed = owner == address;
        if has_file && !is_claimed {
            let patch = json!({"metadata": {"annotations": {MEMBER: address}}});
            client.patch(SECRETS, &secret_key(&id), "", PatchType::Merge, &patch).await?;
        } else if is_claimed && !has_file {
            revoke(client, &id).await?;
            info!(id, "revoked a default token that this server no longer has");
        }
    }
    Ok(())
}
