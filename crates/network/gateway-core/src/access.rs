//! Client access control for Ingress rules.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::net::IpAddr;

use knarr_ingress_annotations_core::SourceFilter;

/// The characters that make a path a regular expression. A dot is far more often meant literally,
/// as in `/.well-known`.
pub(crate) const OPERATORS: [char; 10] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\'];

/// The clients that a rule serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// All clients.
    #[default]
    Open,
    /// Clients that pass the source lists.
    Filtered(Arc<SourceFilter>),
    /// No client. The rule stays in the table, so that its requests reach no less specific rule.
    Refused,
}

/// Why a request is not passed to its rule's backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The client's address is not allowed.
    Source,
    /// The Ingress is refused because of its annotations.
    Refused,
}

impl Access {
    pub(crate) fn of(sources: SourceFilter) -> Self {
        if sources.is_open() { Self::Open } else { Self::Filtered(Arc::new(sources)) }
    }

    /// Checks a client's address.
    ///
    /// # Errors
    /// The client is not served.
    pub fn check(&self, client: IpAddr) -> Result<(), Denial> {
        match self {
            Self::Refused => Err(Denial::Refused),
            Self::Filtered(sources) if !sources.allows(client) => Err(Denial::Source),
            _ => Ok(()),
        }
    }
}

/// Extends an access restriction to every path that other controllers might match, as a string
/// prefix or a case-insensitive regular expression. The gateway matches whole path elements, so
/// without this `/admin(/|$)` would leave `/admin` to an open rule for `/`.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    /// The literal text that every match begins with.
    stem: Box<str>,
    /// The length of the path. As in ingress-nginx, a rule with a longer path goes first.
    pub(crate) length: usize,
    /// The guard applies only if an Ingress of the host enables regular expressions.
    pub(crate) needs_regex: bool,
}

impl Guard {
    pub(crate) fn new(path: &str, path_type: &str) -> Self {
        let operator = path.find(OPERATORS);
        let needs_regex = matches!((path_type, operator), ("Exact", _) | ("Prefix", None));
        let mut stem = match operator {
            None => path.chars(),
            _ if has_outer_alternation(path) => "".chars(),
            Some(at) => path[..at].chars(),
        };
        if operator.is_some_and(|at| path[at..].starts_with(['{', '*', '+', '?'])) {
            stem.next_back();
        }
        Self { stem: stem.as_str().into(), length: path.trim_end_matches('/').len(), needs_regex }
    }

    pub(crate) fn covers(&self, path: &str) -> bool {
        path.get(..self.stem.len()).is_some_and(|start| start.eq_ignore_ascii_case(&self.stem))
    }
}

fn has_outer_alternation(pattern: &str) -> bool {
    let mut depth = 0_isize;
    pattern.chars().any(|letter| {
        depth += isize::from(letter == '(') - isize::from(letter == ')');
        letter == '|' && depth <= 0
    })
}
