//! Evaluation and variable bindings for the CEL expressions of webhooks and admission policies
//! (upstream's `plugin/cel`).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use knarr_api_core::{FieldSelector, LabelSelector};
use knarr_cel_core::{Activation, Decision, Environment, Error, Extension, Program, Scope, Type};
use knarr_json_core::Value;

use crate::attributes::Attributes;
use crate::context::Context;
use crate::request::User;
use crate::{authz, rbac};

/// The cost limit of one expression.
const PER_CALL_LIMIT: u64 = 1_000_000;
const OUT_OF_BUDGET: &str = "validation failed due to running out of cost budget, no further \
                             validation rules will be run";

/// Compiles an expression, whose result must have one of `types` unless that is empty.
pub fn compile(
    environment: &Environment,
    expression: &str,
    types: &[Type],
) -> Result<(Program, Type), String> {
    let ast = environment.compile(expression);
    let ast = ast.map_err(|issues| format!("compilation failed: {issues}"))?;

    let actual = ast.output_type().clone();
    match types {
        _ if types.is_empty() || types.contains(&actual) => {}
        [wanted] => return Err(format!("must evaluate to {wanted} but got {actual}")),
        _ => {
            let wanted: alloc::vec::Vec<String> = types.iter().map(|ty| format!("{ty}")).collect();
            let wanted = wanted.join(" ");
            return Err(format!("must evaluate to one of [{wanted}] but got {actual}"));
        }
    }

    let instantiation_error = |error| format!("program instantiation failed: {error}");
    Ok((ast.program().map_err(instantiation_error)?, actual))
}

/// A compiled expression of a stored policy or webhook.
#[derive(Clone, Debug)]
pub struct Expression {
    /// The source text.
    pub text: String,
    program: Result<Program, String>,
}

enum Failure {
    Compiling(String),
    Running(Error),
}

impl Expression {
    pub(crate) fn new(environment: &Environment, text: String, types: &[Type]) -> Self {
        Self::typed(environment, text, types).0
    }

    /// Compiles an expression, and also returns its type.
    pub(crate) fn typed(environment: &Environment, text: String, types: &[Type]) -> (Self, Type) {
        match compile(environment, &text, types) {
            Ok((program, ty)) => (Self { text, program: Ok(program) }, ty),
            Err(why) => (Self { text, program: Err(why) }, Type::Dyn),
        }
    }

    /// Evaluates it, and charges `budget`. The outer error means that the budget is exhausted.
    pub fn evaluate(
        &self,
        variables: &Variables<'_>,
        budget: &mut u64,
    ) -> Result<Result<knarr_cel_core::Value, String>, String> {
        let text = &self.text;
        Ok(self.run(variables, budget)?.map_err(|why| match why {
            Failure::Compiling(why) => format!("compilation error: {why}"),
            Failure::Running(why) => format!("expression '{text}' resulted in error: {why}"),
        }))
    }

    fn run(
        &self,
        variables: &Variables<'_>,
        budget: &mut u64,
    ) -> Result<Result<knarr_cel_core::Value, Failure>, String> {
        let program = match &self.program {
            Ok(program) => program,
            Err(why) => return Ok(Err(Failure::Compiling(why.clone()))),
        };
        let evaluation = program.evaluate(variables, PER_CALL_LIMIT);
        *budget = budget.checked_sub(evaluation.cost).ok_or(OUT_OF_BUDGET)?;
        Ok(evaluation.result.map_err(Failure::Running))
    }
}

/// The variable bindings of a request (upstream's `evaluationActivation`).
pub struct Variables<'a> {
    ctx: &'a Context,
    user: &'a User,
    values: BTreeMap<String, Result<knarr_cel_core::Value, Error>>,
}

impl<'a> Variables<'a> {
    /// Binds the request, the object, the old object and the authorizer.
    pub fn new(
        (ctx, attributes): (&'a Context, &'a Attributes<'_>),
        request: Value,
        [object, old]: [&Value; 2],
    ) -> Self {
        let resource_check = knarr_cel_core::Attributes {
            group: attributes.resource.group.to_owned(),
            resource: attributes.resource.resource.to_owned(),
            subresource: attributes.subresource.to_owned(),
            namespace: attributes.namespace.to_owned(),
            name: attributes.name.to_owned(),
            ..<_>::default()
        };
        let authorizer = Extension::Authorizer(Scope::Authorizer, <_>::default());
        let request_resource = Extension::Authorizer(Scope::Resource, resource_check.into());

        let values = [
            ("object", object.into()),
            ("oldObject", old.into()),
            ("request", (&request).into()),
            ("namespaceObject", knarr_cel_core::Value::Null),
            ("authorizer", authorizer.into()),
            ("authorizer.requestResource", request_resource.into()),
        ];
        let values = values.map(|(name, value)| (name.to_owned(), Ok(value)));
        Self { ctx, user: attributes.user, values: values.into() }
    }

    /// Adds or replaces a variable.
    pub fn set(&mut self, name: &str, value: &Value) {
        self.values.insert(name.to_owned(), Ok(value.into()));
    }

    /// Evaluates `variables.NAME`. An error is stored, and reported by the expressions that use the
    /// variable. Fails only if the cost budget is exhausted.
    pub fn define(
        &mut self,
        name: &str,
        expression: &Expression,
        budget: &mut u64,
    ) -> Result<(), String> {
        let value = expression.run(self, budget)?.map_err(|error| {
            let error = match error {
                Failure::Compiling(error) => format!("compile: {error}"),
                Failure::Running(error) => format!("evaluate: {error}"),
            };
            format!("composited variable {name:?} fails to {error}").into()
        });
        self.values.insert(format!("variables.{name}"), value);
        Ok(())
    }
}

impl Activation for Variables<'_> {
    fn resolve(&self, name: &str) -> Option<Result<knarr_cel_core::Value, Error>> {
        self.values.get(name).cloned()
    }

    fn authorize(&self, check: &knarr_cel_core::Attributes) -> Decision {
        let account = check.service_account.as_ref().map(|(namespace, name)| {
            let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
            User::new(format!("system:serviceaccount:{namespace}:{name}"), &groups)
        });
        let user = account.as_ref().unwrap_or(self.user);

        let request = wanted(check);
        match authz::decide(self.ctx, user, &request) {
            Ok(()) => {
                let reason = self.ctx.views.rbac.grant(user, &request).unwrap_or_default();
                Decision { allowed: true, reason, error: None }
            }
            Err(authz::Denied(reason)) => Decision { allowed: false, reason, error: None },
        }
    }
}

fn wanted(asked: &knarr_cel_core::Attributes) -> rbac::Attributes {
    let slash = if asked.subresource.is_empty() { "" } else { "/" };
    rbac::Attributes {
        verb: asked.verb.clone(),
        group: asked.group.clone(),
        version: "*".to_owned(),
        resource: format!("{}{slash}{}", asked.resource, asked.subresource),
        namespace: asked.namespace.clone(),
        name: asked.name.clone(),
        path: asked.resource.is_empty().then(|| asked.path.clone()),
        fields: FieldSelector::parse(&asked.field_selector).unwrap_or_default(),
        labels: LabelSelector::parse(&asked.label_selector).unwrap_or_default(),
    }
}
