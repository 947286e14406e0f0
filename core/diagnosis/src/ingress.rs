//! Explains why an Ingress is not served, or is served without some of its annotations.

use alloc::format;

use knarr_api_core::ObjectKey;
use knarr_api_core::ingress_annotations::{CLASS, INGRESS_CLASSES, Review, class, missing_class};
use knarr_api_core::names::GATEWAY_CONTROLLER;

use crate::{Answer, Finding, Object, Snapshot, text};

pub(crate) fn explain(ingress: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let name = class(ingress.tree);
    let review = Review::of(ingress.tree);
    let has_address = ingress.list("/status/loadBalancer/ingress").next().is_some();
    let answer = match name {
        "" => &Answer::Absent,
        _ => cluster.get(INGRESS_CLASSES, &ObjectKey::new("", name))?,
    };
    let cause = match answer {
        Answer::Absent => missing_class(name),
        Answer::Found(class) => match text(class, "/spec/controller") {
            GATEWAY_CONTROLLER => return annotations(ingress, &review),
            _ if has_address => return None,
            other => format!("the controller of its class, {other}, has not given it an address"),
        },
        // Users of one namespace usually cannot read classes.
        Answer::Refused(_) if name == "knarr" => return annotations(ingress, &review),
        Answer::Refused(_) if has_address => return None,
        Answer::Refused(why) => format!("it has no address, and its class is unknown: {why}"),
    };
    let field = match ingress.tree["metadata"]["annotations"][CLASS].is_string() {
        true => format!("the annotation {CLASS}"),
        false => "spec.ingressClassName".into(),
    };
    let afterwards = review.refusal().map(|why| format!("the class knarr would refuse it: {why}"));
    let causes = [cause].into_iter().chain(afterwards).map(Finding::new);
    let remedy = format!("run a controller for its class, or set {field} to knarr");
    Some(ingress.finding("is not served by knarr").because(causes).remedy(remedy))
}

fn annotations(ingress: &Object<'_>, review: &Review) -> Option<Finding> {
    let summary = match review.is_refused() {
        true => "is not served",
        false => "is served without some of its annotations",
    };
    let causes = review.refusal().into_iter().chain(review.warning()).map(Finding::new);
    Some(ingress.finding(summary).because(causes)).filter(|it| !it.causes.is_empty())
}
