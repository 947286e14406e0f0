//! Finds the resources and the API servers of a cluster at run time.

use std::net::SocketAddr;

use knarr_api_core::json::{items, text};
use knarr_api_core::{Method, Reason, encoded};
use knarr_json_core::Value;

use crate::{Client, ClientError, JSON};

/// A resource that the API server serves.
#[derive(Clone, Debug)]
pub struct Served {
    /// Empty for the core group.
    pub group: String,
    /// Such as `Pod`.
    pub kind: String,
    /// Such as `pods`.
    pub plural: String,
    /// The verbs that it supports.
    pub verbs: Vec<String>,
    base: String,
    is_namespaced: bool,
}

impl Served {
    /// The path of the objects in all namespaces.
    pub fn collection(&self) -> String {
        format!("{}/{}", self.base, self.plural)
    }

    /// The path of an object. A cluster-scoped resource ignores the namespace.
    pub fn object(&self, namespace: &str, name: &str) -> String {
        let Self { base, plural, .. } = self;
        let name = encoded(name);
        match self.is_namespaced {
            true => format!("{base}/namespaces/{}/{plural}/{name}", encoded(namespace)),
            false => format!("{base}/{plural}/{name}"),
        }
    }
}

/// Sends a request with a JSON body, or none for null, and parses the response.
pub async fn send(
    client: &Client,
    method: Method,
    target: &str,
    content_type: &str,
    body: &Value,
) -> Result<Value, ClientError> {
    client.json(method, target, content_type, Some(body).filter(|it| !it.is_null())).await
}

/// Sends a GET, and parses the response.
pub async fn get(client: &Client, target: &str) -> Result<Value, ClientError> {
    send(client, Method::Get, target, JSON, &Value::Null).await
}

/// Whether nothing is served at the request's path. For a group that it lacks, upstream's API
/// server answers in plain text. So can a proxy: this never shows that an object is gone.
#[must_use]
pub fn is_unserved(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(status) if status.code == 404)
}

/// The resources of an API version; none if it is not served.
pub async fn resources(client: &Client, version: &str) -> Result<Vec<Served>, ClientError> {
    let (group, base) = match version.split_once('/') {
        Some((group, name)) => (group, format!("/apis/{}/{}", encoded(group), encoded(name))),
        None => ("", format!("/api/{}", encoded(version))),
    };
    let list = match get(client, &base).await {
        Err(error) if is_unserved(&error) => return Ok(Vec::new()),
        list => list?,
    };

    let served = items(&list, "/resources").map(|resource| Served {
        group: group.to_owned(),
        kind: text(resource, "/kind").to_owned(),
        plural: text(resource, "/name").to_owned(),
        verbs: items(resource, "/verbs").filter_map(Value::as_str).map(str::to_owned).collect(),
        base: base.clone(),
        is_namespaced: resource["namespaced"] == true,
    });
    Ok(served.filter(|resource| !resource.plural.contains('/')).collect())
}

/// The URLs of the running API servers. `current_url` is the one that the client uses.
pub async fn servers(client: &Client, current_url: &str) -> Result<Vec<String>, ClientError> {
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let slice = match get(client, path).await {
        // Servers on the loopback have no endpoints.
        Err(error) if error.is(Reason::NotFound) => Value::Null,
        slice => slice?,
    };

    let url = |endpoint: &Value| {
        let port = slice["ports"][0]["port"].as_u64()?.try_into().ok()?;
        let address = SocketAddr::new(text(endpoint, "/addresses/0").parse().ok()?, port);
        Some(format!("https://{address}"))
    };
    let urls: Vec<String> = items(&slice, "/endpoints").filter_map(url).collect();
    Ok(if urls.len() > 1 { urls } else { vec![current_url.to_owned()] })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use async_trait::async_trait;
    use bytes::Bytes;

    use super::*;
    use crate::{EventSource, InProcess, RawRequest};

    /// Gives every request this status code and body.
    struct Server(u16, &'static str);

    #[async_trait]
    impl InProcess for Server {
        async fn send(&self, _: RawRequest<'_>) -> Result<(u16, Bytes), ClientError> {
            Ok((self.0, self.1.into()))
        }

        async fn watch(&self, _: RawRequest<'_>) -> Result<Box<dyn EventSource>, ClientError> {
            Err(ClientError::of_answer(self.0, self.1.as_bytes()))
        }
    }

    async fn count_resources(server: Server) -> Option<usize> {
        let client = Client::in_process(Arc::new(server));
        let served = resources(&client, "storagemigration.k8s.io/v1").await;
        served.ok().map(|served| served.len())
    }

    #[tokio::test]
    async fn version_has_no_resources_only_after_a_404() {
        assert_eq!(count_resources(Server(404, "404 page not found\n")).await, Some(0));
        assert_eq!(count_resources(Server(404, r#"{"reason":"NotFound"}"#)).await, Some(0));
        assert_eq!(count_resources(Server(503, "no upstream")).await, None);
        assert_eq!(count_resources(Server(200, "<html>")).await, None);
    }
}
