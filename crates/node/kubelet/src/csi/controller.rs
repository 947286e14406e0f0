//! Exposes the Controller services of the node's CSI drivers to callers authorized for the node's
//! proxy. The control plane provisions, attaches and expands volumes through them.

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use knarr_csi::NotCalled;
use knarr_http::LingeringBody;

use crate::agent::Node;
use crate::serve::{Answer, JSON, answer, typed};

/// gRPC's default message size limit.
const MAX_MESSAGE: usize = 4 << 20;
/// The timeout for reading a message.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Calls a method of a driver, such as `csi.v1.Controller/CreateVolume`.
pub(crate) async fn call(
    node: &Node,
    driver: &str,
    method: &str,
    request: http::Request<LingeringBody>,
) -> Answer {
    let driver = match node.csi.drivers.get(driver) {
        Ok(driver) => driver,
        Err(error) => return answer(404, error.message),
    };

    let message = Limited::new(request.into_body(), MAX_MESSAGE).collect();
    let message = match tokio::time::timeout(READ_TIMEOUT, message).await {
        Ok(Ok(message)) => message.to_bytes(),
        Ok(Err(error)) => return answer(400, error.to_string()),
        Err(_) => return answer(408, "timed out reading the request"),
    };

    match driver.call(method, &message).await {
        Ok(message) => typed(JSON, answer(200, message.to_string())),
        Err(NotCalled::NoSuchMethod) => answer(404, "404 page not found"),
        Err(NotCalled::BadMessage(cause)) => answer(400, cause),
    }
}
