//! The Kubernetes authorizer library for CEL.

use alloc::string::String;
use alloc::sync::Arc;

use knarr_api_core::names;

use super::{Outcome, Row, Run, unsupported};
use crate::Activation;
use crate::authorizer::{Attributes, Decision};
use crate::cost::Cost;
use crate::extension::{Extension, Scope};
use crate::value::Value;

const ONE: Cost = Cost::Fixed(1);
const CHECK: &str = "kubernetes.authorization.ResourceCheck.(string) \
                     kubernetes.authorization.ResourceCheck";

pub(super) const ROWS: &[Row] = &[
    (
        "path",
        ONE,
        Run::Plain(path),
        &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.PathCheck"],
    ),
    (
        "group",
        ONE,
        Run::Plain(|args| narrowed(args, Scope::Group, |asked| &mut asked.group)),
        &["kubernetes.authorization.Authorizer.(string) kubernetes.authorization.GroupCheck"],
    ),
    (
        "serviceAccount",
        ONE,
        Run::Plain(service_account),
        &["kubernetes.authorization.Authorizer.(string, string) \
           kubernetes.authorization.Authorizer"],
    ),
    (
        "resource",
        ONE,
        Run::Plain(resource),
        &["kubernetes.authorization.GroupCheck.(string) kubernetes.authorization.ResourceCheck"],
    ),
    ("subresource", ONE, Run::Plain(|args| of(args, |asked| &mut asked.subresource)), &[CHECK]),
    ("namespace", ONE, Run::Plain(|args| of(args, |asked| &mut asked.namespace)), &[CHECK]),
    ("name", ONE, Run::Plain(|args| of(args, |asked| &mut asked.name)), &[CHECK]),
    (
        "fieldSelector",
        Cost::Selector,
        Run::Plain(|args| of(args, |asked| &mut asked.field_selector)),
        &[CHECK],
    ),
    (
        "labelSelector",
        Cost::Selector,
        Run::Plain(|args| of(args, |asked| &mut asked.label_selector)),
        &[CHECK],
    ),
    (
        "check",
        Cost::Fixed(350_000),
        Run::Authorize(check),
        &[
            "kubernetes.authorization.PathCheck.(string) kubernetes.authorization.Decision",
            "kubernetes.authorization.ResourceCheck.(string) kubernetes.authorization.Decision",
        ],
    ),
    ("errored", ONE, Run::Plain(|args| decision_field(args, |it| it.error.is_some().into())), BOOL),
    ("allowed", ONE, Run::Plain(|args| decision_field(args, |it| it.allowed.into())), BOOL),
    (
        "error",
        ONE,
        Run::Plain(|args| decision_field(args, |it| it.error.clone().unwrap_or_default().into())),
        TEXT,
    ),
    ("reason", ONE, Run::Plain(|args| decision_field(args, |it| it.reason.as_str().into())), TEXT),
];
const BOOL: &[&str] = &["kubernetes.authorization.Decision.() bool"];
const TEXT: &[&str] = &["kubernetes.authorization.Decision.() string"];

/// Returns the authorizer check with one more attribute set.
fn narrowed(args: &[Value], to: Scope, field: fn(&mut Attributes) -> &mut String) -> Outcome {
    let [Value::Extension(asked), Value::String(text)] = args else { return unsupported() };
    let Extension::Authorizer(_, asked) = &**asked else { return unsupported() };
    let mut asked = Attributes::clone(asked);
    *field(&mut asked) = (**text).into();
    Ok(Extension::Authorizer(to, Arc::new(asked)).into())
}

fn of(args: &[Value], field: fn(&mut Attributes) -> &mut String) -> Outcome {
    narrowed(args, Scope::Resource, field)
}

fn is_blank(args: &[Value]) -> bool {
    args.get(1).and_then(Value::as_str).is_some_and(|text| text.trim().is_empty())
}

fn path(args: &[Value]) -> Outcome {
    match is_blank(args) {
        true => Err("path must not be empty".into()),
        false => narrowed(args, Scope::Path, |asked| &mut asked.path),
    }
}

fn resource(args: &[Value]) -> Outcome {
    match is_blank(args) {
        true => Err("resource must not be empty".into()),
        false => of(args, |asked| &mut asked.resource),
    }
}

fn service_account(args: &[Value]) -> Outcome {
    let [_, Value::String(namespace), Value::String(name)] = args else { return unsupported() };
    if names::dns1123_subdomain(name).is_err() {
        return Err("Invalid service account name".into());
    }
    if names::dns1123_label(namespace).is_err() {
        return Err("Invalid service account namespace".into());
    }
    let service_account = Some(((**namespace).into(), (**name).into()));
    let asked = Attributes { service_account, ..Attributes::default() };
    Ok(Extension::Authorizer(Scope::Authorizer, Arc::new(asked)).into())
}

fn check(activation: &dyn Activation, args: &[Value]) -> Outcome {
    let asked = of(args, |asked| &mut asked.verb)?;
    let Value::Extension(asked) = &asked else { return unsupported() };
    let Extension::Authorizer(_, asked) = &**asked else { return unsupported() };
    Ok(Extension::Decision(activation.authorize(asked)).into())
}

fn decision_field(args: &[Value], of: fn(&Decision) -> Value) -> Outcome {
    let [Value::Extension(decision)] = args else { return unsupported() };
    match &**decision {
        Extension::Decision(decision) => Ok(of(decision)),
        _ => unsupported(),
    }
}
