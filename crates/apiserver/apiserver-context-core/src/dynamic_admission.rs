//! Admission webhook configurations and admission policies, compiled for the views.

pub mod expression;
pub mod match_conditions;
pub mod matching;
pub mod mutations;
pub mod policy;
pub mod validations;
pub mod webhooks;
