//! A DRA driver for tests. A container that gets one of its devices sees the device's name.
//!
//! `dra-driver NAME DIR REGISTRY` registers through a socket in REGISTRY. It reads a claim's
//! allocation with `$KUBECTL`, and writes CDI specs to `$CDI_DIR`.
#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use std::fs;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;

use knarr_csi::dra_health_wire::dra_resource_health_server::{
    DraResourceHealth, DraResourceHealthServer,
};
use knarr_csi::dra_health_wire::{
    DeviceHealth, DeviceIdentifier, NodeWatchResourcesRequest, NodeWatchResourcesResponse,
};
use knarr_csi::dra_wire::v1::dra_plugin_server::{DraPlugin, DraPluginServer};
use knarr_csi::dra_wire::v1::{
    Claim, Device, NodePrepareResourceResponse, NodePrepareResourcesRequest,
    NodePrepareResourcesResponse, NodeUnprepareResourceResponse, NodeUnprepareResourcesRequest,
    NodeUnprepareResourcesResponse,
};
use knarr_e2e::Plugin;
use serde_json::{Value, json};
use tokio_stream::wrappers::IntervalStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

/// An OCI hook that writes the container's ID into its root file system, located as the runtime
/// specification says.
const HOOK: &str = "
import json, os, sys
state = json.load(sys.stdin)
config = json.load(open(os.path.join(state['bundle'], 'config.json')))
root = os.path.join(state['bundle'], config['root']['path'])
open(os.path.join(root, 'made-for'), 'w').write(state['id'])
";

struct Driver(Plugin);

impl Driver {
    fn kind(&self) -> String {
        format!("{}/gpu", self.0.name)
    }

    fn specification(&self, claim: &Claim) -> PathBuf {
        let dir = PathBuf::from(std::env::var_os("CDI_DIR").unwrap());
        fs::create_dir_all(&dir).unwrap();
        dir.join(format!("{}.json", claim.uid))
    }

    /// Publishes the devices allocated to a claim.
    fn prepare(&self, claim: &Claim) -> Vec<Device> {
        let mut command = Command::new(std::env::var_os("KUBECTL").unwrap());
        command.args(["get", "resourceclaim", &claim.name, "-n", &claim.namespace, "-o", "json"]);
        let claimed: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
        assert_eq!(claimed["metadata"]["uid"], claim.uid);

        let results = claimed["status"]["allocation"]["devices"]["results"].as_array().unwrap();
        let field = |result: &Value, key: &str| result[key].as_str().unwrap().to_owned();
        let id = |name: &str| format!("{}-{name}", claim.uid);

        let edits = results.iter().map(|result| {
            let name = field(result, "device");
            let node = json!({"path": format!("/dev/{name}"), "hostPath": "/dev/null"});
            let env = format!("{}={name}", field(result, "request").to_uppercase());
            let hook = json!({"hookName": "createContainer", "path": "/usr/bin/python3",
                "args": ["python3", "-c", HOOK]});
            let edits = json!({"env": [env], "deviceNodes": [node], "hooks": [hook]});
            json!({"name": id(&name), "containerEdits": edits})
        });

        let devices: Vec<Value> = edits.collect();
        let specification = json!({"cdiVersion": "0.6.0", "kind": self.kind(), "devices": devices});
        fs::write(self.specification(claim), specification.to_string()).unwrap();

        let prepared = results.iter().map(|result| Device {
            request_names: vec![field(result, "request")],
            pool_name: field(result, "pool"),
            device_name: field(result, "device"),
            cdi_device_ids: vec![format!("{}={}", self.kind(), id(&field(result, "device")))],
            share_id: None,
        });
        prepared.collect()
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Result<Response<NodePrepareResourcesResponse>, Status> {
        let mut answer = NodePrepareResourcesResponse::default();
        for claim in request.into_inner().claims {
            self.0.record_call("NodePrepareResources", &claim.name).await?;
            let devices = self.prepare(&claim);
            let prepared = NodePrepareResourceResponse { devices, error: String::new() };
            answer.claims.insert(claim.uid, prepared);
        }
        Ok(Response::new(answer))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> Result<Response<NodeUnprepareResourcesResponse>, Status> {
        let mut answer = NodeUnprepareResourcesResponse::default();
        for claim in request.into_inner().claims {
            self.0.record_call("NodeUnprepareResources", &claim.name).await?;
            fs::remove_file(self.specification(&claim)).ok();
            answer.claims.insert(claim.uid, NodeUnprepareResourceResponse::default());
        }
        Ok(Response::new(answer))
    }
}

/// Reports the devices listed in `DIR/broken` as unhealthy.
#[tonic::async_trait]
impl DraResourceHealth for Driver {
    type NodeWatchResourcesStream =
        Pin<Box<dyn Stream<Item = Result<NodeWatchResourcesResponse, Status>> + Send>>;

    async fn node_watch_resources(
        &self,
        _: Request<NodeWatchResourcesRequest>,
    ) -> Result<Response<Self::NodeWatchResourcesStream>, Status> {
        let file = self.0.dir.join("broken");
        let mut last_sent = None;
        let ticks = IntervalStream::new(tokio::time::interval(Duration::from_millis(20)));
        let updates = ticks.filter_map(move |_| {
            let broken = fs::read_to_string(&file).unwrap_or_default();
            let is_new = last_sent.as_ref() != Some(&broken);

            let device = |name: &str| DeviceHealth {
                device: Some(DeviceIdentifier {
                    pool_name: "node-1".to_owned(),
                    device_name: name.to_owned(),
                }),
                health: if broken.contains(name) { 2 } else { 1 },
                ..DeviceHealth::default()
            };
            let devices = ["gpu-0", "gpu-1"].map(device).to_vec();
            last_sent = Some(broken);
            is_new.then_some(Ok(NodeWatchResourcesResponse { devices }))
        });
        Ok(Response::new(Box::pin(updates)))
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let plugin = Plugin::new("DRAPlugin", "v1.DRAPlugin");
    let service = Server::builder()
        .add_service(DraPluginServer::new(Driver(plugin.clone())))
        .add_service(DraResourceHealthServer::new(Driver(plugin.clone())));
    plugin.serve(service).await;
}
