//! Tests of registration and mounts with a fake CSI driver, including kubelet restarts.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use knarr_csi::registration_wire::registration_server::{Registration, RegistrationServer};
use knarr_csi::registration_wire::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use knarr_csi::wire::node_server::{Node, NodeServer};
use knarr_csi::wire::*;
use knarr_csi::{
    Announcement, Driver, Drivers, Fault, Mount, NotCalled, PluginError, Plugins, Volumes, plugins,
};
use knarr_csi_core::{MountRequest, Volume};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

type Answer<T> = Result<Response<T>, Status>;

/// A fake driver that records its calls and can refuse them.
#[derive(Clone, Default)]
struct Fake {
    calls: Arc<Mutex<Vec<String>>>,
    refuses: Arc<Mutex<bool>>,
    /// A call that takes effect, but whose response comes too late.
    late: Arc<Mutex<&'static str>>,
    capabilities: Arc<Mutex<Vec<NodeServiceCapability>>>,
    /// The staging path of each call to stage or unstage, and the target path of the others.
    paths: Arc<Mutex<Vec<String>>>,
}

impl Fake {
    fn called(&self, call: &str) -> Result<(), Status> {
        if *self.refuses.lock().unwrap() {
            return Err(Status::internal("not now"));
        }
        self.calls.lock().unwrap().push(call.to_owned());
        match *self.late.lock().unwrap() == call {
            true => Err(Status::deadline_exceeded("too late")),
            false => Ok(()),
        }
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }

    /// Serves the driver and its registration on one socket.
    fn serve(&self, socket: &Path) -> JoinHandle<()> {
        fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let incoming = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
        let server = Server::builder()
            .add_service(NodeServer::new(self.clone()))
            .add_service(RegistrationServer::new(self.clone()));
        tokio::spawn(async move { server.serve_with_incoming(incoming).await.unwrap() })
    }
}

#[tonic::async_trait]
impl Node for Fake {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Answer<NodeStageVolumeResponse> {
        self.paths.lock().unwrap().push(request.into_inner().staging_target_path);
        self.called("stage").map(|()| Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Answer<NodeUnstageVolumeResponse> {
        self.paths.lock().unwrap().push(request.into_inner().staging_target_path);
        self.called("unstage").map(|()| Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Answer<NodePublishVolumeResponse> {
        self.paths.lock().unwrap().push(request.into_inner().target_path);
        self.called("publish").map(|()| Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Answer<NodeUnpublishVolumeResponse> {
        self.paths.lock().unwrap().push(request.into_inner().target_path);
        self.called("unpublish").map(|()| Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        _: Request<NodeExpandVolumeRequest>,
    ) -> Answer<NodeExpandVolumeResponse> {
        self.called("expand").map(|()| Response::new(NodeExpandVolumeResponse::default()))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        let capabilities = self.capabilities.lock().unwrap().clone();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        let NodeGetVolumeStatsRequest { volume_id, volume_path } = request.into_inner();
        self.called(&format!("stats {volume_id} {volume_path}"))?;
        let usage = vec![VolumeUsage { total: 7, ..VolumeUsage::default() }];
        Ok(Response::new(NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        let node_id = "id".to_owned();
        Ok(Response::new(NodeGetInfoResponse { node_id, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Registration for Fake {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let supported_versions = vec!["1.0.0".to_owned()];
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: "d".to_owned(),
            supported_versions,
            ..Default::default()
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Answer<RegistrationStatusResponse> {
        let status = request.into_inner();
        self.called(&format!("registered {}", status.plugin_registered))?;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// A node with the driver `d` and Pod directories.
struct Fixture {
    dir: tempfile::TempDir,
    fake: Fake,
    drivers: Drivers,
    cluster: mpsc::Receiver<Announcement>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let drivers = Drivers::default();
        let (send, cluster) = mpsc::channel(1);
        let plugins = Plugins { csi: drivers.clone(), ..Plugins::default() };
        tokio::spawn(plugins::run(dir.path().join("registry"), plugins, send));
        Self { dir, fake: Fake::default(), drivers, cluster }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("registry/deeper/d.sock")
    }

    /// The next announcement: whether the driver is registered.
    async fn next_announcement(&mut self) -> bool {
        loop {
            let Announcement { driver, info, done } = self.cluster.recv().await.unwrap();
            assert_eq!(driver, "d");
            done.send(Ok(())).ok();
            // Capabilities follow in a separate announcement.
            if info.as_ref().is_none_or(|info| info.capabilities.is_none()) {
                return info.is_some();
            }
        }
    }

    fn volumes(&self) -> Volumes {
        Volumes::new(self.dir.path().to_owned(), self.drivers.clone())
    }

    fn pod(&self, uid: &str) -> PathBuf {
        self.dir.path().join("pods").join(uid)
    }

    async fn mount(
        &self,
        volumes: &Volumes,
        uid: &str,
        mode: &str,
    ) -> Result<PathBuf, PluginError> {
        let volume = Volume { access_modes: vec![mode.to_owned()], ..Volume::default() };
        self.mount_volume(volumes, uid, volume).await
    }

    async fn mount_block(&self, volumes: &Volumes, uid: &str) -> PathBuf {
        let volume = Volume { is_block: true, ..Volume::default() };
        self.mount_volume(volumes, uid, volume).await.unwrap()
    }

    /// The paths that the driver was given, relative to the kubelet's directory.
    fn paths(&self) -> Vec<String> {
        let paths = self.fake.paths.lock().unwrap();
        let dir = self.dir.path().display();
        paths.iter().map(|path| path.replace(&format!("{dir}/"), "")).collect()
    }

    async fn mount_volume(
        &self,
        volumes: &Volumes,
        uid: &str,
        volume: Volume,
    ) -> Result<PathBuf, PluginError> {
        let volume =
            Volume { spec_name: "pv".into(), driver: "d".into(), handle: "h".into(), ..volume };
        let mount = Mount {
            volume: &volume,
            pod_dir: &self.pod(uid),
            node: "n",
            stage: Some(MountRequest::default()),
            publish: MountRequest::default(),
        };
        volumes.mount(Driver::at(&self.socket())?, &mount).await
    }
}

/// Registers the driver, and waits until it is notified.
async fn with_driver() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.fake.serve(&fixture.socket());
    assert!(fixture.next_announcement().await, "the cluster hears of it first");
    while fixture.fake.calls() != ["registered true"] {
        tokio::task::yield_now().await;
    }
    fixture
}

#[tokio::test]
async fn driver_is_registered_while_its_socket_exists() {
    let mut fixture = with_driver().await;
    assert!(fixture.drivers.get("d").is_ok());
    // The driver restarts at the same path before the watcher notices.
    fs::remove_file(fixture.socket()).unwrap();
    fixture.fake.serve(&fixture.socket());
    assert!(!fixture.next_announcement().await, "the old one goes first");
    assert!(fixture.next_announcement().await, "and the new one is registered");
    fs::remove_file(fixture.socket()).unwrap();
    assert!(!fixture.next_announcement().await);
    assert!(fixture.drivers.get("d").is_err());
}

#[tokio::test]
async fn only_valid_controller_service_calls_are_forwarded() {
    let driver = Driver::at(Path::new("/nowhere")).unwrap();
    for method in ["csi.v1.Node/NodeUnpublishVolume", "csi.v1.Controller/", "CreateVolume"] {
        assert_eq!(driver.call(method, b"{}").await, Err(NotCalled::NoSuchMethod), "{method}");
    }
    // An unknown field is refused, and the error must not show a value, which may be a secret.
    for message in [r#"{"secrets": {"word": ["hidden"]}}"#, r#"{"hidden": 1}"#] {
        let call = driver.call("csi.v1.Controller/DeleteVolume", message.as_bytes());
        let Err(NotCalled::BadMessage(why)) = call.await else { panic!("{message} was sent") };
        assert!(!why.contains("hidden"), "{why}");
    }
    let answer = driver.call("csi.v1.Controller/DeleteVolume", b"{}").await.unwrap();
    assert_eq!(answer["error"]["code"], 14, "UNAVAILABLE: {answer}");
}

#[tokio::test]
async fn volume_is_staged_once_and_unstaged_after_its_last_pod() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    let target = fixture.mount(&volumes, "a", "ReadWriteOnce").await.unwrap();
    assert_eq!(target, fixture.pod("a").join("volumes/kubernetes.io~csi/pv/mount"));
    fixture.mount(&volumes, "b", "ReadWriteOnce").await.unwrap();
    assert_eq!(fixture.fake.calls(), ["stage", "publish", "publish"]);

    volumes.unmount(&fixture.pod("a")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unpublish"]);

    // A restarted agent unmounts the rest.
    let volumes = fixture.volumes();
    volumes.unmount(&fixture.pod("b")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unpublish", "unstage"]);
    assert!(volumes.records().await.unwrap().is_empty());

    volumes.unmount(&fixture.pod("b")).await.unwrap();
    assert_eq!(fixture.fake.calls(), [""; 0]);
    fixture.mount(&volumes, "c", "ReadWriteOnce").await.unwrap();
    assert_eq!(fixture.fake.calls(), ["stage", "publish"]);
}

#[tokio::test]
async fn failed_mount_stays_recorded_until_it_is_cleaned_up() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    *fixture.fake.refuses.lock().unwrap() = true;
    let why = fixture.mount(&volumes, "a", "ReadWriteOnce").await.unwrap_err();
    assert_eq!(why.fault, Fault::Plugin(tonic::Code::Internal));
    let text = "MountVolume.MountDevice failed for volume \"pv\" : \
                rpc error: code = Internal desc = not now";
    assert_eq!(why.message, text);

    volumes.unmount(&fixture.pod("a")).await.unwrap_err();
    assert_eq!(volumes.records().await.unwrap().len(), 1, "it is known until it is undone");

    *fixture.fake.refuses.lock().unwrap() = false;
    volumes.unmount(&fixture.pod("a")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unpublish", "unstage"]);
}

#[tokio::test]
async fn volume_is_staged_again_after_an_uncertain_unstage() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    fixture.mount(&volumes, "a", "ReadWriteOnce").await.unwrap();
    *fixture.fake.late.lock().unwrap() = "unstage";
    volumes.unmount(&fixture.pod("a")).await.unwrap_err();
    assert_eq!(fixture.fake.calls(), ["stage", "publish", "unpublish", "unstage"]);
    fixture.mount(&volumes, "b", "ReadWriteOnce").await.unwrap();
    assert_eq!(fixture.fake.calls(), ["stage", "publish"]);
}

#[tokio::test]
async fn unreadable_volume_record_is_not_treated_as_absent() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    fixture.mount(&volumes, "a", "ReadWriteOnce").await.unwrap();
    fixture.mount(&volumes, "b", "ReadWriteOnce").await.unwrap();
    fixture.fake.calls();

    // Reading a symlink to itself fails with an error other than "not found".
    let spoil = |path: &Path| {
        let saved = path.with_extension("saved");
        fs::rename(path, &saved).unwrap();
        std::os::unix::fs::symlink(path, path).unwrap();
        let path = path.to_owned();
        move || {
            fs::remove_file(&path).unwrap();
            fs::rename(&saved, &path).unwrap();
        }
    };

    let record = fixture.pod("b").join("volumes/kubernetes.io~csi/pv/vol_data.json");
    for path in [&record, &fixture.pod("b").join("volumes/kubernetes.io~csi")] {
        let mend = spoil(path);
        volumes.unmount(&fixture.pod("a")).await.unwrap_err();
        volumes.unmount(&fixture.pod("b")).await.unwrap_err();
        fixture.mount(&volumes, "c", "ReadWriteOncePod").await.unwrap_err();
        assert_eq!(fixture.fake.calls(), ["unpublish"], "b may have it mounted still");
        mend();
    }

    volumes.unmount(&fixture.pod("a")).await.unwrap();
    volumes.unmount(&fixture.pod("b")).await.unwrap();
    assert_eq!(fixture.fake.calls(), ["unpublish", "unpublish", "unstage"]);
}

#[tokio::test]
async fn empty_or_zeroed_volume_record_is_removed() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    for (uid, left) in [("a", ""), ("b", "\0\0\0")] {
        let dir = fixture.pod(uid).join("volumes/kubernetes.io~csi/pv");
        fs::create_dir_all(dir.join("mount")).unwrap();
        fs::write(dir.join("vol_data.json"), left).unwrap();
        volumes.unmount(&fixture.pod(uid)).await.unwrap();
        assert!(!fixture.pod(uid).join("volumes/kubernetes.io~csi").exists());
    }
    assert_eq!(fixture.fake.calls(), [""; 0]);
}

#[tokio::test]
async fn read_write_once_pod_volume_is_refused_to_a_second_pod() {
    let fixture = with_driver().await;
    let volumes = fixture.volumes();
    fixture.mount(&volumes, "a", "ReadWriteOncePod").await.unwrap();
    fixture.mount(&volumes, "a", "ReadWriteOncePod").await.expect("its own again");
    let why = fixture.mount(&volumes, "b", "ReadWriteOncePod").await.unwrap_err();
    assert_eq!(why.fault, Fault::Spec);
    assert!(why.message.ends_with("is already in use by another pod"), "{why}");
    volumes.unmount(&fixture.pod("a")).await.unwrap();
    fixture.mount(&volumes, "b", "ReadWriteOncePod").await.expect("it is free");
}

#[tokio::test]
async fn volume_stats_are_requested_only_with_the_capability() {
    let fixture = with_driver().await;
    let mut driver = fixture.drivers.get("d").unwrap();
    assert_eq!(driver.node_get_volume_stats("h", Path::new("/v")).await, Ok(None));
    let rpc = Some(node_service_capability::Rpc { r#type: 2 });
    fixture.fake.capabilities.lock().unwrap().push(NodeServiceCapability { rpc });
    let usage = driver.node_get_volume_stats("h", Path::new("/v")).await.unwrap().unwrap();
    assert_eq!(usage[0].total, 7);
    assert_eq!(fixture.fake.calls(), ["stats h /v"]);
}

const DEVICES: &str = "plugins/kubernetes.io/csi/volumeDevices";

/// The paths are those in upstream's `pkg/volume/csi/csi_block.go`.
#[tokio::test]
async fn block_volume_has_upstream_paths() {
    let fixture = with_driver().await;
    let target = fixture.mount_block(&fixture.volumes(), "a").await;
    let link = fixture.pod("a").join("volumeDevices/kubernetes.io~csi/pv");
    assert_eq!(fs::read_link(&link).unwrap(), target);
    fixture.volumes().unmount(&fixture.pod("a")).await.unwrap();
    let [staging, target] = ["staging/pv", "publish/pv/a"].map(|it| format!("{DEVICES}/{it}"));
    assert_eq!(fixture.paths(), [&*staging, &target, &target, &staging]);
    assert!(!link.is_symlink());
    for dir in ["staging", "publish"] {
        assert_eq!(fs::read_dir(fixture.dir.path().join(DEVICES).join(dir)).unwrap().count(), 0);
    }
}

#[tokio::test]
async fn block_volume_of_state_format_3_keeps_its_paths() {
    let fixture = with_driver().await;
    let staged = knarr_csi_core::staging_dir("d", "h");
    let published = "pods/a/volumes/kubernetes.io~csi/pv";
    for dir in [&*staged, published].map(|dir| fixture.dir.path().join(dir)) {
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("vol_data.json"), r#"{"driverName":"d","volumeHandle":"h"}"#).unwrap();
    }

    let volumes = fixture.volumes();
    fixture.mount_block(&volumes, "a").await;
    fixture.mount_block(&volumes, "b").await;
    volumes.unmount(&fixture.pod("a")).await.unwrap();
    volumes.unmount(&fixture.pod("b")).await.unwrap();

    let staging = format!("{staged}/globalmount");
    let old = format!("{published}/mount");
    let new = format!("{DEVICES}/publish/pv/b");
    assert_eq!(fixture.paths(), [&*staging, &old, &new, &old, &new, &staging]);
}
