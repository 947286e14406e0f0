//! The pages that the server process generates: health, metrics, z-pages, token keys and OpenAPI.

use knarr_api_core::Status;
use knarr_apiserver_core::{Body, Response};
use knarr_metrics::zpages::{Component, ZPage};
use knarr_metrics::{CONTENT_TYPE, health_checked, slis_page, zpage};

use crate::missing_keys::MISSING_KEY;
use crate::server::Server;

impl Server {
    /// Fills in the pages about this process.
    pub(crate) async fn own_pages(&self, response: Response, accept: &str) -> Response {
        let Body::Own(path) = &response.body else { return response };
        match path.trim_matches('/') {
            "metrics" => {
                let gateway = knarr_metrics::of_data_plane(knarr_metrics::gateway::ALL).await;
                let page = self.metrics_page() + &gateway;
                Response { content_type: CONTENT_TYPE, ..Response::text(200, page) }
            }
            "metrics/slis" => {
                Response { content_type: CONTENT_TYPE, ..Response::text(200, slis_page()) }
            }
            "flagz" | "statusz" => match zpage(Component::API_SERVER, path, accept) {
                Some(ZPage { code, content_type, body }) => {
                    Response { content_type, ..Response::text(code, body) }
                }
                None => Status::no_such_path().into(),
            },
            "settings" => match self.settings.get() {
                Some(settings) => Response::json(200, settings),
                None => Status::no_such_path().into(),
            },
            "sites" => match &self.sites {
                Some(page) => Response::json(200, &page().await),
                None => Status::no_such_path().into(),
            },
            ".well-known/openid-configuration" => Response::json(200, &self.tokens.discovery()),
            "openid/v1/jwks" => Response {
                content_type: "application/jwk-set+json",
                ..Response::json(200, &self.tokens.keys())
            },
            path if path.starts_with("openapi/") => self.documents.page(&self.views(), path),
            path => self.health_page(path),
        }
    }

    fn health_page(&self, path: &str) -> Response {
        // As upstream. envtest starts its tests when `/healthz` succeeds.
        let needs_bootstrap = path == "healthz" || path.starts_with("readyz");
        let is_unready = path.starts_with("readyz") && self.is_out_of_service();
        let failure = if needs_bootstrap && !self.is_ready() {
            Some("[-]poststarthook/bootstrap failed: not finished\n".to_owned())
        } else if (path == "healthz" || is_unready) && self.is_kms_down() {
            Some("[-]kms-providers failed: a KMS plugin is unhealthy; see the log\n".to_owned())
        } else if is_unready {
            Some(format!("[-]encryption-keys failed: {MISSING_KEY}\n"))
        } else {
            None
        };

        health_checked(path, failure.is_none());
        match failure {
            None => Response::text(200, "ok"),
            Some(failure) => Response::text(500, failure),
        }
    }
}
