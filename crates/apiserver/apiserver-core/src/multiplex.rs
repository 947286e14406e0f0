//! The request that opens a multiplexed watch stream, and the targets that such a stream may carry.
//!
//! The stream grants nothing by itself: each watch in it is a request of its own to the pipeline.

use alloc::vec::Vec;

use knarr_api_core::{Method, Reason, Status};
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::views::Views;

use crate::aggregation::is_proxied;
use crate::response::{Body, Response};

pub(crate) fn open(request: &Request) -> Result<Response, Status> {
    if request.method != Method::Post {
        return Err(Status::new(Reason::MethodNotAllowed, "a watch stream is opened with POST"));
    }
    Ok(Response { body: Body::WatchStream, ..Response::chunks(200, Vec::new()) })
}

/// Checks that a request is a watch which this server serves itself.
///
/// # Errors
/// 400 if it is no watch, and [`misdirected`] if it belongs to an aggregated API.
pub fn check(views: &Views, request: &Request) -> Result<(), Status> {
    if RequestInfo::parse(request, &views.catalog).verb != "watch" {
        return Err(Status::bad_request("a watch stream carries only watches: set watch=true"));
    }
    match is_proxied(views, &request.path) {
        true => Err(misdirected("the resource is served by an aggregated API server")),
        false => Ok(()),
    }
}

/// Status 421: the client must open this watch with a request of its own.
pub fn misdirected(why: &str) -> Status {
    let message = alloc::format!("{why}: open a standard watch");
    Status { code: 421, ..Status::new(Reason::Unknown, message) }
}
