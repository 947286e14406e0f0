//! The kubelet's HTTPS server: logs, streaming sessions, health and resource usage. Callers need
//! the same permissions on the node's subresources as upstream requires.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use knarr_api_core::ObjectKey;
use knarr_cri::Code;
use knarr_gostd_core::percent::decode_query;
use knarr_http::{Authorizer, LingeringBody, Refusal, gzip};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::logs::{Run, log_of, missing_log};
use knarr_kubelet_core::stats::{self, NodeStats};
use knarr_metrics::zpages::Component;
use knarr_metrics::{CONTENT_TYPE as TEXT, health_checked, slis_page, zpage};
use knarr_pki::{Clients, Trust};
use knarr_typed_core::{Pod, Typed};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use crate::agent::Node;
use crate::authorization::NodeAttributes;
use crate::log_tails::LogTails;
use crate::logs::{Follow, Log, LogOptions};
use crate::pod_workers::{LocalPod, PodsRequest, local_pods};
use crate::query::Query;
use crate::stats::{Detail, sample};
use crate::streams::PodName;
use crate::{PODS, csi, image_peers, local_volumes, metrics, now, streams, system_logs};

const API_SERVER: &str = "kube-apiserver-kubelet-client";
const ADMINISTRATORS: &str = "system:masters";
/// The pause after a failed accept.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const HANDSHAKE: Duration = Duration::from_secs(10);

/// An HTTP response.
pub(crate) type Answer = http::Response<UnsyncBoxBody<Bytes, Infallible>>;

/// A plain text response.
pub(crate) fn answer(code: u16, text: impl Into<Bytes>) -> Answer {
    let mut answer = http::Response::new(Full::new(text.into()).boxed_unsync());
    *answer.status_mut() = http::StatusCode::from_u16(code).expect("codes are valid");
    answer
}

/// The state that all requests share.
#[derive(Clone)]
pub(crate) struct Server {
    node: Arc<Node>,
    pods: mpsc::Sender<PodsRequest>,
    authorizer: Arc<Authorizer>,
}

pub(crate) const JSON: &str = "application/json";

/// Sets a response's content type.
pub(crate) fn typed(kind: &'static str, mut answer: Answer) -> Answer {
    let kind = http::HeaderValue::from_static(kind);
    answer.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    answer
}

/// Serves until `drain` is set.
async fn serve(server: Server, listener: TcpListener, mut drain: watch::Receiver<bool>) {
    let mut certificates = server.node.config.certificates.clone();
    let mut ca = server.node.config.ca.clone();
    let mut acceptor = match tls_acceptor(&mut certificates, &mut ca) {
        Ok(acceptor) => acceptor,
        Err(error) => return warn!(%error, "failed to load the kubelet's serving certificate"),
    };

    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = drain.wait_for(|drain| *drain) => return,
        };

        if certificates.has_changed().unwrap_or(false) || ca.has_changed().unwrap_or(false) {
            match tls_acceptor(&mut certificates, &mut ca) {
                Ok(renewed) => acceptor = renewed,
                Err(error) => warn!(%error, "failed to load the renewed serving certificate"),
            }
        }

        match accepted {
            Ok((stream, _)) => {
                drop(tokio::spawn(connection(server.clone(), Box::new(stream), acceptor.clone())))
            }
            Err(error) => {
                // Probably out of file descriptors: wait for connections to close.
                warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn tls_acceptor(
    certificates: &mut watch::Receiver<crate::Certificates>,
    ca: &mut watch::Receiver<String>,
) -> Result<TlsAcceptor, knarr_pki::PkiError> {
    let serving = certificates.borrow_and_update().serving.clone();
    let ca = ca.borrow_and_update().clone();
    let clients = if ca.is_empty() { Clients::Anyone } else { Clients::MayShow(&ca) };
    knarr_pki::server_config(&serving, clients).map(TlsAcceptor::from)
}

async fn connection(server: Server, stream: knarr_tunnel::Stream, acceptor: TlsAcceptor) {
    let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE, acceptor.accept(stream)).await else {
        return;
    };

    let chain = stream.get_ref().1.peer_certificates();
    let peer = knarr_pki::peer_identity(chain);
    let public_key = chain.and_then(|chain| knarr_pki::subject_public_key(chain.first()?));

    let handle = move |request: http::Request<LingeringBody>| {
        let server = server.clone();
        let peer = peer.clone();
        let public_key = public_key.clone().unwrap_or_default();
        async move { respond(&server, peer.as_ref(), &public_key, request).await }
    };
    if let Err(error) = knarr_http::serve_connection(stream, handle, std::future::pending()).await {
        debug!(%error, "connection ended");
    }
}

/// Answers one request. Health checks are public, and image peers have their own authorization.
async fn respond(
    server: &Server,
    peer: Option<&(String, Vec<String>)>,
    public_key: &[u8],
    request: http::Request<LingeringBody>,
) -> Answer {
    let path = request.uri().path().to_owned();
    if matches!(path.as_str(), "/healthz" | "/livez" | "/readyz") {
        let checked = server.node.health.check(&path).unwrap_or_else(|| answer(200, "ok"));
        health_checked(&path, checked.status().is_success());
        return checked;
    }
    if let Some(wanted) = path.strip_prefix(image_peers::PATH) {
        return image_peers::give(&server.node, peer, public_key, wanted).await;
    }

    match server.check(peer, &request).await {
        Ok(()) if gzip::is_wanted_for_metrics(&request) => {
            let page = server.page(&path, request).await;
            gzip::compress_page(page, |body| body.boxed_unsync()).await
        }
        Ok(()) => server.page(&path, request).await,
        Err(Refusal::Unauthorized) => answer(401, "Unauthorized"),
        Err(Refusal::Forbidden(message)) => answer(403, message),
        Err(Refusal::Unknown(message)) => answer(500, message),
    }
}

impl Server {
    pub(crate) fn new(node: Arc<Node>, pods: mpsc::Sender<PodsRequest>) -> Self {
        Self { node, pods, authorizer: Arc::default() }
    }

    /// Serves each listener in a task of its own, and the tunnels to API servers.
    pub(crate) fn spawn(
        self,
        tasks: &mut JoinSet<()>,
        listeners: Vec<TcpListener>,
        drain: &watch::Receiver<bool>,
    ) {
        for listener in listeners {
            tasks.spawn(serve(self.clone(), listener, drain.clone()));
        }
        if let Some(servers) = self.node.config.tunnel_servers.clone() {
            tasks.spawn(self.offer_tunnels(servers));
        }
    }

    /// Offers tunnels while the Node is this machine's. A replaced machine keeps its certificate,
    /// so its tunnels would get the requests for its successor.
    async fn offer_tunnels(self, servers: watch::Receiver<String>) {
        let mut owns_node = self.node.owns_node.subscribe();
        while owns_node.wait_for(|owns| *owns).await.is_ok() {
            tokio::select! {
                () = self.clone().tunnel_end().run(servers.clone()) => {}
                _ = owns_node.wait_for(|owns| !*owns) => {}
            }
        }
    }

    fn tunnel_end(self) -> knarr_tunnel::Kubelet {
        let config = &self.node.config;
        let certificates = config.certificates.clone();
        let ca = config.ca.clone();
        let client_tls = Box::new(move || {
            let identity = &certificates.borrow().client;
            Ok(knarr_pki::client_config(Trust::Authority(&ca.borrow()), Some(identity))?)
        });

        let accept = Box::new(move |stream| {
            let config = &self.node.config;
            match tls_acceptor(&mut config.certificates.clone(), &mut config.ca.clone()) {
                Ok(acceptor) => drop(tokio::spawn(connection(self.clone(), stream, acceptor))),
                Err(error) => warn!(%error, "failed to load the kubelet's serving certificate"),
            }
        });
        knarr_tunnel::Kubelet { client_tls, accept }
    }

    /// Authorizes a request. The API server is always allowed, even while it is unreachable.
    async fn check(
        &self,
        peer: Option<&(String, Vec<String>)>,
        request: &http::Request<LingeringBody>,
    ) -> Result<(), Refusal> {
        let is_trusted = |(name, groups): &(String, Vec<String>)| {
            name == API_SERVER || groups.iter().any(|group| group == ADMINISTRATORS)
        };
        if peer.is_some_and(is_trusted) {
            return Ok(());
        }

        let attributes = NodeAttributes::of(request.method(), request.uri().path());
        let client = &self.node.client;
        let name = &self.node.config.name;
        let user = self.authorizer.authenticate(client, peer, request.headers()).await?;
        attributes.check((&self.authorizer, client), &user, name).await
    }

    async fn page(&self, path: &str, request: http::Request<LingeringBody>) -> Answer {
        if let Some(checked) = self.node.health.check(path) {
            return checked;
        }
        let accept = request.headers().get("accept").and_then(|value| value.to_str().ok());
        if let Some(page) = zpage(Component::KUBELET, path, accept.unwrap_or_default()) {
            return typed(page.content_type, answer(page.code, page.body));
        }

        let query = Query::parse(request.uri().query().unwrap_or_default());
        match path.trim_matches('/') {
            "stats/summary" => {
                let only = query.flag("only_cpu_and_memory");
                let detail = if only { Detail::Usage } else { Detail::Disks };
                let page = |stats: &NodeStats| stats::summary(stats, only).to_string();
                typed(JSON, self.stats(detail, page).await)
            }
            "metrics" => {
                let pods = local_pods(&self.pods).await.unwrap_or_default();
                let data_plane = knarr_metrics::of_data_plane(knarr_metrics::data_plane::ALL).await;
                let page =
                    |stats: &NodeStats| metrics::page(&self.node, &pods, stats) + &data_plane;
                typed(TEXT, self.stats(Detail::Claims, page).await)
            }
            "metrics/slis" => typed(TEXT, answer(200, slis_page())),
            "metrics/resource" => typed(TEXT, self.stats(Detail::Usage, stats::resource).await),
            "metrics/cadvisor" => typed(TEXT, self.stats(Detail::Processes, stats::cadvisor).await),
            "metrics/probes" => typed(TEXT, answer(200, self.node.usage.probes().page())),
            "pods" => self.pods_page().await,
            "runningpods" => match running_pods(&self.node).await {
                Ok(list) => typed(JSON, answer(200, list.to_string())),
                Err(error) => answer(500, format!("failed to list the running Pods: {error}")),
            },
            "configz" => self.configz_page(),
            "logs" => system_logs::read(&self.node.config.system_logs_dir, "").await,
            other => match other.strip_prefix("logs/") {
                Some(file) => {
                    let file = decode_query(file).into_owned();
                    system_logs::read(&self.node.config.system_logs_dir, &file).await
                }
                None => session(&self.node, path, request).await,
            },
        }
    }

    async fn pods_page(&self) -> Answer {
        let pods = local_pods(&self.pods).await.unwrap_or_default();
        let pods: Vec<Value> = pods.iter().map(LocalPod::listed).collect();
        let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pods});
        typed(JSON, answer(200, list.to_string()))
    }

    fn configz_page(&self) -> Answer {
        let mut configz = json!({"kubeletconfig": self.node.config.configuration});
        // The runtime chooses the driver, whatever the flag says.
        let is_systemd = self.node.cgroups.path(&self.node.cgroup_root()).ends_with(".slice");
        configz["kubeletconfig"]["cgroupDriver"] =
            if is_systemd { "systemd" } else { "cgroupfs" }.into();
        typed(JSON, answer(200, configz.to_string()))
    }

    async fn stats(&self, detail: Detail, page: impl Fn(&NodeStats) -> String) -> Answer {
        match sample(&self.node, &self.pods, detail).await {
            Ok(stats) => answer(200, page(&stats)),
            Err(error) => answer(500, error.to_string()),
        }
    }
}

async fn running_pods(node: &Node) -> Result<Value, knarr_cri::CriError> {
    let sandboxes = node.runtime.list_pod_sandbox(&Default::default()).await?;
    let containers = node.runtime.list_containers(&Default::default()).await?;
    Ok(knarr_kubelet_core::running_pods::list(&sandboxes, &containers))
}

async fn session(
    node: &Arc<Node>,
    path: &str,
    mut request: http::Request<LingeringBody>,
) -> Answer {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    // The Pod's UID is an optional path segment of the streaming endpoints.
    match parts[..] {
        [verb @ ("exec" | "attach"), namespace, name, ref uid @ .., container] if uid.len() < 2 => {
            let pod = PodName { namespace, name, uid: uid.first().copied() };
            streams::remote_command(node, request, verb, (pod, container)).await
        }
        ["portForward", namespace, name, ref uid @ ..] if uid.len() < 2 => {
            let pod = PodName { namespace, name, uid: uid.first().copied() };
            streams::port_forward(node, request, pod).await
        }
        ["csi", driver, service, method] if request.method() == http::Method::POST => {
            csi::call(node, driver, &format!("{service}/{method}"), request).await
        }
        _ if local_volumes::serves(path) && request.method() == http::Method::POST => {
            local_volumes::serve(node, request).await
        }
        ["podFacts", namespace, name, uid] if request.method() == http::Method::GET => {
            crate::facts::serve(node, ObjectKey::new(namespace, name), uid).await
        }
        ["containerLogs", namespace, pod, container] => {
            let query = Query::parse(request.uri().query().unwrap_or_default());
            let options = LogOptions::parse(&query, now());
            let pod = ObjectKey::new(namespace, pod);
            let log = container_logs(node, &pod, container, options).await;
            streams::over_socket(&mut request, log)
        }
        ["pastLogs", namespace, pod, uid, container, attempt] => {
            let query = Query::parse(request.uri().query().unwrap_or_default());
            let file = format!("{namespace}_{pod}_{uid}/{container}/{attempt}.log");
            let log = past_log(node, &file, LogOptions::parse(&query, now()));
            streams::over_socket(&mut request, log)
        }
        _ => answer(404, "404 page not found"),
    }
}

/// Serves a container's log. The Pod's status selects the container instance.
async fn container_logs(
    node: &Arc<Node>,
    pod: &ObjectKey,
    container: &str,
    options: LogOptions,
) -> Answer {
    let run = if options.previous { Run::Previous } else { Run::Latest };
    let found = match node.client.get(PODS, pod).await {
        Ok(tree) => Pod::decode(&serde_json::to_vec(&tree).expect("a tree has a JSON form")),
        Err(error) => return answer(404, format!("pod {:?} not found: {error}", pod.name)),
    };
    let pod = match found {
        Ok(pod) => pod,
        Err(error) => return answer(400, error.to_string()),
    };
    let full_id = match log_of(&pod, container, run) {
        Ok(id) => id,
        Err(error) => return answer(400, error.message),
    };

    let id = full_id.rsplit("://").next().unwrap_or_default().to_owned();
    let exits = node.exits.subscribe();
    let follow = options.follow;
    let opened = match node.runtime.container_status(&id).await {
        Ok(status) => Log::open(status.log_path.as_ref(), options),
        Err(error) if error.code == Code::NotFound => Err(io::ErrorKind::NotFound.into()),
        Err(error) => Err(io::Error::other(error)),
    };

    let log = match opened {
        Ok(log) => log,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return answer(400, missing_log(&pod, container, &full_id));
        }
        Err(error) => return answer(500, format!("failed to read the log: {error}")),
    };

    if follow {
        return match Follow::new(log, exits) {
            Ok(follower) => followed(node.clone(), id, follower),
            Err(error) => answer(500, format!("failed to follow the log: {error}")),
        };
    }
    unfollowed(log)
}

/// Serves the log of one container instance, whose Pod may have been deleted.
fn past_log(node: &Node, file: &str, options: LogOptions) -> Answer {
    match LogTails::of(&node.config).open(&node.config.logs_dir.join(file), options) {
        Ok(log) => unfollowed(log),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            answer(404, "the container never started, or its node no longer keeps its log")
        }
        Err(error) => answer(500, format!("failed to read the log: {error}")),
    }
}

fn unfollowed(log: Log) -> Answer {
    body(stream::unfold(log, |mut log| async {
        // A read error ends the response, as the end of the log does.
        let bytes = log.read().ok()??;
        Some((Ok(Frame::data(bytes)), log))
    }))
}

fn followed(node: Arc<Node>, id: String, follow: Follow) -> Answer {
    body(stream::unfold((node, id, follow), |(node, id, mut follow)| async {
        let bytes = follow.next(|| node.may_run(&id)).await?;
        Some((Ok(Frame::data(bytes)), (node, id, follow)))
    }))
}

pub(crate) fn body(
    frames: impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send + 'static,
) -> Answer {
    http::Response::new(StreamBody::new(frames).boxed_unsync())
}
