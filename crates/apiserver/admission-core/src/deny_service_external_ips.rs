//! The DenyServiceExternalIPs admission plugin. With `externalIPs`, anyone who may write Services
//! could intercept traffic to any address. Existing entries may stay.

use knarr_api_core::Status;
use knarr_apiserver_context_core::references::items;
use knarr_apiserver_context_core::{Attributes, Context, Operation};
use knarr_json_core::Value;

const ADDRESSES: &str = "externalIPs";

pub(crate) fn validate(
    _: &Context,
    attributes: &Attributes<'_>,
    service: &Value,
) -> Result<(), Status> {
    let is_write = matches!(attributes.operation, Operation::Create | Operation::Update);
    if !is_write || attributes.target() != ("", "services", "") {
        return Ok(());
    }

    let is_old = |address| {
        let old = attributes.old.map(|old| &old["spec"]);
        old.is_some_and(|old| items(old, ADDRESSES).any(|it| it == address))
    };
    if items(&service["spec"], ADDRESSES).all(is_old) {
        return Ok(());
    }
    Err(attributes.forbidden(service, "Use of external IPs is denied by admission control"))
}
