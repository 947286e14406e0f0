//! `matchConditions` of webhooks and policies (upstream's `plugin/webhook/matchconditions`).

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_cel_core::{Environment, Type, Value, admission_environment};
use serde::{Deserialize, Deserializer};

use crate::dynamic_admission::expression::{Expression, Variables};

/// The cost budget of all match conditions of a webhook or policy.
const BUDGET: u64 = 2_500_000;

/// Conditions that must all hold for a webhook or policy to apply.
#[derive(Clone, Debug, Default)]
pub struct MatchConditions(Vec<Expression>);

#[derive(Debug, Deserialize)]
pub(crate) struct MatchCondition {
    expression: String,
}

impl<'de> Deserialize<'de> for MatchConditions {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let conditions = Option::<Vec<MatchCondition>>::deserialize(from)?.unwrap_or_default();
        Ok(Self::new(admission_environment(), conditions))
    }
}

impl MatchConditions {
    pub(crate) fn new(environment: &Environment, conditions: Vec<MatchCondition>) -> Self {
        let compiled = |condition: MatchCondition| {
            Expression::new(environment, condition.expression, &[Type::Bool])
        };
        Self(conditions.into_iter().map(compiled).collect())
    }

    /// Whether there are no conditions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all are true. A false condition takes precedence over the errors of others.
    pub fn all_match(&self, variables: &Variables<'_>) -> Result<bool, String> {
        let mut budget = BUDGET;
        let mut errors = Vec::new();
        for condition in &self.0 {
            match condition.evaluate(variables, &mut budget)? {
                Ok(Value::Bool(false)) => return Ok(false),
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }

        match &errors[..] {
            [] => Ok(true),
            [error] => Err(error.clone()),
            _ => Err(format!("[{}]", errors.join(", "))),
        }
    }
}
