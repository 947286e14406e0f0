//! The KMS v2 provider, over gRPC on a Unix socket.
//!
//! The plugin encrypts one seed, not objects; each object's key is derived from that seed. It is
//! called again only to decrypt other servers' seeds, and every minute for its current key ID.

use std::collections::HashMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use knarr_encryption_core::Kms;
use prost::Message;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tonic::client::Grpc;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;
use tracing::warn;

use super::ciphers::{AesGcm, Cipher, DerivedGcm};

/// The status poll intervals for a healthy and an unhealthy plugin, as upstream's.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(60);
const UNWELL: Duration = Duration::from_secs(10);
/// A seed is not used for writes once its plugin has been unreachable this long.
const SEED_LIFETIME: Duration = Duration::from_secs(3 * 60);
/// After a failure, the plugin is not called for this long.
const RETRY: Duration = Duration::from_secs(1);
/// The source type that says the data key is derived from a seed.
const DERIVED: i32 = 1;

/// The stored form (`EncryptedObject`).
#[derive(Clone, PartialEq, Message)]
struct EncryptedObject {
    #[prost(bytes = "vec", tag = "1")]
    encrypted_data: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(bytes = "vec", tag = "3")]
    encrypted_dek_source: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: Annotations,
    #[prost(int32, tag = "5")]
    encrypted_dek_source_type: i32,
}

type Annotations = std::collections::BTreeMap<String, Vec<u8>>;

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: Annotations,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    annotations: Annotations,
}

/// A separate runtime for KMS calls. Decryption blocks under locks that all other threads may wait
/// for, so none of them can drive the call.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut runtime = Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).thread_name("kms").enable_all().build();
    runtime.expect("a thread can be started")
});

/// A KMS plugin and its cached seeds.
pub(crate) struct Service {
    client: Client,
    state: Mutex<State>,
}

#[derive(Clone)]
struct Client {
    name: String,
    timeout: Duration,
    channel: Channel,
}

#[derive(Default)]
struct State {
    /// The current seed for writes, its `EncryptedObject` without data, and when the seed expires.
    writing: Option<(Arc<[u8]>, EncryptedObject, Instant)>,
    /// Decrypted seeds, by their ciphertext.
    known: HashMap<Vec<u8>, Arc<[u8]>>,
    /// When decryption last failed.
    failed: Option<Instant>,
    /// The result of the last status check.
    is_healthy: bool,
}

/// A connector for one Unix socket, which ignores the URI.
#[derive(Clone)]
struct Socket(PathBuf);

impl tower_service::Service<Uri> for Socket {
    type Response = TokioIo<UnixStream>;
    type Error = std::io::Error;
    type Future = Pin<Box<dyn Future<Output = std::io::Result<TokioIo<UnixStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let path = self.0.clone();
        Box::pin(async move { UnixStream::connect(path).await.map(TokioIo::new) })
    }
}

impl Service {
    /// Gets a seed, and keeps it fresh until the service is dropped.
    pub(crate) async fn start(kms: &Kms) -> Arc<Self> {
        let client = {
            let _entered = RUNTIME.enter();
            Client::new(kms)
        };
        let service = Arc::new(Self { client, state: Mutex::default() });
        let mut pause = service.refresh().await;

        let weak = Arc::downgrade(&service);
        RUNTIME.spawn(async move {
            loop {
                tokio::time::sleep(pause).await;
                let Some(service) = weak.upgrade() else { return };
                pause = service.refresh().await;
            }
        });
        service
    }

    /// Whether there is a seed for encrypting writes.
    pub(crate) fn is_ready(&self) -> bool {
        self.state().writing.is_some()
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.state().is_healthy
    }

    async fn refresh(&self) -> Duration {
        let result = self.renew().await;
        self.state().is_healthy = result.is_ok();
        match result {
            Ok(()) => HEALTHY_INTERVAL,
            Err(why) => {
                warn!(provider = self.client.name, %why, "KMS provider is unhealthy");
                UNWELL
            }
        }
    }

    /// Checks the plugin's status, and makes a new seed if its key ID has changed.
    async fn renew(&self) -> Result<(), String> {
        let status: StatusResponse = self.client.call("Status", StatusRequest {}).await?;
        if status.healthz != "ok" {
            return Err(format!("healthz is {:?}", status.healthz));
        }

        let expires_at = Instant::now() + SEED_LIFETIME;
        if let Some((_, object, until)) = &mut self.state().writing
            && object.key_id == status.key_id
        {
            *until = expires_at;
            return Ok(());
        }

        let mut seed = vec![0; 32];
        getrandom::fill(&mut seed).map_err(|error| error.to_string())?;
        let request = EncryptRequest { plaintext: seed.clone(), uid: uid() };
        let EncryptResponse { ciphertext, key_id, annotations } =
            self.client.call("Encrypt", request).await?;
        if ciphertext.is_empty() || ciphertext.len() > 1024 || key_id.is_empty() {
            return Err("the KMS plugin returned an invalid ciphertext or key ID".to_owned());
        }

        let object = EncryptedObject {
            encrypted_data: Vec::new(),
            key_id,
            encrypted_dek_source: ciphertext.clone(),
            annotations,
            encrypted_dek_source_type: DERIVED,
        };
        let seed = Arc::<[u8]>::from(seed);
        let mut state = self.state();
        state.known.insert(ciphertext, seed.clone());
        state.writing = Some((seed, object, expires_at));
        Ok(())
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn seal(&self, place: &[u8], text: &[u8]) -> Result<Vec<u8>, String> {
        let writing = self.state().writing.clone();
        let (seed, mut object, until) = writing.ok_or("got unexpected nil transformer")?;
        if until < Instant::now() {
            return Err(format!("the seed of {:?} has expired", self.client.name));
        }
        let sealed = DerivedGcm::seal(&seed, place, text);
        object.encrypted_data = sealed.map_err(|_| "encryption failed")?;
        Ok(object.encode_to_vec())
    }

    pub(crate) fn open(&self, place: &[u8], sealed: &[u8]) -> Result<Vec<u8>, String> {
        let object = EncryptedObject::decode(sealed).map_err(|error| error.to_string())?;
        let known = self.state().known.get(&object.encrypted_dek_source).cloned();
        let source = known.map_or_else(|| self.decrypt_seed(&object), Ok)?;
        let open = match object.encrypted_dek_source_type {
            DERIVED => DerivedGcm::open,
            _ => AesGcm::open,
        };
        open(&source, place, &object.encrypted_data).map_err(|_| "decryption failed".to_owned())
    }

    /// Whether a value was encrypted under an earlier key ID.
    pub(crate) fn is_stale(&self, sealed: &[u8]) -> bool {
        let key = EncryptedObject::decode(sealed).map(|object| object.key_id).unwrap_or_default();
        self.state().writing.as_ref().is_some_and(|(_, object, _)| object.key_id != key)
    }

    /// Has the plugin decrypt another server's seed. Blocks this thread.
    fn decrypt_seed(&self, object: &EncryptedObject) -> Result<Arc<[u8]>, String> {
        // Fail fast, so that a list does not wait for a timeout per object.
        if self.state().failed.is_some_and(|time| time.elapsed() < RETRY) {
            return Err("failed to decrypt DEK a moment ago".to_owned());
        }

        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: uid(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let (send, answer) = sync_channel(1);
        let client = self.client.clone();
        RUNTIME.spawn(async move {
            // The receiver waits below.
            let _ = send.send(client.call("Decrypt", request).await);
        });
        let answer = answer.recv().unwrap_or_else(|_| Err("nobody answers".to_owned()));

        let mut state = self.state();
        state.failed = answer.is_err().then(Instant::now);
        let DecryptResponse { plaintext } =
            answer.map_err(|error| format!("failed to decrypt DEK, error: {error}"))?;
        let source = Arc::<[u8]>::from(plaintext);
        state.known.insert(object.encrypted_dek_source.clone(), source.clone());
        Ok(source)
    }
}

impl Client {
    fn new(kms: &Kms) -> Self {
        let path = kms.endpoint.trim_start_matches("unix://").into();
        let endpoint = Endpoint::from_static("http://localhost");
        let channel = endpoint.connect_with_connector_lazy(Socket(path));
        Self { name: kms.name.clone(), timeout: kms.timeout, channel }
    }

    async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, String>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let path = format!("/v2.KeyManagementService/{method}");
        let path = PathAndQuery::try_from(path).expect("a path");
        let mut client = Grpc::new(self.channel.clone());

        let exchange = async {
            client.ready().await.map_err(|error| error.to_string())?;
            let codec = ProstCodec::<Q, A>::default();
            let answer = client.unary(tonic::Request::new(request), path, codec).await;
            answer.map(tonic::Response::into_inner).map_err(|status| status.to_string())
        };

        let answer = tokio::time::timeout(self.timeout, exchange).await;
        answer.unwrap_or_else(|_| Err(format!("{method}: timed out")))
    }
}

fn uid() -> String {
    knarr_apiserver_core::uid(crate::server::random())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::stream;
    use tokio::net::UnixListener;
    use tonic::body::Body;
    use tonic::codegen::http::{Request, Response};
    use tonic::server::{Grpc as Server, NamedService};
    use tonic::transport::Server as Transport;

    use super::*;

    /// A fake plugin that reverses bytes, with a changeable key.
    #[derive(Clone, Default)]
    struct Fake {
        key: Arc<AtomicUsize>,
        decrypted: Arc<AtomicUsize>,
    }

    /// A gRPC method of the fake.
    struct Method<Q, A>(fn(&Fake, Q) -> A, Fake);

    impl<Q: Send + 'static, A: Send + 'static> tower_service::Service<tonic::Request<Q>>
        for Method<Q, A>
    {
        type Response = tonic::Response<A>;
        type Error = tonic::Status;
        type Future = std::future::Ready<Result<tonic::Response<A>, tonic::Status>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), tonic::Status>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
            std::future::ready(Ok(tonic::Response::new((self.0)(&self.1, request.into_inner()))))
        }
    }

    impl NamedService for Fake {
        const NAME: &'static str = "v2.KeyManagementService";
    }

    impl Fake {
        fn key(&self) -> String {
            format!("key{}", self.key.load(Ordering::SeqCst))
        }

        fn status(&self, _: StatusRequest) -> StatusResponse {
            StatusResponse { version: "v2".into(), healthz: "ok".into(), key_id: self.key() }
        }

        fn encrypt(&self, request: EncryptRequest) -> EncryptResponse {
            let ciphertext = request.plaintext.into_iter().rev().collect();
            EncryptResponse { ciphertext, key_id: self.key(), annotations: <_>::default() }
        }

        fn decrypt(&self, request: DecryptRequest) -> DecryptResponse {
            self.decrypted.fetch_add(1, Ordering::SeqCst);
            DecryptResponse { plaintext: request.ciphertext.into_iter().rev().collect() }
        }
    }

    async fn answer<Q, A>(
        fake: Fake,
        method: fn(&Fake, Q) -> A,
        request: Request<Body>,
    ) -> Response<Body>
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
    {
        Server::new(ProstCodec::<A, Q>::default()).unary(Method(method, fake), request).await
    }

    impl tower_service::Service<Request<Body>> for Fake {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            let fake = self.clone();
            Box::pin(async move {
                Ok(match request.uri().path().rsplit('/').next() {
                    Some("Status") => answer(fake, Fake::status, request).await,
                    Some("Encrypt") => answer(fake, Fake::encrypt, request).await,
                    _ => answer(fake, Fake::decrypt, request).await,
                })
            })
        }
    }

    /// Runs on a single thread, which blocks on decryption.
    #[tokio::test]
    async fn kms_is_called_only_to_wrap_and_unwrap_seeds() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("kms.sock");
        let listener = {
            let _entered = RUNTIME.enter();
            UnixListener::bind(&path).expect("bound")
        };
        let incoming = stream::unfold(listener, |listener| async {
            let accepted = listener.accept().await.map(|(stream, _)| stream);
            Some((accepted, listener))
        });
        let fake = Fake::default();
        let server = Transport::builder().add_service(fake.clone());
        RUNTIME.spawn(server.serve_with_incoming(incoming));

        let kms = format!("apiVersion: v2\nname: a\nendpoint: unix://{}\n", path.display());
        let kms: Kms =
            knarr_json_core::from_value(knarr_yaml_core::to_json(kms.as_bytes()).unwrap()).unwrap();
        let ours = Service::start(&kms).await;
        let theirs = Service::start(&kms).await;
        let sealed = theirs.seal(b"/a", b"a secret").expect("sealed");
        for _ in 0..3 {
            assert_eq!(ours.open(b"/a", &sealed).as_deref(), Ok(&b"a secret"[..]));
        }
        assert_eq!(fake.decrypted.load(Ordering::SeqCst), 1, "the seed is remembered");
        assert!(ours.open(b"/b", &sealed).is_err(), "it was moved");

        // After a key rotation, existing values are stale but readable.
        assert!(!ours.is_stale(&sealed));
        fake.key.store(1, Ordering::SeqCst);
        ours.renew().await.expect("a new seed");
        assert!(ours.is_stale(&sealed));
        assert!(!ours.is_stale(&ours.seal(b"/a", b"x").expect("sealed")));
        assert!(ours.open(b"/a", &sealed).is_ok());
    }
}
