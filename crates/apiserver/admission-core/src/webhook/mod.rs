//! The MutatingAdmissionWebhook and ValidatingAdmissionWebhook plugins: call admission webhooks.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::IoError;
use knarr_api_core::{Kind, Status};
use knarr_apiserver_context_core::dynamic_admission::matching::FailurePolicy;
use knarr_apiserver_context_core::dynamic_admission::webhooks::{Webhook, is_exempt};
use knarr_apiserver_context_core::webhook::{AdmissionCall, WebhookRequest, post};
use knarr_apiserver_context_core::{Attributes, Context, Exchange, metadata};
use knarr_json_core::Value;

use crate::reinvocation::{Reinvocation, Round};
use crate::variables::variables;
use crate::versions::{Trees, Versions, in_version, read, restore_if_invalid, type_of};
use review::AdmissionResponse;

pub(crate) mod review;

/// Why a webhook call did not admit a request.
enum Failure {
    /// The call failed or the response was invalid; the failure policy decides.
    Calling(String),
    Refused(Status),
}

impl Failure {
    /// Applies the webhook's failure policy.
    fn apply_policy(self, webhook: &Webhook) -> Result<(), Status> {
        match self {
            Self::Calling(_) if webhook.failure_policy == FailurePolicy::Ignore => Ok(()),
            Self::Calling(why) => {
                let name = &webhook.name;
                Err(Status::internal(format!("failed calling webhook {name:?}: {why}")))
            }
            Self::Refused(status) => Err(status),
        }
    }
}

/// A prepared webhook call.
struct Invocation {
    webhook: Arc<Webhook>,
    /// The object's kind, in the version that the webhook receives.
    kind: Arc<Kind>,
    /// The AdmissionReview.
    review: Value,
}

impl Invocation {
    fn new(
        webhook: &Arc<Webhook>,
        (kind, trees): (Arc<Kind>, Trees),
        attributes: &Attributes<'_>,
        uid: &str,
    ) -> Result<Self, Failure> {
        if attributes.is_dry_run() && !["None", "NoneOnDryRun"].contains(&&*webhook.side_effects) {
            let name = &webhook.name;
            let message = format!("admission webhook {name:?} does not support dry run");
            return Err(Failure::Refused(Status::bad_request(message)));
        }

        let review = review::request(webhook, attributes, &kind, uid, trees.each_ref());
        let review = review.map_err(Failure::Calling)?;
        Ok(Self { webhook: webhook.clone(), kind, review })
    }

    fn request(&self, ctx: &Context, step: &'static str) -> Result<WebhookRequest, String> {
        let timeout = Duration::from_secs(self.webhook.timeout_seconds);
        let mut request = self.webhook.client_config.request(ctx, timeout, &self.review)?;

        request.admission = Some(AdmissionCall {
            name: self.webhook.name.to_string(),
            operation: self.review["request"]["operation"].as_str().unwrap_or_default().into(),
            step,
            fails_open: self.webhook.failure_policy == FailurePolicy::Ignore,
        });
        Ok(request)
    }

    /// Parses the webhook's response, and forwards its warnings.
    fn read_response(
        &self,
        answer: Result<Value, IoError>,
        mutating: bool,
        attributes: &Attributes<'_>,
    ) -> Result<AdmissionResponse, Failure> {
        let call_failure =
            |error: &str| Failure::Calling(format!("failed to call webhook: {error}"));
        let answer = answer.map_err(|IoError(message)| call_failure(&message))?;
        let mut response =
            AdmissionResponse::read(&answer, &self.review, mutating).map_err(|error| {
                Failure::Calling(format!("received invalid webhook response: {error}"))
            })?;

        response.warnings.drain(..).for_each(|warning| attributes.warn(warning));
        match response.allowed {
            true => Ok(response),
            false => Err(Failure::Refused(response.refusal(&self.webhook.name))),
        }
    }

    /// Applies the webhook's patch; `None` if it changes nothing.
    fn apply_patch(
        &self,
        response: &AdmissionResponse,
        attributes: &Attributes<'_>,
        ctx: &Context,
    ) -> Result<Option<Value>, Failure> {
        let Some(patch) = response.json_patch().map_err(Failure::Calling)? else { return Ok(None) };
        let before = &self.review["request"]["object"];
        if before.is_null() {
            let name = &self.webhook.name;
            return Err(Failure::Refused(Status::internal(format!(
                "admission webhook {name:?} attempted to modify the object, which is not supported \
                 for this operation"
            ))));
        }

        let internal = |message: String| Failure::Refused(Status::internal(message));
        let patched = knarr_schema_core::json_patch(before, &patch)
            .map_err(|error| internal(format!("{error}")))?;
        let id = type_of(ctx, attributes, &self.kind).map_err(internal)?;
        let tree = read(ctx, id, &patched).map_err(internal)?.tree;
        Ok((tree != *before).then_some(tree))
    }
}

/// The object in the version that a webhook matches; `None` if it does not match.
async fn matches(
    exchange: &Exchange,
    versions: &mut Versions<'_>,
    webhook: &Webhook,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<Option<(Arc<Kind>, Trees)>, Status> {
    let ctx = exchange.context();
    let kind = webhook.matching.matching_kind(&ctx, attributes, object)?;
    let Some(kind) = kind else { return Ok(None) };

    let trees = versions.get(&kind).await.map_err(|status| Status::internal(status.message))?;
    if webhook.match_conditions.is_empty() {
        return Ok(Some((kind, trees)));
    }

    let variables = variables(&ctx, attributes, &kind, &trees);
    match webhook.match_conditions.all_match(&variables) {
        Ok(is_match) => Ok(is_match.then_some((kind, trees))),
        Err(_) if webhook.failure_policy == FailurePolicy::Ignore => Ok(None),
        Err(error) => Err(Status::forbidden(attributes.resource, attributes.name, &error)),
    }
}

/// The mutating webhooks' state during one request. After a change, earlier webhooks with
/// `IfNeeded` are reinvoked once.
#[derive(Default)]
pub(crate) struct Mutating {
    webhooks: Vec<Arc<Webhook>>,
    reinvocation: Reinvocation<usize>,
}

impl Mutating {
    pub(crate) fn new(ctx: &Context, attributes: &Attributes<'_>) -> Self {
        if is_exempt(attributes) {
            return Self::default();
        }
        Self { webhooks: ctx.views.mutating_webhooks.iter().cloned().collect(), ..Self::default() }
    }

    /// Calls the webhooks in order. Returns whether the object changed.
    pub(crate) async fn dispatch(
        &mut self,
        exchange: &Exchange,
        attributes: &Attributes<'_>,
        object: &mut Value,
        round: Round,
    ) -> Result<bool, Status> {
        if self.webhooks.is_empty() {
            return Ok(false);
        }

        self.reinvocation.begin(round, object);
        let mut has_changed = false;
        for (index, webhook) in self.webhooks.iter().enumerate() {
            if !self.reinvocation.should_invoke(round, &index) {
                continue;
            }

            let mut versions = Versions::new(exchange, attributes, object);
            let matched = matches(exchange, &mut versions, webhook, attributes, object).await?;
            let Some(matched) = matched else { continue };

            match mutate(exchange, attributes, webhook, matched).await {
                Ok(Some(mut tree)) => {
                    restore_if_invalid(attributes, object, &mut tree);
                    *object = tree;
                    has_changed = true;
                    self.reinvocation.require();
                }
                Ok(None) => {}
                Err(failure) => failure.apply_policy(webhook)?,
            }
            self.reinvocation.record_invocation(index, webhook.reinvocation_policy);
        }

        self.reinvocation.end(object);
        Ok(has_changed)
    }
}

/// The UID of a review, derived from the request's seed.
fn uid(ctx: &Context, at: usize) -> String {
    metadata::uid(!ctx.seed ^ at as u128)
}

/// Calls a webhook, and returns the patched object if it changed.
async fn mutate(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    webhook: &Arc<Webhook>,
    matched: (Arc<Kind>, Trees),
) -> Result<Option<Value>, Failure> {
    let ctx = exchange.context();
    let invocation = Invocation::new(webhook, matched, attributes, &uid(&ctx, 0))?;
    let request = invocation.request(&ctx, "admit");
    drop(ctx);

    let answer = post(exchange, [request].into()).await.remove(0);
    let is_mutating = true;
    let response = invocation.read_response(answer, is_mutating, attributes)?;
    let patched = invocation.apply_patch(&response, attributes, &exchange.context())?;
    let Some(tree) = patched else { return Ok(None) };

    let kinds = (&*invocation.kind, &**attributes.kind);
    let converted = in_version(exchange, attributes, kinds, [tree]).await;
    converted.map(|[tree]| Some(tree)).map_err(Failure::Refused)
}

/// Calls all validating webhooks in parallel; the first denial is returned.
pub(crate) async fn validate(
    exchange: &Exchange,
    attributes: &Attributes<'_>,
    object: &Value,
) -> Result<(), Status> {
    if is_exempt(attributes) {
        return Ok(());
    }

    let ctx = exchange.context();
    let mut versions = Versions::new(exchange, attributes, object);
    let mut invocations = Vec::new();
    for webhook in ctx.views.validating_webhooks.iter() {
        let matched = matches(exchange, &mut versions, webhook, attributes, object).await?;
        let Some(matched) = matched else { continue };
        let uid = uid(&ctx, invocations.len());
        match Invocation::new(webhook, matched, attributes, &uid) {
            Ok(invocation) => invocations.push(invocation),
            Err(failure) => failure.apply_policy(webhook)?,
        }
    }

    let requests =
        invocations.iter().map(|invocation| invocation.request(&ctx, "validating")).collect();
    drop(ctx);

    let answers = post(exchange, requests).await;
    let is_mutating = false;
    for (invocation, answer) in invocations.iter().zip(answers) {
        if let Err(failure) = invocation.read_response(answer, is_mutating, attributes) {
            failure.apply_policy(&invocation.webhook)?;
        }
    }
    Ok(())
}
