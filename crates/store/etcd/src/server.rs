//! State shared by all services: authentication, authorization and store access.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use knarr_etcd_core::auth::{Auth, Edit, Need, Right};
use knarr_etcdpb::etcdserverpb::ResponseHeader;
use knarr_mvcc_core::{Answer, Command, KeyRange, LeaseId, RangeEnd, Refusal, Revision};
use knarr_store::{Store, StoreError};
use tonic::{Request, Status};

use crate::errors::{denied, failed};
use crate::http_endpoints::Metrics;
use crate::keepalive::Keepalive;
use crate::tokens::{TokenError, TokenKind, Tokens};
use crate::wire::signed;

/// The etcd server's configuration.
#[derive(Clone, Debug)]
pub struct EtcdConfig {
    /// The member's name.
    pub name: String,
    /// Its site, if configured.
    pub site: String,
    /// The advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// The advertised client URLs.
    pub client_urls: Vec<String>,
    /// The cluster's initial members, by ID.
    pub members: BTreeMap<u64, Named>,
    /// Maximum number of operations in each list of a transaction.
    pub max_txn_ops: usize,
    /// The largest request, in bytes.
    pub max_request_bytes: usize,
    /// Keys with this prefix are read-only through this server.
    pub protected: Option<Bytes>,
    /// The kind of auth token issued.
    pub tokens: TokenKind,
    /// The work factor of password hashes, 4 to 31.
    pub bcrypt_cost: u32,
    /// Interval of watch progress notifications.
    pub progress_interval: Duration,
    /// HTTP/2 keepalive settings.
    pub keepalive: Keepalive,
    /// Maximum concurrent streams per connection.
    pub max_streams: u32,
    /// Whether the JSON gRPC gateway is enabled.
    pub gateway: bool,
    /// Whether call latency is measured.
    pub timed: bool,
}

/// A member's name and peer URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Named {
    /// Its name.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            name: "default".into(),
            site: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            members: BTreeMap::new(),
            max_txn_ops: 128,
            max_request_bytes: 3 << 19,
            protected: None,
            tokens: TokenKind::default(),
            bcrypt_cost: bcrypt::DEFAULT_COST,
            progress_interval: Duration::from_secs(600),
            keepalive: Keepalive::default(),
            max_streams: u32::MAX,
            gateway: true,
            timed: false,
        }
    }
}

/// The common name of the certificate that a connection was opened with.
#[derive(Clone, Debug)]
pub(crate) struct PeerName(pub(crate) Arc<str>);

/// The authenticated user, if any, with the auth revision of its token.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller(Option<(String, Option<u64>)>);

/// The etcd v3 services of one store.
#[derive(Debug)]
pub struct EtcdServer {
    pub(crate) store: Store,
    pub(crate) config: EtcdConfig,
    pub(crate) tokens: Tokens,
    pub(crate) metrics: Metrics,
    auth: ArcSwap<Auth>,
}

impl EtcdServer {
    /// Creates the services for a store.
    ///
    /// # Errors
    /// [`TokenError`] if the token keys are invalid.
    pub fn new(store: Store, config: EtcdConfig) -> Result<Arc<Self>, TokenError> {
        let auth = store.read(|keyspace, _| Auth::read(keyspace.settings()));
        Ok(Arc::new(Self {
            tokens: Tokens::new(&config.tokens)?,
            metrics: Metrics::new(config.timed),
            auth: ArcSwap::from_pointee(auth),
            store,
            config,
        }))
    }

    /// The current users and roles.
    pub(crate) fn auth(&self) -> Arc<Auth> {
        let known = self.auth.load_full();
        if known.settings() == self.store.settings_version() {
            return known;
        }
        let fresh = Arc::new(self.store.read(|keyspace, _| Auth::read(keyspace.settings())));
        self.auth.store(fresh.clone());
        fresh
    }

    /// Authenticates a request by its token, or else by its client certificate.
    pub(crate) fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let auth = self.auth();
        if !auth.enabled() {
            return Ok(Caller::default());
        }
        let metadata = request.metadata();
        let token = metadata.get("token").or_else(|| metadata.get("authorization"));
        if let Some(token) = token.and_then(|token| token.to_str().ok()) {
            let token = token.strip_prefix("Bearer ").unwrap_or(token);
            return self.tokens.user(token).map(|user| Caller(Some(user))).map_err(denied);
        }
        let name = request.extensions().get::<PeerName>();
        Ok(Caller(name.map(|name| (name.0.to_string(), None))))
    }

    /// Waits until reads are linearizable.
    pub(crate) async fn fresh(&self) -> Result<(), Status> {
        if self.store.is_shared() { self.store.fresh().await.map_err(failed) } else { Ok(()) }
    }

    /// Authorizes a caller for all of `needs`.
    pub(crate) fn authorize(
        &self,
        auth: &Auth,
        caller: &Caller,
        needs: &[Need],
    ) -> Result<(), Status> {
        self.refuse_if_corrupt()?;
        self.unprotected(needs)?;
        auth.permits(caller.name(auth)?, needs).map_err(denied)
    }

    /// Fails if this member's state differs from the majority's, in which case it serves none of
    /// it.
    pub(crate) fn refuse_if_corrupt(&self) -> Result<(), Status> {
        if self.store.is_corrupt() { Err(failed(StoreError::Corrupt)) } else { Ok(()) }
    }

    fn unprotected(&self, needs: &[Need]) -> Result<(), Status> {
        let Some(prefix) = &self.config.protected else { return Ok(()) };
        let held = KeyRange::prefix(prefix.clone());
        let touches = |need: &Need| need.right == Right::Write && meet(&need.range, &held);
        if !needs.iter().any(touches) {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "etcdserver: permission denied: keys below {} belong to the API server; start with \
             --unsafe-registry-writes to write them all the same",
            String::from_utf8_lossy(prefix)
        )))
    }

    /// Checks that a caller is an administrator.
    pub(crate) fn require_admin(&self, auth: &Auth, caller: &Caller) -> Result<(), Status> {
        auth.administrates(caller.name(auth)?).map_err(denied)
    }

    /// Authorizes a command, and runs it only if users and roles have not changed since.
    pub(crate) async fn commit(
        &self,
        caller: &Caller,
        command: Command,
        authorize: impl Fn(&Auth) -> Result<(), Status>,
    ) -> Result<Answer, Status> {
        loop {
            let auth = self.auth();
            authorize(&auth)?;
            if !auth.enabled() {
                return self.store.command(command).await.map_err(failed);
            }

            let settings = auth.settings();
            let command = Box::new(command.clone());
            match self.store.command(Command::Under { settings, command }).await {
                // Users or roles changed concurrently, so the call is authorized again.
                Err(StoreError::Refused(Refusal::SettingsChanged(_))) => {
                    tracing::debug!(?caller, "users or roles changed; authorizing again");
                }
                result => return result.map_err(failed),
            }
        }
    }

    /// Changes users or roles.
    pub(crate) async fn edit(&self, caller: &Caller, edit: Edit) -> Result<(), Status> {
        loop {
            let auth = self.auth();
            self.require_admin(&auth, caller)?;
            let Some(change) = auth.edit(edit.clone()).map_err(denied)? else { return Ok(()) };
            match self.store.command(Command::Settings(change)).await {
                Err(StoreError::Refused(Refusal::SettingsChanged(_))) => {}
                result => return result.map(drop).map_err(failed),
            }
        }
    }

    /// The permissions needed for all keys of a lease.
    pub(crate) fn lease_needs(&self, id: LeaseId, right: Right) -> Vec<Need> {
        let need = |key: &Bytes| Need { right, range: KeyRange::single(key.clone()) };
        self.store.read(|keyspace, _| {
            keyspace.lease(id).map_or_else(Vec::new, |lease| lease.keys.iter().map(need).collect())
        })
    }

    pub(crate) fn header(&self, revision: Revision) -> ResponseHeader {
        let identity = self.store.identity();
        ResponseHeader {
            cluster_id: identity.cluster,
            member_id: identity.member,
            revision: signed(revision.0),
            raft_term: self.store.term(),
        }
    }

    pub(crate) fn header_now(&self) -> Option<ResponseHeader> {
        Some(self.header(self.store.durable()))
    }
}

impl Caller {
    /// The user name to authorize, unless its token is outdated.
    fn name(&self, auth: &Auth) -> Result<Option<&str>, Status> {
        let Some((name, revision)) = &self.0 else { return Ok(None) };
        if auth.enabled() && revision.is_some_and(|revision| revision < auth.revision()) {
            return Err(Status::invalid_argument("etcdserver: revision of auth store is old"));
        }
        Ok(Some(name))
    }

    /// Whether the caller is this user.
    pub(crate) fn is(&self, name: &str) -> bool {
        self.0.as_ref().is_some_and(|(user, _)| user == name)
    }

    /// Whether the caller has a role.
    pub(crate) fn has_role(&self, auth: &Auth, role: &str) -> bool {
        self.0.as_ref().is_some_and(|(user, _)| auth.has_role(user, role))
    }
}

/// Whether two key ranges overlap.
fn meet(a: &KeyRange, b: &KeyRange) -> bool {
    starts_before_end(&a.start, b) && starts_before_end(&b.start, a)
}

fn starts_before_end(start: &Bytes, range: &KeyRange) -> bool {
    match &range.end {
        RangeEnd::Single => *start <= range.start,
        RangeEnd::Before(end) => start < end,
        RangeEnd::Unbounded => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_etcd_core::auth::range;

    #[test]
    fn ranges_overlap_only_if_they_share_a_key() {
        let parse = |text: &'static str| match text.split_once("..") {
            None => range(text.into(), Bytes::new()),
            Some((start, "")) => range(start.into(), "\0".into()),
            Some((start, end)) => range(start.into(), end.into()),
        };
        let cases = [
            ("a", "a", true),
            ("a", "b", false),
            ("a..c", "b", true),
            ("a..c", "c", false),
            ("a..c", "b..d", true),
            ("a..c", "c..d", false),
            ("c..d", "a..c", false),
            ("a..", "z", true),
            ("b..", "a", false),
            ("a..", "b..c", true),
        ];

        for (a, b, expected) in cases {
            assert_eq!(meet(&parse(a), &parse(b)), expected, "{a} {b}");
            assert_eq!(meet(&parse(b), &parse(a)), expected, "{b} {a}");
        }
    }
}
