//! One attempt to get a certificate into its Secret, under the lock of the order log.

use knarr_acme_core::{Attempt, Certificate, Need, ORDER_TIMEOUT, OrderLog};
use knarr_http_client::{BoxError, with_causes};
use knarr_informer::now;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::https::Https;
use crate::objects::SECRETS;
use crate::{Issuer, account, order};

/// Writes of a Secret that may lose against another writer.
const MAX_WRITES: usize = 5;

impl Issuer {
    /// Takes the lock, unless `log` is outdated. Then orders, and records the outcome.
    pub(crate) async fn attempt(
        &self,
        wanted: &Certificate,
        mut log: OrderLog,
    ) -> Result<(), BoxError> {
        let mut attempt = log.begin(wanted, &self.config.directory, now());
        if !self.objects.write_log(&log).await? {
            return Ok(());
        }

        let result = timeout(ORDER_TIMEOUT, self.issue(wanted, &mut attempt)).await;
        let result = result.unwrap_or_else(|_| Err("it did not finish within 3 minutes".into()));
        attempt.error = result.err().map(|error| with_causes(&*error));

        let secret = &wanted.secret;
        let hosts = &wanted.hosts;
        match &attempt.error {
            None => info!(%secret, ?hosts, "stored a certificate from the ACME CA"),
            Some(error) => warn!(%secret, ?hosts, error, "failed to order a certificate"),
        }

        self.objects.update_log(|log| log.finish(&attempt)).await
    }

    async fn issue(&self, wanted: &Certificate, attempt: &mut Attempt) -> Result<(), BoxError> {
        // A quota or a webhook that refuses the Secret must not cost a certificate.
        self.store(wanted, ("", ""), "?dryRun=All").await?;
        let https = Https::new(&self.config)?;
        let ordered = async {
            let account = account::load_or_create(self, &https).await?;
            self.publish_thumbprint(account.key_thumbprint()).await?;
            order::order(&account, &https, &wanted.hosts, attempt).await
        };
        let (chain, key) = ordered.await.inspect_err(|_| attempt.retry_at = https.retry_at())?;
        self.store(wanted, (&chain, &key), "").await
    }

    /// Returns once this process's gateway answers challenges. The others follow the same watch.
    async fn publish_thumbprint(&self, thumbprint: &str) -> Result<(), BoxError> {
        if self.objects.read_log().await?.thumbprint != thumbprint {
            self.objects.update_log(|log| thumbprint.clone_into(&mut log.thumbprint)).await?;
        }
        self.demand.clone().wait_for(|demand| demand.thumbprint == thumbprint).await?;
        Ok(())
    }

    async fn store(
        &self,
        wanted: &Certificate,
        (chain, key): (&str, &str),
        query: &str,
    ) -> Result<(), BoxError> {
        let directory = &self.config.directory;
        for _ in 0..MAX_WRITES {
            let live = self.objects.get(SECRETS, &wanted.secret).await?;
            if wanted.need(&live, directory, now()) == Need::Foreign {
                return Err("another program has created the Secret".into());
            }

            let secret = wanted.secret(&live, directory, chain, key);
            let written = self.objects.put((SECRETS, &wanted.secret), secret, query).await;
            if written.map_err(|error| format!("failed to write the Secret: {error}"))? {
                return Ok(());
            }
        }
        Err("another program keeps changing the Secret".into())
    }
}
