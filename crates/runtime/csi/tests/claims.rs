//! Tests of claim preparation with a fake DRA driver, including kubelet restarts.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use knarr_csi::dra_health_v1_wire::dra_resource_health_server as health_v1;
use knarr_csi::dra_health_wire::dra_resource_health_server as health_v1alpha1;
use knarr_csi::dra_health_wire::{NodeWatchResourcesRequest, NodeWatchResourcesResponse};
use knarr_csi::dra_wire::v1::dra_plugin_server::{DraPlugin, DraPluginServer};
use knarr_csi::dra_wire::v1::*;
use knarr_csi::dra_wire::v1beta1::dra_plugin_server as v1beta1;
use knarr_csi::registration_wire::registration_server::{Registration, RegistrationServer};
use knarr_csi::registration_wire::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use knarr_csi::{ClaimRecord, Claims, Plugins, plugins};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;
type HealthStream = tokio_stream::Once<Result<NodeWatchResourcesResponse, Status>>;

/// A fake driver that records its calls and can refuse them.
#[derive(Clone)]
struct Fake {
    dir: PathBuf,
    calls: Arc<Mutex<Vec<String>>>,
    refusal: Arc<Mutex<&'static str>>,
    /// The services that it announces, separated by spaces.
    services: &'static str,
}

impl Fake {
    fn called(&self, call: &str) -> String {
        self.calls.lock().unwrap().push(call.to_owned());
        (*self.refusal.lock().unwrap()).to_owned()
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }
}

#[tonic::async_trait]
impl DraPlugin for Fake {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Answer<NodePrepareResourcesResponse> {
        let claims = request.into_inner().claims.into_iter().map(|claim| {
            let pods = fs::read_dir(self.dir.join("pods")).unwrap().flatten();
            let record = format!("resource-claims/{}.json", claim.uid);
            let records = pods.filter(|pod| pod.path().join(&record).exists()).count();
            let error = self.called(&format!("prepare {} records={records}", claim.name));
            let cdi_device_ids = vec!["test/gpu=0".to_owned()];
            let device = Device { cdi_device_ids, ..Device::default() };
            (claim.uid, NodePrepareResourceResponse { devices: vec![device], error })
        });
        Ok(Response::new(NodePrepareResourcesResponse { claims: claims.collect() }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> Answer<NodeUnprepareResourcesResponse> {
        let claims = request.into_inner().claims.into_iter().map(|claim| {
            let error = self.called(&format!("unprepare {}", claim.name));
            (claim.uid, NodeUnprepareResourceResponse { error })
        });
        Ok(Response::new(NodeUnprepareResourcesResponse { claims: claims.collect() }))
    }
}

#[tonic::async_trait]
impl v1beta1::DraPlugin for Fake {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Answer<NodePrepareResourcesResponse> {
        self.called("as in v1beta1");
        DraPlugin::node_prepare_resources(self, request).await
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<NodeUnprepareResourcesRequest>,
    ) -> Answer<NodeUnprepareResourcesResponse> {
        DraPlugin::node_unprepare_resources(self, request).await
    }
}

#[tonic::async_trait]
impl health_v1::DraResourceHealth for Fake {
    type NodeWatchResourcesStream = HealthStream;

    async fn node_watch_resources(
        &self,
        _: Request<NodeWatchResourcesRequest>,
    ) -> Answer<HealthStream> {
        self.called("health v1");
        Ok(Response::new(tokio_stream::once(Ok(NodeWatchResourcesResponse::default()))))
    }
}

#[tonic::async_trait]
impl health_v1alpha1::DraResourceHealth for Fake {
    type NodeWatchResourcesStream = HealthStream;

    async fn node_watch_resources(
        &self,
        _: Request<NodeWatchResourcesRequest>,
    ) -> Answer<HealthStream> {
        self.called("health v1alpha1");
        Ok(Response::new(tokio_stream::once(Ok(NodeWatchResourcesResponse::default()))))
    }
}

#[tonic::async_trait]
impl Registration for Fake {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let supported_versions = self.services.split(' ').map(str::to_owned).collect();
        Ok(Response::new(PluginInfo {
            r#type: "DRAPlugin".to_owned(),
            name: "gpu.test".to_owned(),
            supported_versions,
            ..Default::default()
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Answer<RegistrationStatusResponse> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        self.called(&format!("registered {plugin_registered} {error}"));
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// A node with the driver and Pod directories.
struct Fixture {
    dir: tempfile::TempDir,
    fake: Fake,
    plugins: Plugins,
}

impl Fixture {
    /// Waits until the driver is notified of its registration status.
    async fn with(services: &'static str) -> (Self, String) {
        let dir = tempfile::tempdir().unwrap();
        let fake = Fake {
            dir: dir.path().to_owned(),
            calls: Arc::default(),
            refusal: Arc::default(),
            services,
        };

        let registry = dir.path().join("registry");
        fs::create_dir(&registry).unwrap();
        let socket = UnixListener::bind(registry.join("gpu.sock")).unwrap();
        let server = Server::builder()
            .add_service(DraPluginServer::new(fake.clone()))
            .add_service(v1beta1::DraPluginServer::new(fake.clone()))
            .add_service(health_v1::DraResourceHealthServer::new(fake.clone()))
            .add_service(health_v1alpha1::DraResourceHealthServer::new(fake.clone()))
            .add_service(RegistrationServer::new(fake.clone()));
        tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(socket)));

        let plugins = Plugins::default();
        let (send, cluster) = mpsc::channel(1);
        let watched = plugins.clone();
        tokio::spawn(async move {
            plugins::run(registry, watched, send).await.unwrap();
            drop(cluster);
        });

        let status = loop {
            match fake.calls().pop() {
                Some(status) => break status,
                None => tokio::task::yield_now().await,
            }
        };
        (Self { dir, fake, plugins }, status)
    }

    async fn new() -> Self {
        let (fixture, status) = Self::with("v1.DRAPlugin").await;
        assert_eq!(status, "registered true ");
        fixture
    }

    /// The claims as a newly started agent sees them.
    fn claims(&self) -> Claims {
        Claims::new(self.dir.path().to_owned(), self.plugins.dra.clone())
    }

    fn pod(&self, uid: &str) -> PathBuf {
        self.dir.path().join("pods").join(uid)
    }
}

fn claim() -> ClaimRecord {
    let word = str::to_owned;
    let drivers = vec![word("gpu.test")];
    ClaimRecord { namespace: word("ml"), name: word("gpu"), uid: word("c1"), drivers }
}

fn is_recorded(pod: &Path) -> bool {
    pod.join("resource-claims").exists()
}

#[tokio::test]
async fn dra_driver_without_a_supported_version_is_rejected() {
    let (fixture, status) = Fixture::with("v1alpha3.Node").await;
    let why = "none of services supported by the plugin ([\"v1alpha3.Node\"]) are supported";
    assert!(status.starts_with("registered false ") && status.contains(why), "{status}");
    assert!(fixture.plugins.dra.get("gpu.test").is_err());
}

#[tokio::test]
async fn v1beta1_dra_driver_is_called_with_v1beta1() {
    let (fixture, status) = Fixture::with("v1beta1.DRAPlugin").await;
    assert_eq!(status, "registered true ");
    fixture.claims().prepare(&fixture.pod("a"), &claim()).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["as in v1beta1", "prepare gpu records=1"]);
    fixture.claims().unprepare(&fixture.pod("a")).await.unwrap();
}

#[tokio::test]
async fn device_health_is_watched_with_v1_if_the_driver_announces_it() {
    for (services, call) in [
        ("v1.DRAPlugin v1alpha1.DRAResourceHealth v1.DRAResourceHealth", "health v1"),
        ("v1.DRAPlugin v1alpha1.DRAResourceHealth", "health v1alpha1"),
        ("v1.DRAPlugin", "health v1alpha1"),
    ] {
        let (fixture, _) = Fixture::with(services).await;
        let mut driver = fixture.plugins.dra.get("gpu.test").unwrap();

        let mut stream = driver.watch_health().await.unwrap();
        assert!(stream.message().await.unwrap().is_some());
        assert_eq!(fixture.fake.calls(), [call], "{services}");
    }
}

#[tokio::test]
async fn claim_is_recorded_before_prepare_and_unprepared_after_restart() {
    let fixture = Fixture::new().await;
    let devices = fixture.claims().prepare(&fixture.pod("a"), &claim()).await.unwrap();
    assert_eq!(devices[0].cdi_devices, ["test/gpu=0"]);
    assert_eq!(fixture.fake.calls(), ["prepare gpu records=1"]);

    // A restarted agent finds the previous one's records.
    *fixture.fake.refusal.lock().unwrap() = "busy";
    let why = fixture.claims().unprepare(&fixture.pod("a")).await.unwrap_err();
    assert_eq!(why.message, "NodeUnprepareResources failed for ResourceClaim gpu: busy");
    assert!(is_recorded(&fixture.pod("a")), "it is known until it is undone");

    *fixture.fake.refusal.lock().unwrap() = "";
    fixture.claims().unprepare(&fixture.pod("a")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unprepare gpu", "unprepare gpu"]);
    assert!(!is_recorded(&fixture.pod("a")));

    fixture.claims().unprepare(&fixture.pod("a")).await.unwrap();
    assert_eq!(fixture.fake.calls(), [""; 0]);
}

#[tokio::test]
async fn claim_stays_recorded_after_a_failed_prepare() {
    let fixture = Fixture::new().await;
    *fixture.fake.refusal.lock().unwrap() = "no power";
    let why = fixture.claims().prepare(&fixture.pod("a"), &claim()).await.unwrap_err();
    assert_eq!(why.message, "NodePrepareResources failed for ResourceClaim gpu: no power");
    assert!(is_recorded(&fixture.pod("a")));
}

#[tokio::test]
async fn shared_claim_is_unprepared_with_its_last_pod() {
    let fixture = Fixture::new().await;
    let claims = fixture.claims();
    for uid in ["a", "b"] {
        claims.prepare(&fixture.pod(uid), &claim()).await.unwrap();
    }
    assert_eq!(fixture.fake.calls(), ["prepare gpu records=1", "prepare gpu records=2"]);
    claims.unprepare(&fixture.pod("a")).await.unwrap();
    assert_eq!(fixture.fake.calls(), [""; 0], "b has it still");
    claims.unprepare(&fixture.pod("b")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unprepare gpu"]);
}

#[tokio::test]
async fn claim_of_an_unregistered_driver_is_not_recorded() {
    let fixture = Fixture::new().await;
    let claim = ClaimRecord { drivers: vec!["other".to_owned()], ..claim() };
    let why = fixture.claims().prepare(&fixture.pod("a"), &claim).await.unwrap_err();
    assert_eq!(why.message, "DRA driver other is not registered");
    assert!(!is_recorded(&fixture.pod("a")));
}
