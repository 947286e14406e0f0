//! Rewrites the URLs and cookie scopes in a backend's response, as nginx's `proxy_redirect`,
//! `proxy_cookie_path` and `proxy_cookie_domain` do.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{Replacement, Settings, Template};

use crate::filters::Place;

/// Replacements in response headers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResponseRewrite {
    url: Option<(Template, Template)>,
    cookie_path: Option<Replacement>,
    cookie_domain: Option<Replacement>,
}

impl ResponseRewrite {
    /// The headers that may be rewritten.
    pub const HEADERS: [&str; 3] = ["location", "refresh", "set-cookie"];

    pub(crate) fn of(settings: &Settings) -> Option<Self> {
        let from = settings.proxy_redirect_from.clone().flatten();
        let rewrite = Self {
            url: from.zip(settings.proxy_redirect_to.clone().flatten()),
            cookie_path: settings.proxy_cookie_path.clone().flatten(),
            cookie_domain: settings.proxy_cookie_domain.clone().flatten(),
        };
        (rewrite != Self::default()).then_some(rewrite)
    }

    /// The new value of one of [`Self::HEADERS`]; `None` if it stays.
    pub fn apply(&self, name: &str, value: &str, request: &Place<'_>) -> Option<String> {
        let start = match name {
            "set-cookie" => return Some(self.cookie(value)),
            "refresh" => value.to_ascii_lowercase().find("url=")? + "url=".len(),
            _ => 0,
        };
        let (from, to) = self.url.as_ref()?;
        let rest = value[start..].strip_prefix(&request.expand(from))?;
        Some(format!("{}{}{rest}", &value[..start], request.expand(to)))
    }

    fn cookie(&self, cookie: &str) -> String {
        let parts = cookie.split(';').enumerate();
        let parts =
            parts.map(|(at, part)| self.attribute(part).filter(|_| at > 0).unwrap_or(part.into()));
        parts.collect::<Vec<_>>().join(";")
    }

    fn attribute(&self, attribute: &str) -> Option<String> {
        let (name, value) = attribute.split_once('=')?;
        match &*name.trim().to_ascii_lowercase() {
            "path" => {
                let Replacement { from, to } = self.cookie_path.as_ref()?;
                Some(format!("{name}={to}{}", value.trim().strip_prefix(&**from)?))
            }
            "domain" => {
                let Replacement { from, to } = self.cookie_domain.as_ref()?;
                let domain = value.trim().trim_start_matches('.');
                let to = to.trim_start_matches('.');
                domain
                    .eq_ignore_ascii_case(from.trim_start_matches('.'))
                    .then(|| format!("{name}={to}"))
            }
            _ => None,
        }
    }
}
