//! Predicts how the gateway will serve the objects of another cluster, for the dry run of an
//! import. Ingresses go through the same [`Model`] as in a running gateway.

mod network_policies;
mod replaced;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_api_core::json::items;
use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_ingress_annotations_core::{DEFAULT_CLASS, Review, effective_class, missing_class};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Change;

use crate::cluster::Kind;
use crate::model::{Config, Model};
use crate::secret::{HasCertificate, ReadKeyPair};
use crate::status::{StatusChange, StatusUpdate};
use crate::warning::Warning;

/// The settings of the gateway that will run.
#[derive(Debug)]
pub struct PredictionSettings<C> {
    /// Its configuration.
    pub config: Config,
    /// The value of `--ingress-classes`.
    pub ingress_classes: Vec<String>,
    /// Its parser for key pairs.
    pub read_key_pair: ReadKeyPair<C>,
    /// Its parser for CA certificates.
    pub has_certificate: HasCertificate,
}

impl<C> PredictionSettings<C> {
    fn serves(&self, class: &str) -> bool {
        self.ingress_classes.iter().any(|name| name == class)
    }
}

/// The effect of a [`Problem`], the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Clients that were refused will be served.
    LosesProtection,
    /// No request will be served.
    NotServed,
    /// Some requests will fail.
    PartlyServed,
    /// HTTPS clients will get a self-signed certificate.
    SelfSignedCertificate,
    /// A setting will be ignored.
    Warning,
}

/// A difference between the gateway and the controller that it replaces.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The effect on clients.
    pub effect: Effect,
    /// The object's kind, such as `Ingress`.
    pub kind: String,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The cause and the remedy.
    pub message: String,
}

impl Problem {
    fn new(object: &Value, effect: Effect, message: impl Into<String>) -> Self {
        let [kind, namespace, name] = ["/kind", "/metadata/namespace", "/metadata/name"]
            .map(|pointer| text(object, pointer).to_string());
        Self { effect, kind, namespace, name, message: message.into() }
    }
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn key(object: &Value) -> ObjectKey {
    ObjectKey::new(text(object, "/metadata/namespace"), text(object, "/metadata/name"))
}

fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

fn is(object: &Value, api_group: &str, kind: &str) -> bool {
    object["kind"] == kind && group(text(object, "/apiVersion")) == api_group
}

/// The problems of `objects`, the most severe first. Each object needs its `apiVersion` and `kind`,
/// and Secrets must be decrypted. Kinds that do not concern the gateway are skipped.
pub fn predict<C: Clone + PartialEq>(
    objects: &[&Value],
    settings: &PredictionSettings<C>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut model = build_model(objects, settings, &mut problems);
    // Building the router queues the statuses.
    model.router();

    let statuses = model.statuses().into_iter();
    let statuses = statuses.filter(|update| update.resource == Kind::Ingress.resource());
    let statuses: BTreeMap<_, _> = statuses.map(|it| (it.object.clone(), it)).collect();

    for ingress in objects.iter().filter(|it| is(it, "networking.k8s.io", "Ingress")) {
        match statuses.get(&key(ingress)) {
            Some(update) => {
                problems.extend(of_ingress(ingress, update));
                problems.extend(replaced::traefik_defaults(ingress, objects, &model));
            }
            None => problems.extend(without_class(ingress, objects)),
        }
    }

    problems.extend(replaced::problems(objects, settings));
    problems.extend(network_policies::problems(objects, settings));
    problems.sort();
    problems.dedup();
    problems
}

fn build_model<C: Clone + PartialEq>(
    objects: &[&Value],
    settings: &PredictionSettings<C>,
    problems: &mut Vec<Problem>,
) -> Model<C> {
    // A served Ingress is recognized by its address.
    let config = Config { addresses: [[192, 0, 2, 1].into()].into(), ..settings.config.clone() };
    let mut model = Model::new(config, settings.read_key_pair, settings.has_certificate);

    let names = settings.ingress_classes.iter().map(String::as_str).chain(["knarr"]);
    // Without a `creationTimestamp`, knarr's class yields to another controller's default.
    let class = |name: &str| {
        let annotations = json!({DEFAULT_CLASS: (name == "knarr").to_string()});
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"controller": GATEWAY_CONTROLLER}})
    };
    let classes: Vec<Value> = names.map(class).collect();

    for object in objects.iter().copied().chain(&classes) {
        for kind in Kind::all().map(|(kind, _)| *kind).filter(|kind| is_watched(object, *kind)) {
            if let Err(error) = model.apply(kind, &Change::Put(object.to_string().into(), 0)) {
                let message = format!("the gateway cannot decode it: {error}");
                problems.push(Problem::new(object, Effect::Warning, message));
            }
        }
    }
    model
}

fn is_watched(object: &Value, kind: Kind) -> bool {
    let is_selected = match kind {
        Kind::Secret => object["type"] == "kubernetes.io/tls",
        Kind::Credentials => object["type"] != "helm.sh/release.v1",
        Kind::Definition | Kind::EndpointSlice | Kind::Node => false,
        _ => true,
    };
    is(object, group(kind.resource().api_version), kind.name()) && is_selected
}

fn of_ingress(ingress: &Value, update: &StatusUpdate) -> Vec<Problem> {
    let review = Review::of(ingress);
    let is_served = match &update.status {
        StatusChange::Merge(status) => !status["loadBalancer"]["ingress"].is_null(),
        StatusChange::Withdraw(_) => false,
    };
    let effect = if is_served { Effect::PartlyServed } else { Effect::NotServed };
    let of_gateway = update.warnings.iter().cloned().map(|warning| match warning {
        Warning::SelfSigned(cause) => (Effect::SelfSignedCertificate, cause),
        Warning::IgnoredMiddleware(cause) => (Effect::Warning, cause),
        Warning::NotServed(cause) | Warning::PartlyServed(cause) => (effect, cause),
    });

    let refusal = review.refusal().map(|message| (Effect::NotServed, message));
    let ignored = review.warning().map(|message| (Effect::Warning, message));
    let findings = of_gateway.chain(refusal).chain(ignored);
    findings.map(|(effect, message)| Problem::new(ingress, effect, message)).collect()
}

/// An Ingress whose IngressClass exists is left to that class's controller.
fn without_class(ingress: &Value, objects: &[&Value]) -> Option<Problem> {
    let mut classes =
        objects.iter().copied().filter(|it| is(it, "networking.k8s.io", "IngressClass"));
    let name = effective_class(ingress, classes.clone());
    (!classes.any(|class| class["metadata"]["name"] == name))
        .then(|| Problem::new(ingress, Effect::NotServed, missing_class(name)))
}
