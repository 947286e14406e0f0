//! The gateway's part in automatic certificates: follows the account's thumbprint, and answers
//! HTTP-01 challenges.

use http::{HeaderValue, Response};
use http_body_util::{Either, Full};
use knarr_acme_core::{ORDER_LOG, OrderLog};
use knarr_gateway_core::{Challenges, HttpsRedirect, Kind, Rule, normalised};
use knarr_informer::{Scope, Source};
use knarr_reconcile_core::Change;
use tokio::sync::{mpsc, watch};

use crate::Current;
use crate::proxy::ResponseBody;

/// Sends each new thumbprint. A deleted order log changes nothing, since the account stays.
pub(crate) async fn follow_thumbprint(source: Source, thumbprint: watch::Sender<String>) {
    let (send, mut changes) = mpsc::channel(1);
    let scope = Scope::object(Kind::ConfigMap.resource(), ORDER_LOG.0, ORDER_LOG.1);
    let follow = async {
        while let Some((_, change)) = changes.recv().await {
            if let Change::Put(bytes, _) = change {
                let config_map = serde_json::from_slice(&bytes).unwrap_or_default();
                thumbprint.send_replace(OrderLog::thumbprint(&config_map).to_owned());
            }
        }
    };
    tokio::join!(source(scope, send), follow);
}

/// The response to a challenge of knarr's own order. A rule for challenges, as cert-manager
/// creates, takes precedence.
pub(crate) fn respond(
    current: &Current,
    path: &str,
    host: impl FnOnce() -> Option<HeaderValue>,
    rule: Option<&Rule>,
) -> Option<Response<ResponseBody>> {
    let is_solver = rule.is_some_and(|rule| rule.https_redirect == HttpsRedirect::Exempt);
    let token = Challenges::token(path).filter(|_| !is_solver)?;
    let host = host()?;
    let host = host.to_str().ok()?;
    let text =
        current.load().challenges.response(normalised(host).as_deref().unwrap_or(host), token)?;
    Some(Response::new(Either::Right(Full::from(text))))
}
