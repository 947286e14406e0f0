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
    let written = matches!(attributes.operation, Operation::Create | Operation::Update);
    if !written || attributes.target() != ("", "services", "") {
        return Ok(());
    }
    let is_old = |address| {
        let old = attributes.old.map(|old| &old["spec"]);
        old.is_some_and(|old| items(old, ADDRESSES).any(|known| known == address))
    };
    match items(&service["spec"], ADDRESSES).all(is_old) {
        true => Ok(()),
        false => {
            let why = "Use of external IPs is denied by admission control";
            Err(attributes.forbidden(service, why))
        }
    }
}
