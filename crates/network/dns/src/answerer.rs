//! Answers queries: from the cluster zone immediately, and others once the forwarder has a
//! response.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use knarr_dns_core::custom::{self, Action, Decision, Question, Rcode};
use knarr_dns_core::{
    Code, HostName, LookupResult, NodeName, Query, Record, Reply, address_reply, addresses_in,
    host_reply, kind, renamed,
};
use knarr_pool::Pool;
use tokio::time::timeout;

use crate::forward::{Forwarder, Servers};
use crate::metrics::{self, Sample};
use crate::{ClusterState, LookupLog};

/// The maximum length of a chain of CNAMEs and rewrites.
const MAX_ALIASES: usize = 8;
/// The maximum number of pending forwarded queries. More are dropped, and the client retries.
const MAX_WAITING: usize = 4_096;
/// The timeout of the upstream query for an alias of the host, which must resolve offline too.
const HOST_ALIAS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest TTL of the addresses behind a custom CNAME, in seconds.
const ALIAS_TTL: u32 = 30;
/// The size limit of a response that is read again here, and not sent.
const UNLIMITED: usize = 65_535;

/// Answers DNS queries.
pub struct Answerer {
    cluster: Arc<RwLock<ClusterState>>,
    forwarder: Arc<Forwarder>,
    turn: AtomicUsize,
    pub(crate) waiting: Pool<IpAddr>,
    pub(crate) connections: Pool<IpAddr>,
    pub(crate) lookups: Arc<LookupLog>,
}

/// The result of looking up a query in the zone.
pub(crate) enum FirstStep {
    Reply(Vec<u8>),
    /// The query must be forwarded.
    Forward,
    /// The name is a CNAME for an external one.
    Alias(String),
    /// `coredns-custom` applies to the query.
    Custom(Decision),
}

/// The client of a query, and the number of aliases that led to it.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    client: IpAddr,
    aliases: usize,
}

impl Origin {
    pub(crate) fn new(client: IpAddr) -> Self {
        Self { client, aliases: 0 }
    }
}

impl Answerer {
    /// Answers from `known`, and forwards other queries.
    pub fn new(known: Arc<RwLock<ClusterState>>, forwarder: Forwarder) -> Self {
        Self {
            cluster: known,
            forwarder: Arc::new(forwarder),
            turn: AtomicUsize::new(0),
            connections: crate::tcp::pool(),
            waiting: Pool::new(
                "dns_queries",
                "pending DNS queries of a client; dropping some",
                MAX_WAITING,
            ),
            lookups: Arc::default(),
        }
    }

    fn known<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        read(&self.cluster.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Answers a message from TCP; `limit` is the response size in bytes if the client advertises
    /// none. `None` means no response.
    pub async fn answer(
        &self,
        message: &[u8],
        client: IpAddr,
        limit: Option<usize>,
    ) -> Option<Vec<u8>> {
        let began = Instant::now();
        let query = match Query::parse(message) {
            Ok(query) => query,
            Err(malformed) => return Reply::refusal(message, malformed),
        };

        let limit = limit.unwrap_or(query.udp_limit);
        let first_step = self.begin_answer(&query, client, limit);
        let reply = self.finish(&query, first_step, Origin::new(client), limit).await;

        self.record(&query, client, &reply);
        let sample = Sample::new(&query, message.len(), client, &reply);
        metrics::record("tcp", &[sample], began.elapsed());
        Some(reply)
    }

    /// Records the outcome of a client's query for its Pod's facts.
    pub(crate) fn record(&self, query: &Query, client: IpAddr, reply: &[u8]) {
        if !matches!(query.kind, kind::A | kind::AAAA | kind::SRV) {
            return;
        }
        let exists =
            |name: &str| self.known(|it| matches!(it.zone.find(name), LookupResult::Name { .. }));
        match reply[3] & 15 {
            code if code == Code::NoError as u8 => self.lookups.resolved(client, &query.name),
            code if code == Code::NxDomain as u8 => {
                self.lookups.failed(client, &query.name, exists)
            }
            _ => {}
        }
    }

    /// Answers a query as far as possible without forwarding.
    pub(crate) fn begin_answer(&self, query: &Query, client: IpAddr, limit: usize) -> FirstStep {
        let first = self.known(|known| match decide(known, query, client) {
            Some(decision) => FirstStep::Custom(decision),
            None => self.in_zone(known, query, limit),
        });
        self.cached(query, &first).map_or(first, |reply| FirstStep::Reply(fit(query, reply, limit)))
    }

    /// The cached response to a query that would be forwarded as it is.
    fn cached(&self, query: &Query, first: &FirstStep) -> Option<Vec<u8>> {
        let servers = match first {
            FirstStep::Forward => None,
            FirstStep::Custom(Decision { rewritten: None, action: Action::Forward(servers) }) => {
                Some(servers.clone())
            }
            _ => return None,
        };

        // Upstream's response for these may be replaced.
        let is_node = self.known(|known| !known.nodes.internal_addresses(&query.name).is_empty());
        if is_node || HostName::of(&query.name).is_some() {
            return None;
        }

        self.forwarder.cached(query, servers)
    }

    /// Looks a query up in the cluster zone.
    fn in_zone(&self, known: &ClusterState, query: &Query, limit: usize) -> FirstStep {
        let found = known.zone.find(&query.name);
        match &found {
            LookupResult::Elsewhere => return FirstStep::Forward,
            LookupResult::Name { records, .. } if matches!(query.kind, kind::A | kind::AAAA) => {
                if let Some(Record::Alias(target)) = records.first() {
                    return FirstStep::Alias(target.clone());
                }
            }
            _ => {}
        }

        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        FirstStep::Reply(known.zone.reply(query, &found, limit, turn))
    }

    /// Completes a query that needs upstream servers or further lookups.
    pub(crate) async fn finish(
        &self,
        query: &Query,
        first: FirstStep,
        origin: Origin,
        limit: usize,
    ) -> Vec<u8> {
        let reply = match first {
            FirstStep::Reply(reply) => Some(reply),
            FirstStep::Forward => {
                self.forward(query, None).await.map(|reply| fit(query, reply, limit))
            }
            FirstStep::Alias(target) => {
                let addresses = self.addresses(&target, query.kind, origin).await;
                addresses.map(|addresses| self.alias(query, &target, addresses.as_deref(), limit))
            }
            FirstStep::Custom(Decision { rewritten: None, action }) => {
                self.act(query, action, origin).await.map(|reply| fit(query, reply, limit))
            }
            FirstStep::Custom(Decision { rewritten: Some(name), action }) => {
                let reply = self.act(&Query::new(0, &name, query.kind), action, origin).await;
                reply.map(|reply| renamed(query, &reply, limit))
            }
        };

        reply.unwrap_or_else(|| Reply::new(query, Code::ServFail, limit).finish())
    }

    /// [`Self::finish`] for a further lookup; `None` at the end of a chain that is too long.
    fn follow<'a>(
        &'a self,
        query: &'a Query,
        first: FirstStep,
        origin: Origin,
    ) -> Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send + 'a>> {
        let origin = Origin { aliases: origin.aliases + 1, ..origin };
        Box::pin(async move {
            match origin.aliases > MAX_ALIASES {
                true => None,
                false => Some(self.finish(query, first, origin, UNLIMITED).await),
            }
        })
    }

    /// Answers a query as `coredns-custom` has decided.
    async fn act(&self, query: &Query, action: Action, origin: Origin) -> Option<Vec<u8>> {
        match action {
            Action::Default => {
                let first = self.known(|known| self.in_zone(known, query, UNLIMITED));
                self.follow(query, first, origin).await
            }
            Action::Forward(servers) => self.forward(query, Some(servers)).await,
            Action::Answer(code, records) => Some(self.records(query, code, records, origin).await),
        }
    }

    /// A response with custom records, and with the addresses of a CNAME's target.
    async fn records(
        &self,
        query: &Query,
        code: Rcode,
        records: Vec<custom::Record>,
        origin: Origin,
    ) -> Vec<u8> {
        let code = match code {
            Rcode::NoError => Code::NoError,
            Rcode::ServFail => Code::ServFail,
            Rcode::NxDomain => Code::NxDomain,
            Rcode::Refused => Code::Refused,
        };

        let mut reply = Reply::new(query, code, UNLIMITED);
        let alias = records.iter().find_map(|record| Some((record.alias.clone()?, record.ttl)));
        for custom::Record { kind, ttl, data, .. } in records {
            reply.answer(None, &Record::Raw(kind, data), ttl);
        }

        let wants_addresses = matches!(query.kind, kind::A | kind::AAAA);
        if wants_addresses && let Some((target, ttl)) = alias {
            let addresses = self.addresses(&target, query.kind, origin).await.flatten();
            for address in addresses.unwrap_or_default() {
                reply.answer(Some(&target), &Record::Address(address), ttl.min(ALIAS_TTL));
            }
        }
        reply.finish()
    }

    fn alias(&self, query: &Query, to: &str, found: Option<&[IpAddr]>, limit: usize) -> Vec<u8> {
        let found = found.unwrap_or_default();
        self.known(|known| known.zone.alias(query, to, found, limit))
    }

    /// Answers a query for a name outside the zone.
    async fn forward(&self, query: &Query, servers: Servers) -> Option<Vec<u8>> {
        // Local names must resolve offline, and musl gives up when an earlier try fails.
        if self.is_local_name_with_search_domain(&query.name) {
            return Some(Reply::new(query, Code::NxDomain, UNLIMITED).finish());
        }

        let host_addresses = &self.forwarder.resolvers.host_addresses;
        let host_name = if host_addresses.is_empty() { None } else { HostName::of(&query.name) };
        let Some(host_name) = host_name else {
            return self.node_or_upstream(query, servers).await;
        };

        let upstream_reply = match host_name {
            HostName::Own => None,
            HostName::Alias => {
                // In a task, so that a late answer still reaches the cache.
                let forwarder = self.forwarder.clone();
                let query = query.clone();
                let lookup =
                    tokio::spawn(async move { forwarder.ask_servers(&query, servers).await });
                match timeout(HOST_ALIAS_TIMEOUT, lookup).await {
                    Ok(Ok(reply)) => reply,
                    Ok(Err(_)) | Err(_) => None,
                }
            }
        };
        Some(host_reply(query, upstream_reply, host_addresses))
    }

    /// Whether it is the full name of a Service or of the host, with a search domain of the node.
    fn is_local_name_with_search_domain(&self, name: &str) -> bool {
        let resolvers = &self.forwarder.resolvers;
        let services = self.known(|known| format!(".svc.{}.", known.zone.domain()));

        let of_service = name.split_once(&services).map(|(_, domain)| domain);
        let of_host =
            HostName::search_domain(name).filter(|_| !resolvers.host_addresses.is_empty());
        of_service.or(of_host).is_some_and(|domain| resolvers.search().contains(&domain.into()))
    }

    async fn node_or_upstream(&self, query: &Query, servers: Servers) -> Option<Vec<u8>> {
        let node = self.known(|known| known.nodes.internal_addresses(&query.name).to_vec());
        let name = || NodeName::of(&query.name, &self.forwarder.resolvers.search());
        let is_unknown = |reply: &Vec<u8>| reply[3] & 15 == Code::NxDomain as u8;
        match (!node.is_empty()).then(name).flatten() {
            None => self.forwarder.ask_servers(query, servers).await,
            Some(NodeName::Local) => Some(address_reply(query, &node)),
            Some(NodeName::Fallback) => match self.forwarder.ask_servers(query, servers).await? {
                reply if is_unknown(&reply) => Some(address_reply(query, &node)),
                reply => Some(reply),
            },
        }
    }

    /// Resolves a further name. `None` is a failure, and `Some(None)` is NXDOMAIN.
    async fn addresses(
        &self,
        name: &str,
        kind: u16,
        origin: Origin,
    ) -> Option<Option<Vec<IpAddr>>> {
        let query = Query::new(0, name, kind);
        let first = self.begin_answer(&query, origin.client, UNLIMITED);
        let reply = self.follow(&query, first, origin).await?;
        match reply[3] & 15 {
            code if code == Code::NoError as u8 => Some(Some(addresses_in(&reply))),
            code => (code == Code::NxDomain as u8).then_some(None),
        }
    }
}

fn decide(known: &ClusterState, query: &Query, client: IpAddr) -> Option<Decision> {
    let question = Question { name: &query.name, kind: query.kind, client };
    known.custom.decide(question, &|name| known.zone.find(name) != LookupResult::Elsewhere)
}

/// Replaces a reply that is too long for this client with a truncated one, so that it retries over
/// TCP.
fn fit(query: &Query, reply: Vec<u8>, limit: usize) -> Vec<u8> {
    if reply.len() <= limit {
        return reply;
    }
    let mut cut = Reply::new(query, Code::NoError, limit).finish();
    cut[2] |= 0x02;
    cut
}
