//! The CEL environments of webhooks and admission policies (upstream's `plugin/cel`).

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::vec::Vec;
use core::mem;

use spin::Once;

use crate::environment::Environment;
use crate::types::{Generic, Type};

/// The types of `request` and `namespaceObject`.
const OBJECTS: &[(&str, &str)] = &[
    ("kubernetes.GroupVersionKind", "group: string; version: string; kind: string"),
    ("kubernetes.GroupVersionResource", "group: string; version: string; resource: string"),
    (
        "kubernetes.UserInfo",
        "username: string; uid: string; groups: list(string); extra: map(string, list(string))",
    ),
    (
        "kubernetes.AdmissionRequest",
        "kind: kubernetes.GroupVersionKind; resource: kubernetes.GroupVersionResource; \
         subResource: string; requestKind: kubernetes.GroupVersionKind; \
         requestResource: kubernetes.GroupVersionResource; requestSubResource: string; \
         name: string; namespace: string; operation: string; userInfo: kubernetes.UserInfo; \
         dryRun: bool; options: dyn",
    ),
    (
        "kubernetes.NamespaceMetadata",
        "name: string; generateName: string; namespace: string; labels: map(string, string); \
         annotations: map(string, string); UID: string; creationTimestamp: timestamp; \
         deletionGracePeriodSeconds: int; deletionTimestamp: timestamp; generation: int; \
         resourceVersion: string; finalizers: list(string)",
    ),
    ("kubernetes.NamespaceSpec", "finalizers: list(string)"),
    (
        "kubernetes.NamespaceCondition",
        "status: string; type: string; lastTransitionTime: timestamp; message: string; \
         reason: string",
    ),
    (
        "kubernetes.NamespaceStatus",
        "conditions: list(kubernetes.NamespaceCondition); phase: string",
    ),
    (
        "kubernetes.Namespace",
        "metadata: kubernetes.NamespaceMetadata; spec: kubernetes.NamespaceSpec; \
         status: kubernetes.NamespaceStatus",
    ),
];

/// The base environment of webhook and admission policy expressions.
pub fn admission_environment() -> &'static Environment {
    static ENVIRONMENT: Once<Environment> = Once::new();
    ENVIRONMENT.call_once(|| {
        objects()
            .variable("authorizer", Type::object("kubernetes.authorization.Authorizer"))
            .variable(
                "authorizer.requestResource",
                Type::object("kubernetes.authorization.ResourceCheck"),
            )
    })
}

/// The environment without the `authorizer` variable.
fn objects() -> Environment {
    let declare = |environment: Environment, (name, fields): &(&str, &str)| {
        let fields = fields.split("; ").filter_map(|field| field.split_once(": "));
        let fields = fields.map(|(name, ty)| (name.to_owned(), Type::parse(ty)));
        environment.object(name, fields)
    };
    OBJECTS
        .iter()
        .fold(Environment::default(), declare)
        .variable("object", Type::Dyn)
        .variable("oldObject", Type::Dyn)
        .variable("request", Type::object("kubernetes.AdmissionRequest"))
        .variable("namespaceObject", Type::object("kubernetes.Namespace"))
}

/// The environments of one admission policy's expressions.
#[derive(Clone, Debug)]
pub struct PolicyEnvironment {
    /// The environment of all expressions except messages.
    pub rules: Environment,
    /// The environment of message expressions, which has no authorizer.
    pub messages: Environment,
}

impl PolicyEnvironment {
    /// `has_params`: whether it has a `paramKind`.
    pub fn new(has_params: bool) -> Self {
        let declare = |environment: Environment| match has_params {
            true => environment.variable("params", Type::Dyn),
            false => environment,
        };
        Self { rules: declare(admission_environment().clone()), messages: declare(objects()) }
    }

    /// Declares the concrete types of objects and parameters.
    #[must_use]
    pub fn with_types(mut self, object: &Type, params: Option<Type>) -> Self {
        let rules = self.rules.variable("object", object.clone());
        let rules = rules.variable("oldObject", object.clone());
        self.rules = match params {
            Some(params) => rules.variable("params", params),
            None => rules,
        };
        self
    }

    /// Declares `variables.NAME`.
    pub fn define(&mut self, name: &str, ty: &Type) {
        let name = format!("variables.{name}");
        let ty = without_objects(ty);
        for environment in [&mut self.rules, &mut self.messages] {
            *environment = mem::take(environment).variable(&name, ty.clone());
        }
    }
}

/// A variable's type with its object types erased to `dyn`, as upstream.
fn without_objects(ty: &Type) -> Type {
    match ty {
        Type::Object(_) => Type::Dyn,
        Type::Generic(generic @ (Generic::List | Generic::Map), parts) => {
            let parts: Vec<Type> = parts.iter().map(without_objects).collect();
            Type::generic(*generic, parts)
        }
        _ => ty.clone(),
    }
}
