//! The responses that the gateway reports as Warning Events of their route.

use crate::Place;

/// A response that suggests a broken backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseFault {
    /// The backend redirected `/` to itself.
    RootRedirectLoop,
    /// The backend redirected another URL to itself.
    RedirectLoop,
    /// The backend answered with a 5xx status.
    ServerError,
    /// The gateway answered with 502.
    BadGateway,
}

impl ResponseFault {
    /// Every fault, in the order of declaration.
    pub const ALL: [Self; 4] =
        [Self::RootRedirectLoop, Self::RedirectLoop, Self::ServerError, Self::BadGateway];

    /// The fault of a redirect to `location` that sets no cookie, if it repeats the request.
    pub fn of_redirect(request: &Place<'_>, location: &str) -> Option<Self> {
        let absolute = location.strip_prefix(request.scheme).and_then(|it| it.strip_prefix("://"));
        let target = match absolute {
            Some(rest) => rest.strip_prefix(request.authority)?,
            None => location,
        };

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let is_same = path == request.path && query == request.query;
        // A form commonly redirects to its own page.
        if !is_same || !matches!(request.method, "GET" | "HEAD") {
            return None;
        }
        Some(if target == "/" { Self::RootRedirectLoop } else { Self::RedirectLoop })
    }

    /// The reason of its Event.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::RootRedirectLoop => "RootRedirectLoop",
            Self::RedirectLoop => "RedirectLoop",
            Self::ServerError => "BackendError",
            Self::BadGateway => "BadGateway",
        }
    }

    /// The message of its Event.
    pub const fn message(self) -> &'static str {
        match self {
            Self::RootRedirectLoop => "The backend redirected a request for / to the same URL",
            Self::RedirectLoop => "The backend redirected a request to the same URL",
            Self::ServerError => "The backend answered a request with a 5xx status",
            Self::BadGateway => "A request got status 502: the backend gave no valid response",
        }
    }
}
