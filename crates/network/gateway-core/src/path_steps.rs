//! Path rewrites of Traefik's Middlewares: `stripPrefix`, `addPrefix` and `replacePath`.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::path::normalised_path;

/// One rewrite. Its texts are percent-encoded.
#[derive(Debug, PartialEq)]
pub enum PathStep {
    /// Removes the first of these prefixes that matches. A prefix need not end at a slash.
    Strip(Vec<Box<str>>),
    /// Adds a prefix.
    Add(Box<str>),
    /// Replaces the whole path.
    Replace(Box<str>),
}

impl PathStep {
    /// The rewritten path, and the request headers that record the original. `None` if it would
    /// have a dot segment, as `/app../secret` does without `/app`.
    pub fn apply(steps: &[Arc<Self>], path: &str) -> Option<(String, Vec<(&'static str, String)>)> {
        let mut path = String::from(path);
        let mut headers = Vec::new();

        for step in steps {
            path = step.rewrite(&path, &mut headers);
            if !path.is_empty() && !path.starts_with('/') {
                path.insert(0, '/');
            }
            if normalised_path(&path)? != path {
                return None;
            }
        }

        Some((if path.is_empty() { "/".into() } else { path }, headers))
    }

    fn rewrite(&self, path: &str, headers: &mut Vec<(&'static str, String)>) -> String {
        match self {
            Self::Strip(prefixes) => {
                let prefix = prefixes.iter().map(|it| &**it).find(|it| path.starts_with(it));
                headers.extend(prefix.map(|prefix| ("x-forwarded-prefix", prefix.into())));
                path[prefix.map_or(0, str::len)..].into()
            }
            Self::Add(prefix) => format!("{prefix}{path}"),
            Self::Replace(new) => {
                headers.push(("x-replaced-path", path.into()));
                (**new).into()
            }
        }
    }
}
