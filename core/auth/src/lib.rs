//! Who is let in, and who decides what they may do, as an administrator wrote it into files of
//! apiserver.config.k8s.io/v1: `AuthenticationConfiguration` says which issuers of tokens are
//! believed and how claims become a user, `AuthorizationConfiguration` who is asked about requests.
//!
//! The caller's duties: a token's signature, issuer, audience and lifetime are checked before
//! [`Authenticator::user`] is asked.
#![no_std]

extern crate alloc;

mod authorization;
mod configuration;
mod distributed;
mod mapping;

use alloc::format;
use alloc::string::String;

use knarr_cel_core::{Environment, Program, Type};

pub use authorization::{Authorizer, Webhook};
pub use configuration::{Anonymous, Configuration, Issuer};
pub use distributed::ClaimSource;
pub use mapping::Authenticator;

/// An expression that can be run; a condition has to be one.
fn compile(environment: &Environment, text: &str, ty: Option<&Type>) -> Result<Program, String> {
    let invalid = |why: String| format!("expression: Invalid value: {text:?}: {why}");
    let ast = environment.compile(text);
    let ast = ast.map_err(|issues| invalid(format!("compilation failed: {issues}")))?;
    // What a claim is, nobody knows before there is one.
    if let Some(wanted) = ty.filter(|wanted| ![*wanted, &Type::Dyn].contains(&ast.output_type())) {
        return Err(invalid(format!("must evaluate to {wanted}")));
    }
    ast.program().map_err(|error| invalid(format!("program instantiation failed: {error}")))
}
