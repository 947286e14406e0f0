//! URLs with nginx variables. Only the variables listed here exist, and nothing else is evaluated.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The limit on variables, which bounds how much larger than the request an expansion can be.
const MAX_VARIABLES: usize = 12;

/// A part of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variable {
    /// `http` or `https`.
    Scheme,
    /// The host without a port.
    Host,
    /// The `Host` header.
    Authority,
    /// The path and the query.
    RequestUri,
    /// The same, percent-encoded.
    EscapedRequestUri,
    /// The path.
    Path,
    /// The query.
    Query,
    /// `?` if there is a query.
    QueryMark,
    /// The method.
    Method,
    /// A group of the path's regular expression, from 1 to 9.
    Capture(usize),
}

const NAMES: [(&str, Variable); 11] = [
    ("scheme", Variable::Scheme),
    ("pass_access_scheme", Variable::Scheme),
    ("host", Variable::Host),
    ("http_host", Variable::Authority),
    ("best_http_host", Variable::Authority),
    ("request_uri", Variable::RequestUri),
    ("escaped_request_uri", Variable::EscapedRequestUri),
    ("uri", Variable::Path),
    ("args", Variable::Query),
    ("is_args", Variable::QueryMark),
    ("request_method", Variable::Method),
];

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(Box<str>),
    Variable(Variable),
}

/// Visible ASCII with variables. Clones share their parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Arc<[Part]>);

impl Template {
    /// Parses a text with `$name`, `${name}` and `$1` to `$9`.
    ///
    /// # Errors
    /// The reason why the text is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\`".contains(&byte)) {
            return Err("it has a character that is not allowed in a URL".into());
        }
        if text.matches('$').count() > MAX_VARIABLES {
            return Err(format!("it has more than {MAX_VARIABLES} variables"));
        }

        let mut pieces = text.split('$');
        let mut parts = Vec::from([Part::Text(pieces.next().unwrap_or_default().into())]);
        for piece in pieces {
            let (name, rest) = split_name(piece);
            let named = NAMES.iter().find(|(known, _)| *known == name).map(|(_, it)| *it);
            let capture = name.parse().ok().filter(|number| (1..=9).contains(number));
            let variable = named.or(capture.map(Variable::Capture));
            let variable =
                variable.ok_or_else(|| format!("the variable ${name} is unsupported"))?;
            parts.extend([Part::Variable(variable), Part::Text(rest.into())]);
        }

        Ok(Self(parts.into()))
    }

    /// Whether it has one of `$1` to `$9`.
    pub(super) fn has_capture(&self) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Variable(Variable::Capture(_))))
    }

    /// Its text, if it has no variable.
    pub fn literal(&self) -> Option<&str> {
        match &*self.0 {
            [Part::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// The text with each variable replaced by its value.
    pub fn expand<'a>(&'a self, value: impl Fn(Variable) -> Cow<'a, str>) -> String {
        let part = |part: &'a Part| match part {
            Part::Text(text) => Cow::Borrowed(&**text),
            Part::Variable(variable) => value(*variable),
        };
        self.0.iter().map(part).collect()
    }
}

/// Splits what follows a `$` into the variable's name and the rest.
fn split_name(piece: &str) -> (&str, &str) {
    if let Some(braced) = piece.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return braced;
    }
    let is_end = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
    let is_capture = piece.starts_with(|letter: char| letter.is_ascii_digit());
    piece.split_at(if is_capture { 1 } else { piece.find(is_end).unwrap_or(piece.len()) })
}
