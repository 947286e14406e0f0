//! Orders and renews certificates by ACME's HTTP-01 challenge, and stores them in Secrets.
//! `knarr_acme_core` decides what is due, and the gateway answers the challenges.

mod account;
mod attempt;
mod https;
mod objects;
mod order;
mod reports;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use knarr_acme_core::{Certificate, Delay, Demand, Need, OrderLog, certificates};
use knarr_api_core::{ObjectKey, Reason};
use knarr_client::{Client, ClientError};
use knarr_http_client::BoxError;
use knarr_informer::now;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use objects::{Objects, SECRETS};
use reports::{Reports, State};

/// The time until the next check: while another server orders, after a problem, and otherwise.
const WHILE_LOCKED: Duration = Duration::from_secs(2);
const AFTER_PROBLEM: Duration = Duration::from_secs(20);
const WHILE_READY: Duration = Duration::from_secs(600);
const OFF: &str = "automatic certificates are off: start the servers with --acme-email";

/// The settings of automatic certificates.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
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
    let mut issuer = config.map(|config| Issuer {
        config,
        objects: Objects(client),
        demand: demand.clone(),
        started: now(),
        needs: BTreeMap::new(),
    });

    loop {
        let requests = demand.borrow_and_update().requests.clone();
        let pause = match &mut issuer {
            _ if requests.is_empty() => WHILE_READY,
            Some(issuer) => {
                let wanted = certificates(&requests, &issuer.config.domains);
                issuer.check(&wanted, &mut reports).await.unwrap_or_else(|error| {
                    warn!(%error, "failed to check the automatic certificates; will retry");
                    AFTER_PROBLEM
                })
            }
            None => {
                reports
                    .record(requests.iter().map(|it| (&it.requester, State::Problem(OFF.into()))));
                WHILE_READY
            }
        };

        tokio::select! {
            changed = demand.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

struct Issuer {
    config: Config,
    objects: Objects,
    demand: watch::Receiver<Demand>,
    started: Timestamp,
    /// For each Secret, the last comparison with its certificate and the time of that.
    needs: BTreeMap<ObjectKey, (Certificate, Need, Instant)>,
}

impl Issuer {
    /// Reports every certificate's state, and orders the most urgent. Returns the time until the
    /// next check.
    async fn check(
        &mut self,
        certificates: &[Certificate],
        reports: &mut Reports,
    ) -> Result<Duration, BoxError> {
        let log = self.objects.read_log().await?;
        self.needs.retain(|_, (_, need, read_at)| read_at.elapsed() < pause_after(*need));

        let mut states = Vec::new();
        let mut due = Vec::new();
        let mut pause = WHILE_READY;
        for wanted in certificates {
            // One Secret that cannot be decrypted must not stop the renewal of the others.
            let need = match self.need(wanted).await {
                Err(error) if error.is(Reason::InternalError) => {
                    let problem = State::Problem(format!("Secret {}: {error}", wanted.secret.name));
                    states.extend(wanted.requesters.keys().map(|it| (it, problem.clone())));
                    pause = pause.min(AFTER_PROBLEM);
                    continue;
                }
                need => need?,
            };
            let (state, delay) = self.state(wanted, need, &log);

            let is_locked = delay == Some(Delay::Locked);
            let next_check = if is_locked { WHILE_LOCKED } else { pause_after(need) };
            pause = pause.min(next_check);

            if state == State::Pending && delay.is_none() && !wanted.is_pending {
                due.push((need, log.attempts_of(&wanted.secret.namespace), wanted));
            }

            for (requester, refusals) in &wanted.requesters {
                states.extend(
                    refusals.iter().map(|refusal| (requester, State::Problem(refusal.clone()))),
                );
                states.push((requester, state.clone()));
            }
        }

        reports.record(states);
        let most_urgent = due.into_iter().min_by_key(|&(need, attempts, _)| (need, attempts));
        let Some((need, _, wanted)) = most_urgent else { return Ok(pause) };

        // The Secret is read after the log. If the log is still current when the lock is taken, no
        // other server has written the Secret since.
        self.needs.remove(&wanted.secret);
        if self.need(wanted).await? == need {
            // The attempt may write the Secret, which outdates the cached need.
            self.needs.remove(&wanted.secret);
            self.attempt(wanted, log).await?;
        }
        Ok(Duration::ZERO)
    }

    async fn need(&mut self, wanted: &Certificate) -> Result<Need, ClientError> {
        match self.needs.get(&wanted.secret) {
            _ if wanted.hosts.is_empty() => Ok(Need::Nothing),
            Some((compared, need, _)) if compared == wanted => Ok(*need),
            _ => {
                let secret = self.objects.get(SECRETS, &wanted.secret).await?;
                let need = wanted.need(&secret, &self.config.directory, now());
                self.needs.insert(wanted.secret.clone(), (wanted.clone(), need, Instant::now()));
                Ok(need)
            }
        }
    }

    fn state(&self, wanted: &Certificate, need: Need, log: &OrderLog) -> (State, Option<Delay>) {
        let directory = &self.config.directory;
        let problem = |detail: &str| {
            (State::Problem(format!("Secret {}: {detail}", wanted.secret.name)), None)
        };

        match need {
            Need::Nothing => (State::Ready, None),
            Need::Foreign => problem("knarr did not create it: delete it, or name another"),
            _ if log.has_other_ca(directory, self.started, now()) => {
                problem("the servers differ in --acme-directory")
            }
            _ => match log.delay(wanted, need, directory, now()) {
                Some(Delay::BackOff(detail)) => problem(&detail),
                delay => (State::Pending, delay),
            },
        }
    }
}

/// The time until a Secret is read again, unless the gateway sees it change.
fn pause_after(need: Need) -> Duration {
    if need == Need::Nothing { WHILE_READY } else { AFTER_PROBLEM }
}
