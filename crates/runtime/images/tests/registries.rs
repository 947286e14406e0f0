//! Registries as they are deployed: with private certificates, behind mirrors and redirects.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use knarr_images::{PullOptions, RegistryError};
use knarr_oci_core::credentials::AuthConfig;
use knarr_pki::{Clients, Signed, server_config};

use crate::pull::{Fixture, as_user, fixture};
use crate::support::{Fake, Image, Reply, Request};

const CA: &str = include_str!("../../../client/pki/tests/openssl/ca.crt");
const KEY: &str = include_str!("../../../client/pki/tests/openssl/leaf.key");
const SELF_SIGNED: &str = include_str!("../../../client/pki/tests/openssl/self-signed.crt");
const V1: &str = include_str!("../../../client/pki/tests/openssl/v1.crt");
/// `user:secret`.
const BASIC: &str = "Basic dXNlcjpzZWNyZXQ=";

fn open_registry() -> impl Fn(&Request) -> Reply {
    let image = Image::new(&[("one", b"1")]);
    move |request| image.reply(request)
}

/// A registry with its own token service, which wants this `Authorization` header.
fn token_registry(wanted: &'static str) -> impl Fn(&Request) -> Reply {
    let registry = open_registry();
    move |request| match (request.path.starts_with("/token"), request.header("authorization")) {
        (true, given) if given == wanted => Reply::ok(r#"{"token": "t0ken"}"#),
        (true, _) => Reply::of(401),
        (false, "Bearer t0ken") => registry(request),
        (false, _) => {
            let realm = format!(r#"Bearer realm="http://{}/token""#, request.header("host"));
            Reply::of(401).with("WWW-Authenticate", realm)
        }
    }
}

fn tls_registry(certificate: &str, clients: Clients<'_>) -> Fake {
    let identity = Signed { certificate: certificate.into(), key: KEY.into() };
    let mut config = (*server_config(&identity, clients).unwrap()).clone();
    config.alpn_protocols.clear();
    Fake::serve_with(Some(config.into()), open_registry())
}

impl Fixture {
    /// Writes files into a registry's folder of `certs.d`.
    fn configure(&self, registry: &str, files: &[(&str, &str)]) -> PathBuf {
        let folder = self.dir.path().join("certs.d").join(registry);
        fs::create_dir_all(&folder).unwrap();
        files.iter().for_each(|(name, text)| fs::write(folder.join(name), text).unwrap());
        folder
    }

    fn hosts_toml(&self, text: &str) {
        self.configure("registry.example", &[("hosts.toml", text)]);
    }

    async fn pull_as_user(&self, name: &str) -> Result<(), String> {
        self.puller.pull(name, &as_user()).await.map(drop).map_err(|error| error.to_string())
    }
}

const IMAGE: &str = "registry.example/a:1";

#[tokio::test]
async fn self_signed_certificate_is_trusted_when_configured_as_ca() {
    let fixture = fixture();
    let fake = tls_registry(SELF_SIGNED, Clients::Anyone);
    fixture.hosts_toml(&format!("server = 'https://{}'\nca = 'ca.pem'", fake.address));
    fixture.configure("registry.example", &[("ca.pem", CA)]);
    assert!(fixture.pull_as_user(IMAGE).await.unwrap_err().contains("UnknownIssuer"));
    fixture.configure("registry.example", &[("ca.pem", SELF_SIGNED)]);
    fixture.pull_as_user(IMAGE).await.unwrap();
}

#[tokio::test]
async fn v1_certificates_work_as_client_and_with_skip_verify() {
    let fixture = fixture();
    let fake = tls_registry(V1, Clients::MustShow(CA));
    let settings = "skip_verify = true\nclient = [['v1.pem', 'key.pem']]";
    fixture.hosts_toml(&format!("server = 'https://{}'\n{settings}", fake.address));
    fixture.configure("registry.example", &[("v1.pem", V1), ("key.pem", KEY)]);
    fixture.pull_as_user(IMAGE).await.unwrap();
}

#[tokio::test]
async fn loopback_registry_is_tried_with_tls_first() {
    let fixture = fixture();
    let fake = tls_registry(SELF_SIGNED, Clients::Anyone);
    fixture.pull_as_user(&fake.name("a:1")).await.unwrap();
    fixture.pull_as_user(&format!("localhost:{}/a:1", fake.address.port())).await.unwrap();
}

#[tokio::test]
async fn certs_directory_without_hosts_toml_is_read_like_docker() {
    let fixture = fixture();
    let fake = tls_registry(SELF_SIGNED, Clients::MustShow(CA));
    let registry = fake.address.to_string();
    fixture.configure(&registry, &[("ca.crt", CA), ("client.cert", V1), ("client.key", KEY)]);
    // Neither certificate verification nor TLS may be skipped as a fallback.
    let error = fixture.pull_as_user(&fake.name("a:1")).await.unwrap_err();
    assert!(error.contains("https://") && error.contains("UnknownIssuer"), "{error}");
    fixture.configure(&registry, &[("other.crt", SELF_SIGNED)]);
    fixture.pull_as_user(&fake.name("a:1")).await.unwrap();
}

#[tokio::test]
async fn unreadable_hosts_toml_is_an_error() {
    let fixture = fixture();
    let fake = Fake::serve(open_registry());
    fs::create_dir(fixture.configure(&fake.address.to_string(), &[]).join("hosts.toml")).unwrap();
    assert!(fixture.pull_as_user(&fake.name("a:1")).await.unwrap_err().contains("hosts.toml"));
}

#[tokio::test]
async fn mirror_gets_pod_credentials_only_with_forward_credentials() {
    let fixture = fixture();
    let mirror = Fake::serve(token_registry(BASIC));
    let origin = Fake::serve(|_| Reply::of(404));
    let text =
        format!("server = 'http://{}'\n[host.'http://{}']\n", origin.address, mirror.address);
    fixture.hosts_toml(&text);
    let error = fixture.pull_as_user(IMAGE).await.unwrap_err();
    assert!(error.contains(&format!("mirror http://{}/v2", mirror.address)), "{error}");
    assert!(error.contains("forward_credentials = true") && error.contains("401"), "{error}");
    assert!(mirror.asked("").iter().all(|(request, _)| request.header("authorization").is_empty()));
    fixture.hosts_toml(&format!("{text}forward_credentials = true"));
    fixture.pull_as_user(IMAGE).await.unwrap();
}

#[tokio::test]
async fn mirror_credentials_are_exchanged_for_a_token() {
    let fixture = fixture();
    let mirror = Fake::serve(token_registry("Basic bWlycm9y"));
    let origin = Fake::serve(|_| Reply::of(404));
    fixture.hosts_toml(&format!(
        "server = 'http://{}'\n[host.'http://{}'.header]\nauthorization = 'Basic bWlycm9y'",
        origin.address, mirror.address
    ));
    fixture.pull_as_user(IMAGE).await.unwrap();
}

#[tokio::test]
async fn host_entry_for_the_registry_itself_is_not_a_mirror() {
    let fixture = fixture();
    let registry = open_registry();
    let identity = Signed { certificate: SELF_SIGNED.into(), key: KEY.into() };
    let tls = server_config(&identity, Clients::Anyone).unwrap();
    let fake = Fake::serve_with(Some(tls), move |request| match request.header("authorization") {
        BASIC => registry(request),
        _ => Reply::of(401).with("WWW-Authenticate", "Basic"),
    });

    let text = format!("[host.'https://{}']\nskip_verify = true", fake.address);
    fixture.configure(&fake.address.to_string(), &[("hosts.toml", &text)]);
    fixture.pull_as_user(&fake.name("a:1")).await.unwrap();
    assert!(fake.asked("?ns=").is_empty());
}

#[tokio::test]
async fn redirect_to_another_registry_uses_an_anonymous_token() {
    let fixture = fixture();
    let target = Fake::serve(token_registry(""));
    let address = target.address;
    let alias = Fake::serve(move |request| {
        Reply::of(307).with("Location", format!("http://{address}{}", request.path))
    });
    fixture.hosts_toml(&format!("server = 'http://{}'\n[header]\nx-key = 's3cret'", alias.address));

    fixture.pull_as_user(IMAGE).await.unwrap();
    assert_eq!(target.asked("/token").len(), 1);
    for (request, _) in target.asked("") {
        assert!(request.header("x-key").is_empty() && request.header("authorization") != BASIC);
    }
    assert!(alias.asked("").iter().all(|(request, _)| request.header("authorization").is_empty()));
}

#[tokio::test]
async fn status_429_from_the_token_service_is_retried_and_reported() {
    let limited = |times: usize| {
        let registry = token_registry("");
        let count = AtomicUsize::new(0);
        Fake::serve(move |request| {
            match request.path.starts_with("/token") && count.fetch_add(1, Ordering::SeqCst) < times
            {
                true => Reply::of(429).with("Retry-After", "0"),
                false => registry(request),
            }
        })
    };

    let fixture = fixture();
    let always = limited(usize::MAX);
    let why = fixture.refused(&always.name("a:1")).await;
    assert!(matches!(why, RegistryError::Status(429, _)), "{why:?}");
    assert_eq!(always.asked("/token").len(), 5);
    fixture.puller.pull(&limited(2).name("a:1"), &PullOptions::default()).await.unwrap();
}

#[tokio::test]
async fn empty_credentials_are_not_sent() {
    let fixture = fixture();
    let fake = Fake::serve(token_registry(""));
    let options = PullOptions { credentials: AuthConfig::parse(":"), ..PullOptions::default() };
    fixture.puller.pull(&fake.name("a:1"), &options).await.unwrap();
}
