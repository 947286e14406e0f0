//! Moves volumes between a backup and the cluster's nodes, through the API server's node proxy.
//! That also reaches nodes behind NAT. All of it blocks.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, BufWriter, Read, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::stream;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::{Request, Response, Uri};
use knarr_api_core::json::items;
use knarr_api_core::quantity::Quantity;
use knarr_api_core::{ObjectKey, Reason, Resource, encoded};
use knarr_client::Client;
use knarr_client::discovery::is_unserved;
use knarr_copier::archive::{Encoded, Member, append, append_file, read_members};
use knarr_gostd_core::duration::parse_nanos;
use knarr_http_client::{BoxError, Connector, Options, read_body, send_once, with_causes};
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_kubelet::ExportRequest;
use knarr_os::sync::lock;
use knarr_pod_api_core::kept_volumes::{RECORDS, is_being_purged};
use knarr_pod_api_core::local_volumes::{CreateVolume, Creation, is_local_path, is_volume_name};
use knarr_pod_api_core::storage::LOCAL_VOLUME_UNUSED;
use knarr_pod_api_core::volume_archives::{
    EXPORT_PATH, Export, IMPORT_PATH, MAX_MESSAGE, NOTE, Note,
};
use knarr_pod_api_core::volume_snapshots::CLASSES;
use knarr_views_core::{ConditionStatus, Node, PersistentVolume, PersistentVolumePhase};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::format::Volume;
use crate::in_place::effect::node_of;

/// How long a node may be silent during a transfer.
pub(crate) const SILENCE: Duration = Duration::from_mins(5);
/// How long a node may take to begin its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of [`Note::Waiting`] in an import.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// The VolumeSnapshotClass whose `maxPause` applies to backups.
const CLASS: &str = "local-path";
const NODES: Resource = Resource::new("v1", "nodes");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");

/// The nodes of a running cluster.
pub struct Nodes {
    runtime: Runtime,
    client: Client,
    connector: Connector,
    server: Uri,
    nodes: Vec<Value>,
}

impl Nodes {
    /// Lists the nodes with an administrator's client certificate.
    pub fn connect(config: &Kubeconfig) -> io::Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = Client::connect(config).map_err(io::Error::other)?;
        let tls = knarr_pki::client_config(config.trust(), config.client.as_ref());
        let connector = Connector::new(tls.map_err(io::Error::other)?, Options::default());

        // A server without quorum accepts connections, and does not answer.
        let list =
            runtime.block_on(async { timeout(ANSWER_TIMEOUT, client.list(NODES, "", "")).await });
        let list = list?.map_err(io::Error::other)?;
        let nodes = items(&list, "/items").cloned().collect();
        let server = config.server.parse().map_err(io::Error::other)?;
        Ok(Self { runtime, client, connector, server, nodes })
    }

    /// The runtime and the client for other requests.
    pub fn api(&self) -> (&Runtime, &Client) {
        (&self.runtime, &self.client)
    }

    /// The Node with a name, or else the oldest with that hostname label. A node can take another's
    /// label, but not its name.
    pub fn find(&self, host: &str) -> Option<Node<'_>> {
        let nodes = || self.nodes.iter().map(Node);
        let has_label =
            |node: &Node<'_>| node.metadata().label("kubernetes.io/hostname") == Some(host);
        let labelled =
            || nodes().filter(has_label).min_by_key(|it| it.metadata().creation_timestamp());
        nodes().find(|node| node.metadata().name() == host).or_else(labelled)
    }

    /// The local volumes, also kept ones, with data, by the names of their nodes.
    pub fn volumes(&self) -> io::Result<BTreeMap<String, Vec<Volume>>> {
        let list = |resource| self.runtime.block_on(self.client.list(resource, "", ""));
        let volumes = list(VOLUMES).map_err(io::Error::other)?;
        let records = match list(RECORDS) {
            Err(error) if is_unserved(&error) => Value::Null,
            listed => listed.map_err(io::Error::other)?,
        };

        let mut by_name = BTreeMap::new();
        for tree in items(&volumes, "/items").chain(items(&records, "/items")) {
            let volume = PersistentVolume(tree);
            by_name.extend(has_data(volume).then(|| (volume.metadata().name(), volume)));
        }

        let mut by_node = BTreeMap::<String, Vec<Volume>>::new();
        for (name, volume) in by_name {
            let host = node_of(volume.json()).unwrap_or_default();
            let node = self.find(host).map_or(host, |node| node.metadata().name());
            by_node.entry(node.to_owned()).or_default().push(Volume {
                name: name.to_owned(),
                further_node: None,
                other_node: Some(node.to_owned()),
                max_bytes: Some(max_bytes(volume)),
                path: volume.spec().local().path().into(),
            });
        }
        Ok(by_node)
    }

    /// How long a backup may pause a Pod, in milliseconds; `None` for the default.
    pub fn max_pause_ms(&self) -> io::Result<Option<u64>> {
        let key = ObjectKey::new("", CLASS);
        let class = match self.runtime.block_on(self.client.get(CLASSES, &key)) {
            Err(error) if error.is(Reason::NotFound) || is_unserved(&error) => return Ok(None),
            class => class.map_err(io::Error::other)?,
        };
        let Some(text) = class["parameters"]["maxPause"].as_str() else { return Ok(None) };

        let pause = parse_nanos(text).and_then(|nanos| u64::try_from(nanos / 1_000_000).ok());
        pause.filter(|ms| *ms > 0).map(Some).ok_or_else(|| {
            io::Error::other(format!("the VolumeSnapshotClass {CLASS} has an invalid maxPause"))
        })
    }

    /// Fails unless a node is Ready, so that nothing waits for one that is off.
    pub fn check_ready(&self, name: &str) -> io::Result<()> {
        let node = self.find(name).ok_or_else(|| io::Error::other("it does not exist"))?;
        let mut conditions = node.status().conditions();
        let is_ready =
            conditions.any(|it| it.type_() == "Ready" && it.status() == ConditionStatus::True);
        if is_ready { Ok(()) } else { Err(io::Error::other("it is not Ready")) }
    }

    /// A POST on a connection of its own, which has flow control in both directions.
    fn post<B>(
        &self,
        node: &str,
        path: &str,
        body: B,
    ) -> impl Future<Output = io::Result<Response<Incoming>>> + use<B>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let (connector, server) = (self.connector.clone(), self.server.clone());
        let host = server.authority().map_or("", |authority| authority.as_str());
        let target = format!("/api/v1/nodes/{}/proxy{path}", encoded(node));
        let request = Request::post(target).header("host", host).body(body);

        async move {
            let stream = connector.connect(server).await.map_err(io::Error::other)?;
            let sent = send_once(stream.into_inner(), request.map_err(io::Error::other)?).await;
            let response = sent.map_err(|error| io::Error::other(with_causes(&error)))?;
            match response.status().as_u16() {
                200 => Ok(response),
                404 => Err(io::Error::other("it runs an earlier release of knarr")),
                code => {
                    let body = read_body(response, MAX_MESSAGE).await.unwrap_or_default();
                    Err(io::Error::other(format!("{code}: {}", String::from_utf8_lossy(&body))))
                }
            }
        }
    }

    fn request_export(&self, node: &str, request: &ExportRequest) -> io::Result<Download> {
        self.check_ready(node)?;
        let body = Full::new(Bytes::from(serde_json::to_vec(request)?));

        let post = self.post(node, EXPORT_PATH, body);
        let response = self.runtime.block_on(async { timeout(ANSWER_TIMEOUT, post).await })??;
        let runtime = self.runtime.handle().clone();
        Ok(Download { body: response.into_body(), chunk: Bytes::new(), runtime })
    }

    /// The archive of a node's volumes.
    pub fn export(
        &self,
        node: &str,
        volumes: &[Volume],
        max_pause_ms: Option<u64>,
    ) -> io::Result<impl Read + use<>> {
        self.request_export(node, &export_request(volumes, max_pause_ms))
    }

    /// About how many bytes that archive has.
    pub fn size(&self, node: &str, volumes: &[Volume]) -> io::Result<u64> {
        let mut request = export_request(volumes, None);
        request.export.only_size = true;

        let mut size = 0;
        read_members(self.request_export(node, &request)?, |_, data| {
            if let Note::Size(bytes) = serde_json::from_reader(data.take(MAX_MESSAGE as u64))? {
                size = bytes;
            }
            Ok(())
        })?;
        Ok(size.min(volumes.iter().filter_map(|it| it.max_bytes).fold(0, u64::saturating_add)))
    }

    /// Begins to create a volume on a node. The node removes it unless the import is finished.
    pub fn import(&self, node: &str, request: &CreateVolume) -> io::Result<Import> {
        let (chunks, mut receiver) = mpsc::channel::<Bytes>(4);
        let frames = stream::poll_fn(move |cx| {
            receiver.poll_recv(cx).map(|chunk| chunk.map(Frame::data).map(Ok::<_, Infallible>))
        });
        let post = self.post(node, IMPORT_PATH, StreamBody::new(frames));
        let answer = self.runtime.spawn(async {
            let body = read_body(post.await?, MAX_MESSAGE).await.map_err(io::Error::other)?;
            Ok(serde_json::from_slice(&body)?)
        });

        let runtime = self.runtime.handle().clone();
        let mut out =
            BufWriter::with_capacity(128 << 10, Upload { chunks, runtime: runtime.clone() });
        writeln!(out, "{}", serde_json::to_string(request)?)?;
        out.flush()?;

        let tar = Arc::new(Mutex::new(tar::Builder::new(out)));
        let waiting = Arc::downgrade(&tar);
        // The backup is read in order, so this volume may have nothing to send for hours.
        std::thread::spawn(move || {
            std::thread::sleep(KEEPALIVE);
            while waiting.upgrade().is_some_and(|tar| send_note(&tar, &Note::Waiting).is_ok()) {
                std::thread::sleep(KEEPALIVE);
            }
        });
        Ok(Import { volume: request.name.clone(), tar, answer, runtime })
    }
}

pub(crate) fn export_request(volumes: &[Volume], max_pause_ms: Option<u64>) -> ExportRequest {
    let volumes = volumes.iter().map(|volume| volume.name.clone()).collect();
    ExportRequest { export: Export { volumes, only_size: false }, max_pause_ms }
}

/// Whether a PersistentVolume or a KeptVolume has a directory on its node that a backup must hold.
pub fn has_data(volume: PersistentVolume<'_>) -> bool {
    let is_released = volume.status().phase() == PersistentVolumePhase::Released;
    is_local_path(volume)
        && is_volume_name(volume.metadata().name())
        && !(is_released && is_being_purged(volume))
        && volume.metadata().annotation(LOCAL_VOLUME_UNUSED).is_none()
}

/// Bounds what a node can add to a backup. Most file systems do not enforce a volume's capacity.
fn max_bytes(volume: PersistentVolume<'_>) -> u64 {
    capacity(volume).saturating_mul(4).max(64 << 30)
}

/// A volume's capacity in bytes.
pub fn capacity(volume: PersistentVolume<'_>) -> u64 {
    let size = volume.spec().capacity()["storage"].as_str();
    size.and_then(|it| it.parse::<Quantity>().ok()).map_or(0, |it| it.value().unsigned_abs())
}

/// The body of a response.
struct Download {
    body: Incoming,
    chunk: Bytes,
    runtime: Handle,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let frame =
                self.runtime.block_on(async { timeout(SILENCE, self.body.frame()).await })?;
            let Some(frame) = frame else { return Ok(0) };
            self.chunk = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }

        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// The body of a request.
struct Upload {
    chunks: mpsc::Sender<Bytes>,
    runtime: Handle,
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let send =
            async { timeout(SILENCE, self.chunks.send(Bytes::copy_from_slice(bytes))).await };
        self.runtime.block_on(send)?.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

type SharedArchive = Mutex<tar::Builder<BufWriter<Upload>>>;

fn send_note(tar: &SharedArchive, note: &Note) -> io::Result<()> {
    let mut tar = lock(tar);
    append_file(&mut tar, NOTE, &serde_json::to_vec(note)?)?;
    tar.get_mut().flush()
}

/// A volume that is being sent to its node.
pub struct Import {
    volume: String,
    tar: Arc<SharedArchive>,
    answer: JoinHandle<io::Result<Creation>>,
    runtime: Handle,
}

impl Import {
    /// The new volume's name.
    pub fn volume(&self) -> &str {
        &self.volume
    }

    pub(crate) fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        let appended = append(&mut lock(&self.tar), member, &Encoded::of(member), data);
        match appended {
            // The node has given up, and its answer has the cause.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.result().and(Err(error))
            }
            appended => appended,
        }
    }

    /// Completes the volume, and returns its path.
    pub fn finish(mut self) -> io::Result<String> {
        let ended = send_note(&self.tar, &Note::End).and_then(|()| {
            let mut tar = lock(&self.tar);
            tar.finish()?;
            tar.get_mut().flush()
        });
        match ended {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => self.result(),
        }
    }

    fn result(&mut self) -> io::Result<String> {
        match self.runtime.block_on(async { timeout(SILENCE, &mut self.answer).await })??? {
            Creation::Ready(path) => Ok(path),
            Creation::Failed(why) | Creation::Unavailable(why) => Err(io::Error::other(why)),
            Creation::Pending => Err(io::Error::other("the node has not completed the volume")),
        }
    }
}
