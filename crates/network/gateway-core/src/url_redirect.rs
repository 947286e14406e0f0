//! Redirects that depend on the request's URL: Traefik's `redirectScheme` and `redirectRegex`.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use knarr_ingress_annotations_core::Variable;

use crate::expressions::Expression;
use crate::filters::Place;
use crate::router::NoRoute;
use crate::steps::Steps;

/// A redirect that applies if it changes the URL.
#[derive(Debug, PartialEq)]
pub struct UrlRedirect {
    pub(crate) edit: UrlEdit,
    pub(crate) is_permanent: bool,
}

#[derive(Debug, PartialEq)]
pub(crate) enum UrlEdit {
    /// A scheme and a port.
    Scheme(Box<str>, Option<u16>),
    /// An expression from [`pattern`], and its replacement.
    Replace(Arc<Expression>, Box<str>),
}

/// The pattern that finds a regular expression anywhere in a URL, as its first group.
pub(crate) fn pattern(regex: &str) -> String {
    format!("(?s:.*?)({regex})(?s:.*)")
}

fn origin(scheme: &str, host: &str, port: Option<u16>) -> String {
    match (scheme, port) {
        ("http", Some(80)) | ("https", Some(443)) | (_, None) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    }
}

impl UrlRedirect {
    /// The status and `Location` of the first redirect that applies.
    ///
    /// # Errors
    /// The URL is too long for the regular expressions.
    pub fn find(
        redirects: &[Arc<Self>],
        from: &Place<'_>,
    ) -> Result<Option<(u16, String)>, NoRoute> {
        let steps = Steps::default();
        let first = redirects
            .iter()
            .find_map(|it| Some((it.code(from.method), it.location(from, &steps)?)));
        steps.are_left().then_some(first).ok_or(NoRoute::TooLong)
    }

    fn code(&self, method: &str) -> u16 {
        match (self.is_permanent, method) {
            (true, "GET") => 301,
            (false, "GET") => 302,
            (true, _) => 308,
            (false, _) => 307,
        }
    }

    fn location(&self, from: &Place<'_>, steps: &Steps) -> Option<String> {
        let uri = from.value(Variable::RequestUri);
        match &self.edit {
            UrlEdit::Scheme(scheme, port) => {
                let request_port = from.authority.strip_prefix(from.host)?.trim_start_matches(':');
                let old_origin = origin(from.scheme, from.host, request_port.parse().ok());
                let new_origin = origin(scheme, from.host, *port);
                (new_origin != old_origin).then(|| new_origin + &uri)
            }
            UrlEdit::Replace(expression, replacement) => {
                let old = format!("{}://{}{uri}", from.scheme, from.authority);
                if !expression.fits(&old, steps) {
                    return None;
                }
                expression.replace(&old, replacement).filter(|new| *new != old)
            }
        }
    }
}
