//! The compiled mutations of a MutatingAdmissionPolicy.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_cel_core::{PolicyEnvironment, Type};
use knarr_json_core::Value;
use serde::Deserialize;

use crate::dynamic_admission::expression::Expression;
use crate::dynamic_admission::policy::{ReinvocationPolicy, Rules};

/// The CEL result type for a `patchType`.
pub fn patch_type(name: &str) -> Option<Type> {
    match name {
        "ApplyConfiguration" => Some(Type::object("Object")),
        "JSONPatch" => Some(Type::list(Type::object("JSONPatch"))),
        _ => None,
    }
}

/// `spec.mutations` and the reinvocation policy.
#[derive(Clone)]
pub struct Mutations {
    /// In the order of application.
    pub mutations: Vec<Mutation>,
    /// `spec.reinvocationPolicy`.
    pub reinvocation: ReinvocationPolicy,
}

/// One mutation, by `patchType`.
#[derive(Clone)]
pub enum Mutation {
    /// Evaluates to a partial object, which is merged.
    ApplyConfiguration(Expression),
    /// Evaluates to a list of JSON patch operations.
    JsonPatch(Expression),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MutationsSpec {
    mutations: Vec<MutationSpec>,
    reinvocation_policy: ReinvocationPolicy,
}

/// A tagged union by `patchType`.
#[derive(Deserialize)]
#[serde(tag = "patchType")]
enum MutationSpec {
    ApplyConfiguration {
        #[serde(rename = "applyConfiguration")]
        patch: PatchSpec,
    },
    #[serde(rename = "JSONPatch")]
    JsonPatch {
        #[serde(rename = "jsonPatch")]
        patch: PatchSpec,
    },
}

#[derive(Deserialize)]
struct PatchSpec {
    expression: String,
}

impl Rules for Mutations {
    fn read(spec: &Value, environment: PolicyEnvironment) -> Option<Self> {
        let spec = MutationsSpec::deserialize(spec).ok()?;
        let environment = environment.rules.patch_types();

        let compile_patch = |patch: PatchSpec, ty: &str| {
            Expression::new(&environment, patch.expression, patch_type(ty).as_slice())
        };
        let mut mutations = Vec::new();
        for mutation in spec.mutations {
            mutations.push(match mutation {
                MutationSpec::ApplyConfiguration { patch } => {
                    Mutation::ApplyConfiguration(compile_patch(patch, "ApplyConfiguration"))
                }
                MutationSpec::JsonPatch { patch } => {
                    Mutation::JsonPatch(compile_patch(patch, "JSONPatch"))
                }
            });
        }
        Some(Self { mutations, reinvocation: spec.reinvocation_policy })
    }
}
