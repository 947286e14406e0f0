//! The permission that a request to the kubelet's server needs on its Node (upstream:
//! `pkg/kubelet/server/auth.go`, webhook mode).

use http::Method;
use knarr_client::Client;
use knarr_http::{Authorizer, Refusal};
use knarr_json_core::{Value, json};

/// A request's authorization attributes: its verb, and the subresources of `nodes`, of which any
/// one suffices.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeAttributes {
    verb: &'static str,
    subresources: Vec<&'static str>,
}

impl NodeAttributes {
    /// Upstream's `GetRequestAttributes`.
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        const WITH_PROXY: [(&str, &str); 4] = [
            ("pods", "pods"),
            ("healthz", "healthz"),
            ("configz", "configz"),
            ("runningpods", "pods"),
        ];
        const OWN: [(&str, &str); 6] = [
            ("stats", "stats"),
            ("metrics", "metrics"),
            ("logs", "log"),
            ("checkpoint", "checkpoint"),
            ("statusz", "statusz"),
            ("flagz", "configz"),
        ];

        let first_segment = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let subresource_in = |rows: &[(&str, &'static str)]| {
            rows.iter()
                .find(|(name, _)| *name == first_segment)
                .map(|(_, subresource)| *subresource)
        };
        let fallback = subresource_in(&OWN).unwrap_or("proxy");

        let verb = match *method {
            Method::POST => "create",
            Method::GET => "get",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        let mut subresources = Vec::from_iter(subresource_in(&WITH_PROXY));
        subresources.push(fallback);
        Self { verb, subresources }
    }

    /// Authorizes a user's request to this node.
    pub(crate) async fn check(
        &self,
        (authorizer, client): (&Authorizer, &Client),
        user: &Value,
        node: &str,
    ) -> Result<(), Refusal> {
        let Self { verb, subresources } = self;
        for subresource in subresources {
            let spec = json!({"resourceAttributes": {"verb": verb, "version": "v1",
                "resource": "nodes", "subresource": subresource, "name": node}});
            if authorizer.allows(client, user, spec).await? {
                return Ok(());
            }
        }

        let name = user["username"].as_str().unwrap_or_default();
        let subresources = subresources.join(" ");
        Err(Refusal::Forbidden(format!(
            "Forbidden (user={name}, verb={verb}, resource=nodes, \
             subresource(s)=[{subresources}])\n"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_paths_map_to_node_subresources() {
        let of = |path: &str| NodeAttributes::of(&Method::GET, path).subresources.join(" ");
        for (path, subresources) in [
            ("/metrics/cadvisor", "metrics"),
            ("/stats/summary", "stats"),
            ("/logs/", "log"),
            ("/pods", "pods proxy"),
            ("/configz", "configz proxy"),
            ("/statusz", "statusz"),
            ("/flagz", "configz"),
            ("/exec/a/b/c", "proxy"),
            ("/metricsx", "proxy"),
            ("/", "proxy"),
        ] {
            assert_eq!(of(path), subresources, "{path}");
        }

        assert_eq!(NodeAttributes::of(&Method::POST, "/run/a/b/c").verb, "create");
    }
}
