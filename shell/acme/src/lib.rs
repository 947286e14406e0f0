//! Orders and renews certificates by ACME's HTTP-01 challenge, and stores them in Secrets.
//! `knarr_acme_core` decides what is due, and the gateway answers the challenges.

mod account;
mod https;
mod order;
mod reports;

use std::time::Duration;

use knarr_acme_core::{
    Attempt, Certificate, Delay, Demand, Need, ORDER_LOG, ORDER_TIMEOUT, OrderLog, certificates,
};
use knarr_api_core::{ObjectKey, Reason, Resource};
use knarr_client::{Client, ClientError};
use knarr_http_client::BoxError;
use knarr_informer::now;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use https::Https;
use reports::{Reports, State};

const SECRETS: Resource = Resource::new("v1", "secrets");
const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
/// The time until the next check: while another server orders, after a problem, and otherwise.
const WHILE_LOCKED: Duration = Duration::from_secs(2);
const AFTER_PROBLEM: Duration = Duration::from_secs(20);
const WHILE_READY: Duration = Duration::from_secs(1800);

/// The settings of automatic certificates.
#[derive(Clone, Debug)]
pub struct Config {
    /// The account's contact.
    pub email: String,
    /// The domains whose names and subdomains may be ordered, in lower case.
    pub domains: Vec<String>,
    /// The URL of the CA's directory.
    pub directory: String,
    /// CA certificates in PEM that may sign the directory's own, besides the system's.
    pub authorities: Option<String>,
}

/// Serves the gateway's demand until the gateway stops. Without `config`, it only reports that.
pub async fn run(config: Option<Config>, client: Client, mut demand: watch::Receiver<Demand>) {
    let mut reports = Reports::new(client.clone());
    loop {
        let requests = demand.borrow_and_update().requests.clone();
        let pause = match &config {
            _ if requests.is_empty() => WHILE_READY,
            Some(config) => {
                let issuer = Issuer { config, client: &client, demand: demand.clone() };
                let wanted = certificates(&requests, &config.domains);
                issuer.check(&wanted, &mut reports).await.unwrap_or_else(|error| {
                    warn!(%error, "failed to check the automatic certificates; will retry");
                    AFTER_PROBLEM
                })
            }
            None => {
                let why = "automatic certificates are off: start the servers with --acme-email";
                reports
                    .record(requests.iter().map(|it| (&it.requester, State::Problem(why.into()))));
                WHILE_READY
            }
        };
        tokio::select! {
            changed = demand.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

struct Issuer<'a> {
    config: &'a Config,
    client: &'a Client,
    demand: watch::Receiver<Demand>,
}

impl Issuer<'_> {
    /// Reports every certificate's state, and orders the most urgent. Returns the time until the
    /// next check.
    async fn check(
        &self,
        all: &[Certificate],
        reports: &mut Reports,
    ) -> Result<Duration, BoxError> {
        // The log is read before the Secrets. If it is still current when the lock is taken, no
        // other server has written one of them since.
        let log = self.read_log().await?;
        let (mut states, mut due, mut pause) = (Vec::new(), Vec::new(), WHILE_READY);
        for wanted in all {
            let (state, need) = self.state(wanted, &log).await?;
            pause = pause.min(match state {
                State::Ready => WHILE_READY,
                State::Pending if need.is_none() && !wanted.is_pending => WHILE_LOCKED,
                _ => AFTER_PROBLEM,
            });
            due.extend(
                need.map(|need| ((need, log.attempts_of(&wanted.secret.namespace)), wanted)),
            );
            for (requester, refusals) in &wanted.requesters {
                states.extend(refusals.iter().map(|why| (requester, State::Problem(why.clone()))));
                states.push((requester, state.clone()));
            }
        }
        reports.record(states);
        let Some((_, wanted)) = due.into_iter().min_by_key(|(rank, _)| *rank) else {
            return Ok(pause);
        };
        self.attempt(wanted, log).await?;
        Ok(Duration::ZERO)
    }

    /// A certificate's state, and its need if it can be ordered now.
    async fn state(
        &self,
        wanted: &Certificate,
        log: &OrderLog,
    ) -> Result<(State, Option<Need>), ClientError> {
        if wanted.hosts.is_empty() {
            return Ok((State::Ready, None));
        }
        let (directory, name) = (&self.config.directory, &wanted.secret.name);
        let need = wanted.need(&self.get(SECRETS, &wanted.secret).await?, directory, now());
        Ok(match (need, log.delay(wanted, directory, now())) {
            (Need::Nothing, _) => (State::Ready, None),
            (Need::Foreign, _) => {
                let why = format!("knarr did not create Secret {name}: delete it, or name another");
                (State::Problem(why), None)
            }
            (_, Some(Delay::Limited(why))) => {
                (State::Problem(format!("Secret {name}: {why}")), None)
            }
            (_, delay) => (State::Pending, (delay.is_none() && !wanted.is_pending).then_some(need)),
        })
    }

    /// Takes the lock, orders a certificate and records the outcome.
    async fn attempt(&self, wanted: &Certificate, mut log: OrderLog) -> Result<(), BoxError> {
        let mut attempt = log.begin(wanted, &self.config.directory, now());
        if !self.write_log(&log).await? {
            return Ok(());
        }
        let result = timeout(ORDER_TIMEOUT, self.issue(wanted, &mut attempt)).await;
        let result = result.unwrap_or_else(|_| Err("it did not finish within 3 minutes".into()));
        attempt.error = result.err().map(|error| knarr_http_client::with_causes(&*error));
        let (secret, hosts) = (&wanted.secret, &wanted.hosts);
        match &attempt.error {
            None => info!(%secret, ?hosts, "stored a certificate from the ACME CA"),
            Some(error) => warn!(%secret, ?hosts, error, "failed to order a certificate"),
        }
        self.update_log(|log| log.finish(&attempt)).await
    }

    async fn issue(&self, wanted: &Certificate, attempt: &mut Attempt) -> Result<(), BoxError> {
        let https = Https::new(self.config)?;
        let ordered = async {
            let account = account::load_or_create(self, &https).await?;
            self.publish_thumbprint(account.key_thumbprint()).await?;
            order::order(&account, &wanted.hosts, &mut attempt.failed_hosts).await
        };
        let (chain, key) = ordered.await.inspect_err(|_| attempt.retry_at = https.retry_at())?;
        attempt.is_issued = true;
        let stored = self.store(wanted, &chain, &key).await;
        stored.map_err(|error| format!("failed to store the certificate: {error}").into())
    }

    /// Returns once this process's gateway answers challenges. The others follow the same watch.
    async fn publish_thumbprint(&self, thumbprint: &str) -> Result<(), BoxError> {
        if self.read_log().await?.thumbprint != thumbprint {
            self.update_log(|log| thumbprint.clone_into(&mut log.thumbprint)).await?;
        }
        self.demand.clone().wait_for(|demand| demand.thumbprint == thumbprint).await?;
        Ok(())
    }

    async fn store(&self, wanted: &Certificate, chain: &str, key: &str) -> Result<(), BoxError> {
        let (live, directory) = (self.get(SECRETS, &wanted.secret).await?, &self.config.directory);
        if wanted.need(&live, directory, now()) == Need::Foreign {
            return Err("another program has created the Secret".into());
        }
        let secret = wanted.secret(&live, directory, chain, key);
        Ok(self.put(SECRETS, &wanted.secret, &secret, !live.is_null()).await?)
    }

    async fn read_log(&self) -> Result<OrderLog, BoxError> {
        let key = ObjectKey::new(ORDER_LOG.0, ORDER_LOG.1);
        let log = OrderLog::read(&self.get(CONFIG_MAPS, &key).await?, now());
        log.map_err(|error| format!("failed to read ConfigMap {key}; delete it: {error}").into())
    }

    /// Whether the log was unchanged since it was read, and is now written.
    async fn write_log(&self, log: &OrderLog) -> Result<bool, ClientError> {
        let key = ObjectKey::new(ORDER_LOG.0, ORDER_LOG.1);
        let is_race =
            |error: &ClientError| error.is(Reason::Conflict) || error.is(Reason::AlreadyExists);
        match self.put(CONFIG_MAPS, &key, &log.to_config_map(), log.is_stored()).await {
            Err(error) if is_race(&error) => Ok(false),
            written => written.map(|()| true),
        }
    }

    async fn update_log(&self, change: impl Fn(&mut OrderLog)) -> Result<(), BoxError> {
        loop {
            let mut log = self.read_log().await?;
            change(&mut log);
            if self.write_log(&log).await? {
                return Ok(());
            }
        }
    }

    /// A live object; null if it does not exist.
    async fn get(&self, resource: Resource, key: &ObjectKey) -> Result<Value, ClientError> {
        match self.client.get(resource, key).await {
            Err(error) if error.is(Reason::NotFound) => Ok(Value::Null),
            found => found,
        }
    }

    async fn put(
        &self,
        resource: Resource,
        key: &ObjectKey,
        object: &Value,
        exists: bool,
    ) -> Result<(), ClientError> {
        match exists {
            true => self.client.update(resource, key, "", object).await.map(drop),
            false => self.client.create(resource, &key.namespace, object).await.map(drop),
        }
    }
}
