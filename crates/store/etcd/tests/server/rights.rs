//! Tests of permissions that change during a request, and of JWTs.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use knarr_etcd::{EtcdConfig, EtcdServer, TokenKind};
use knarr_etcd_core::auth::{Auth, Edit};
use knarr_etcdpb::etcdserverpb as pb;
use knarr_json_core::json;
use knarr_mvcc_core::{Command, Revision};
use knarr_store::{Store, StoreConfig};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tokio::task::yield_now;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::served::{ByHand, Client, Served, quick};

/// Creates the users root and ann, who may write the key `a`.
async fn users(client: &Client) {
    for (path, body) in [
        ("auth/user/add", json!({"name": "root", "password": "r"})),
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/user/add", json!({"name": "ann", "password": "a"})),
        ("auth/role/add", json!({"name": "some"})),
        ("auth/role/grant", json!({"name": "some", "perm": {"permType": 2, "key": "YQ=="}})),
        ("auth/user/grant", json!({"user": "ann", "role": "some"})),
        ("auth/enable", json!({})),
    ] {
        let (code, answer) = client.ask(path, &body).await;
        assert_eq!(code, 200, "{path}: {answer}");
    }
}

async fn log_in(client: &Client, name: &str, password: &str) -> Result<Client, String> {
    let body = json!({ "name": name, "password": password });
    let (_, answer) = client.ask("auth/authenticate", &body).await;
    let token = answer["token"].as_str().ok_or_else(|| answer["message"].to_string())?;
    Ok(Client { token: Some(token.to_owned()), ..client.clone() })
}

/// The result of a call that is authorized before a permission change, and applied after it.
async fn behind<T: Send + 'static>(
    hand: &mut ByHand,
    edit: Edit,
    channel: &Channel,
    call: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<(), Code> {
    let auth = hand.store.read(|keyspace, _| Auth::read(keyspace.settings()));
    let change = Command::Settings(auth.edit(edit).unwrap().unwrap());
    let store = hand.store.clone();
    let mut changing = pin!(store.command(change));

    // The change is queued.
    assert!(changing.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    let calling = tokio::spawn(call);
    yield_now().await;

    // Requests on one connection are read in order, so the call is queued by now.
    KvClient::new(channel.clone()).range(pb::RangeRequest::default()).await.unwrap_err();
    assert!(!calling.is_finished());
    hand.until(calling).await.unwrap().map(drop).map_err(|status| status.code())
}

fn by<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", token.parse().unwrap());
    request
}

#[tokio::test]
async fn write_is_authorized_at_its_position_in_the_log() {
    let mut hand = ByHand::new(StoreConfig::default());
    let store = hand.store.clone();
    let served = Served::new(&store, quick(), None).await;
    let client = served.client();

    hand.until(users(&client)).await;
    let ann = hand.until(log_in(&client, "ann", "a")).await.unwrap().token.unwrap();
    let root = hand.until(log_in(&client, "root", "r")).await.unwrap().token.unwrap();
    let channel = Channel::from_shared(format!("http://{}", served.address)).unwrap();
    let channel = channel.connect().await.unwrap();

    let put = || {
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let mut kv = KvClient::new(channel.clone());
        let put = by(&ann, put);
        async move { kv.put(put).await }
    };

    // A change of other users' permissions does not fail it.
    let other = Edit::RoleAdd("other".into());
    assert_eq!(behind(&mut hand, other, &channel, put()).await, Ok(()));
    assert_eq!(store.durable(), Revision(2));
    let hers = Edit::UserRevoke("ann".into(), "some".into());
    assert_eq!(behind(&mut hand, hers, &channel, put()).await, Err(Code::PermissionDenied));
    assert_eq!(store.durable(), Revision(2), "nothing was written");

    // Permission changes are authorized again too.
    let add = |name: &str| {
        let add = by(&root, pb::AuthRoleAddRequest { name: name.into() });
        let mut auth = AuthClient::new(channel.clone());
        async move { auth.role_add(add).await }
    };
    let one = Edit::RoleAdd("one".into());
    let two = Edit::RoleAdd("two".into());
    assert_eq!(behind(&mut hand, one, &channel, add("three")).await, Ok(()));
    let taken = Err(Code::FailedPrecondition);
    assert_eq!(behind(&mut hand, two, &channel, add("two")).await, taken);

    let auth = store.read(|keyspace, _| Auth::read(keyspace.settings()));
    let roles: Vec<_> = auth.roles().map(|role| &role.name[..]).collect();
    assert_eq!(roles, ["one", "other", "some", "three", "two"]);
}

#[tokio::test]
async fn jwt_works_across_servers_and_auth_revisions() {
    let secret = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
    std::fs::write(secret.path(), "secret").unwrap();
    let jwt = |private: bool, ttl: u64| EtcdConfig {
        tokens: TokenKind::Jwt {
            algorithm: jsonwebtoken::Algorithm::HS256,
            public: secret.path().to_owned(),
            private: private.then(|| secret.path().to_owned()),
            ttl: Duration::from_secs(ttl),
        },
        ..quick()
    };

    let store = Store::in_memory();
    let served = Served::new(&store, jwt(true, 60), None).await;
    let client = served.client();
    users(&client).await;
    let ann = log_in(&client, "ann", "a").await.unwrap();
    let root = log_in(&client, "root", "r").await.unwrap();

    let put = json!({"key": "YQ=="});
    assert_eq!(ann.ask("kv/put", &put).await.0, 200);
    let bearer = Client { token: ann.token.as_ref().map(|t| format!("Bearer {t}")), ..ann.clone() };
    assert_eq!(bearer.ask("kv/put", &put).await.0, 200);

    // Another server with the same store and secret accepts the tokens. Without a private key it
    // issues none.
    let other = Served::new(&store, jwt(false, 60), None).await;
    let there = Client { address: other.address, ..ann.clone() };
    assert_eq!(there.ask("kv/put", &put).await.0, 200);
    assert!(log_in(&other.client(), "ann", "a").await.is_err());

    let role = json!({"name": "new"});
    assert_eq!(root.ask("auth/role/add", &role).await.0, 200);
    for (client, path, body) in
        [(&ann, "kv/put", &put), (&there, "kv/put", &put), (&root, "auth/role/add", &role)]
    {
        let (code, answer) = client.ask(path, body).await;
        assert_eq!(
            (code, &answer["message"]),
            (400, &json!("etcdserver: revision of auth store is old"))
        );
    }

    let ann = log_in(&client, "ann", "a").await.unwrap();
    assert_eq!(ann.ask("kv/put", &put).await.0, 200);
    let root = log_in(&client, "root", "r").await.unwrap();
    assert_eq!(root.ask("auth/disable", &json!({})).await.0, 200);
    assert_eq!(there.ask("kv/put", &put).await.0, 200, "nobody asks for them any more");
}

#[tokio::test]
async fn pre_hashed_password_is_stored_unchanged() {
    let store = Store::in_memory();
    let served = Served::new(&store, quick(), None).await;
    let client = served.client();
    users(&client).await;
    let root = log_in(&client, "root", "r").await.unwrap();

    let hash = bcrypt::hash("other", 4).unwrap();
    let hash = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, hash);
    let change = json!({"name": "ann", "hashedPassword": hash});
    assert_eq!(root.ask("auth/user/changepw", &change).await.0, 200);
    assert!(log_in(&client, "ann", "a").await.is_err());
    assert!(log_in(&client, "ann", "other").await.is_ok());

    let add = json!({"name": "eva", "hashedPassword": hash});
    assert_eq!(root.ask("auth/user/add", &add).await.0, 200);
    assert!(log_in(&client, "eva", "other").await.is_ok());
}

#[test]
fn missing_jwt_key_file_is_reported() {
    let tokens = TokenKind::Jwt {
        algorithm: jsonwebtoken::Algorithm::RS256,
        public: "/nonexistent".into(),
        private: None,
        ttl: Duration::ZERO,
    };
    let error = EtcdServer::new(Store::in_memory(), EtcdConfig { tokens, ..quick() }).unwrap_err();
    assert!(error.to_string().contains("/nonexistent"), "{error}");
}
