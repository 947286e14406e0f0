//! Forwards authorized calls to a CSI driver's Controller service through its node. Messages are
//! JSON, with the field names of the CSI specification.

use std::time::Duration;

use knarr_json_core::{Value, json};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::wire as csi;

/// The call timeout, shorter than the control plane's timeout for the node.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Why a driver was not called.
#[derive(Debug, PartialEq, Eq)]
pub enum NotCalled {
    /// The method is not supported.
    NoSuchMethod,
    /// The message is invalid for the method; its content is not included.
    BadMessage(String),
}

/// Calls a method, such as `csi.v1.Controller/CreateVolume`: `{"answer": MESSAGE}`, or
/// `{"error": {"code": NUMBER, "message": TEXT}}`.
pub(crate) async fn call(
    channel: Channel,
    method: &str,
    message: &[u8],
) -> Result<Value, NotCalled> {
    let call = Call { channel, method, message };
    match method {
        "csi.v1.Identity/GetPluginCapabilities" => {
            call.unary::<csi::GetPluginCapabilitiesRequest, csi::GetPluginCapabilitiesResponse>()
                .await
        }
        "csi.v1.Controller/CreateVolume" => {
            call.unary::<csi::CreateVolumeRequest, csi::CreateVolumeResponse>().await
        }
        "csi.v1.Controller/DeleteVolume" => {
            call.unary::<csi::DeleteVolumeRequest, csi::DeleteVolumeResponse>().await
        }
        "csi.v1.Controller/ControllerPublishVolume" => {
            type Answer = csi::ControllerPublishVolumeResponse;
            call.unary::<csi::ControllerPublishVolumeRequest, Answer>().await
        }
        "csi.v1.Controller/ControllerUnpublishVolume" => {
            type Answer = csi::ControllerUnpublishVolumeResponse;
            call.unary::<csi::ControllerUnpublishVolumeRequest, Answer>().await
        }
        "csi.v1.Controller/ControllerExpandVolume" => {
            type Answer = csi::ControllerExpandVolumeResponse;
            call.unary::<csi::ControllerExpandVolumeRequest, Answer>().await
        }
        "csi.v1.Controller/ControllerModifyVolume" => {
            type Answer = csi::ControllerModifyVolumeResponse;
            call.unary::<csi::ControllerModifyVolumeRequest, Answer>().await
        }
        "csi.v1.Controller/GetCapacity" => {
            call.unary::<csi::GetCapacityRequest, csi::GetCapacityResponse>().await
        }
        "csi.v1.Controller/ControllerGetCapabilities" => {
            type Answer = csi::ControllerGetCapabilitiesResponse;
            call.unary::<csi::ControllerGetCapabilitiesRequest, Answer>().await
        }
        _ => Err(NotCalled::NoSuchMethod),
    }
}

struct Call<'a> {
    channel: Channel,
    method: &'a str,
    message: &'a [u8],
}

impl Call<'_> {
    async fn unary<Q, A>(self) -> Result<Value, NotCalled>
    where
        Q: Message + Default + DeserializeOwned + 'static,
        A: Message + Default + Serialize + 'static,
    {
        // serde's message would include the wrong value, which may be a secret.
        let message: Q = serde_json::from_slice(self.message).map_err(|error| {
            let line = error.line();
            let column = error.column();
            NotCalled::BadMessage(format!("no message of {} at {line}:{column}", self.method))
        })?;

        let path = PathAndQuery::try_from(format!("/{}", self.method));
        let path = path.map_err(|_| NotCalled::NoSuchMethod)?;
        let mut request = Request::new(message);
        request.set_timeout(TIMEOUT);

        let mut client = Grpc::new(self.channel);
        let answer: Result<_, Status> = async {
            let ready = client.ready().await;
            ready.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;
            client.unary(request, path, ProstCodec::<Q, A>::default()).await
        }
        .await;

        Ok(match answer {
            Ok(answer) => json!({"answer": answer.into_inner()}),
            Err(error) => {
                json!({"error": {"code": i32::from(error.code()), "message": error.message()}})
            }
        })
    }
}
