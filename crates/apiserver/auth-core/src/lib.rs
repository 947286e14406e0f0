//! Structured authentication and authorization configuration (apiserver.config.k8s.io/v1).
//! `AuthenticationConfiguration` lists the trusted JWT (OIDC) issuers and maps claims to a user;
//! `AuthorizationConfiguration` lists the authorizers.
//!
//! The caller must verify a token's signature, issuer, audience and lifetime before calling
//! [`Authenticator::user`].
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

/// Compiles an expression, and checks its type if `ty` is given.
fn compile(environment: &Environment, text: &str, ty: Option<&Type>) -> Result<Program, String> {
    let invalid = |why: String| format!("expression: Invalid value: {text:?}: {why}");
    let ast = environment.compile(text);
    let ast = ast.map_err(|issues| invalid(format!("compilation failed: {issues}")))?;
    // A claim's type is known only at run time.
    if let Some(wanted) = ty.filter(|wanted| ![*wanted, &Type::Dyn].contains(&ast.output_type())) {
        return Err(invalid(format!("must evaluate to {wanted}")));
    }
    ast.program().map_err(|error| invalid(format!("program instantiation failed: {error}")))
}
