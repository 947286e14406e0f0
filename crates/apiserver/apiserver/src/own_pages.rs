//! The pages that the server process generates: health, metrics, z-pages, token keys and OpenAPI.

use knarr_api_core::Status;
use knarr_apiserver_core::{Body, OPENAPI_V2_PROTOBUF, Response};
use knarr_metrics::zpages::{Component, ZPage};
use knarr_metrics::{CONTENT_TYPE, health_checked, slis_page, zpage};

use crate::server::Server;

impl Server {
    /// Fills in the pages about this process.
    pub(crate) async fn own_pages(&self, mut response: Response, accept: &str) -> Response {
        let Body::Own(path) = &response.body else { return response };
        match path.trim_matches('/') {
            "metrics" => {
                let gateway = knarr_metrics::of_data_plane(knarr_metrics::gateway::ALL).await;
                response = Response::text(200, self.metrics_page() + &gateway);
                response.content_type = CONTENT_TYPE;
            }
            "metrics/slis" => {
                response = Response::text(200, slis_page());
                response.content_type = CONTENT_TYPE;
            }
            "flagz" | "statusz" => {
                response = match zpage(Component::API_SERVER, path, accept) {
                    Some(ZPage { code, content_type, body }) => {
                        Response { content_type, ..Response::text(code, body) }
                    }
                    None => Status::no_such_path().into(),
                };
            }
            "sites" => {
                response = match &self.sites {
                    Some(page) => Response::json(200, &page().await),
                    None => Status::no_such_path().into(),
                };
            }
            ".well-known/openid-configuration" => {
                response = Response::json(200, &self.tokens.discovery());
            }
            "openid/v1/jwks" => {
                response = Response::json(200, &self.tokens.keys());
                response.content_type = "application/jwk-set+json";
            }
            path if path.starts_with("openapi/") => {
                let is_protobuf = path == OPENAPI_V2_PROTOBUF.trim_matches('/');
                response = match self.documents.get(&self.views(), path) {
                    Some(document) => Response::chunks(200, vec![document]),
                    None => Status::no_such_path().into(),
                };
                if is_protobuf {
                    response.content_type =
                        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
                }
            }
            path if path.starts_with("readyz") && !self.is_ready() => {
                health_checked(path, false);
                response = Response::text(500, "[-]poststarthook/bootstrap failed: not finished\n");
            }
            path => {
                health_checked(path, true);
                response = Response::text(200, "ok");
            }
        }
        response
    }
}
