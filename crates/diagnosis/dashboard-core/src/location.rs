//! The dashboard's URLs. Every view, filter and moment has one.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::encoded;
use knarr_gostd_core::percent;
use knarr_history_core::Scope;

/// The parameters that stay when the view changes.
const SCOPE: [&str; 2] = ["namespace", "at"];

/// An object as its URL names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectName {
    /// The plural with its group: `deployments.apps`.
    pub resource: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// The view of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum View {
    /// `/`.
    Overview,
    /// `/objects`.
    Kinds,
    /// `/objects/RESOURCE`.
    List(String),
    /// `/objects/RESOURCE[/NAMESPACE]/NAME`.
    Object(ObjectName),
    /// `/search`.
    Search,
    /// `/trace`.
    Trace,
    /// `/history`.
    History,
    /// `/sites`.
    Sites,
    /// Any other path.
    Unknown,
}

/// A view with its query parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The view that the path selects.
    pub view: View,
    query: BTreeMap<String, String>,
    /// The flags that select this cluster, such as ` --context staging`. Not in the URL.
    pub flags: String,
}

/// Whether a word stays one segment of an API path, so that it cannot reach a subresource.
fn is_segment(word: &str) -> bool {
    !matches!(word, "" | "." | "..") && !word.contains(['/', '%'])
}

impl Location {
    /// Parses the encoded path and query of a URL.
    pub fn parse(path: &str, query: &str) -> Self {
        let query = parse_query_parameters(query);

        let segments: Vec<_> =
            path.split('/').filter(|it| !it.is_empty()).map(percent::decode).collect();
        let segments: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        let object = |resource: &str, namespace: &str, name: &str| {
            View::Object(ObjectName {
                resource: resource.into(),
                namespace: namespace.into(),
                name: name.into(),
            })
        };

        let namespace = query.get("namespace").map(String::as_str);
        let view = match segments[..] {
            _ if !segments.iter().copied().chain(namespace).all(is_segment) => View::Unknown,
            [] => View::Overview,
            ["objects"] => View::Kinds,
            ["objects", resource] => View::List(resource.into()),
            ["objects", resource, name] => object(resource, "", name),
            ["objects", resource, namespace, name] => object(resource, namespace, name),
            ["search"] => View::Search,
            ["trace"] => View::Trace,
            ["history"] => View::History,
            ["sites"] => View::Sites,
            _ => View::Unknown,
        };
        Self { view, query, flags: String::new() }
    }

    /// A parameter; empty if it is absent.
    pub fn get(&self, key: &str) -> &str {
        self.query.get(key).map_or("", String::as_str)
    }

    /// The selected namespace; empty for all.
    pub fn namespace(&self) -> &str {
        Some(self.get("namespace")).filter(|it| is_segment(it)).unwrap_or_default()
    }

    /// The namespace of the object that is shown, else the selected one, else `default`.
    pub fn nearest_namespace(&self) -> &str {
        let of_object = self.object().map_or("", |object| &object.namespace);
        [of_object, self.namespace()].into_iter().find(|it| !it.is_empty()).unwrap_or("default")
    }

    /// The object that is shown.
    pub fn object(&self) -> Option<&ObjectName> {
        if let View::Object(object) = &self.view { Some(object) } else { None }
    }

    /// The object that is shown, else the selected namespace, for the history API.
    pub fn history_scope(&self) -> Scope {
        match self.object().cloned() {
            Some(ObjectName { resource, namespace, name }) => Scope { resource, namespace, name },
            None => Scope { namespace: self.namespace().into(), ..Scope::default() },
        }
    }

    pub(crate) fn is_past(&self) -> bool {
        !self.get("at").is_empty()
    }

    /// The same view with a parameter set, or removed if `value` is empty.
    #[must_use]
    pub fn with(&self, key: &str, value: impl ToString) -> Self {
        let mut next = self.clone();
        // A continue token belongs to one query at one revision.
        next.query.remove("page");
        next.query.remove("skip");
        next.query.insert(key.into(), value.to_string());
        next.query.retain(|_, value| !value.is_empty());
        next
    }

    /// The same page of a list, without its first rows.
    pub(crate) fn skipping(&self, rows: usize) -> Self {
        let mut next = self.clone();
        next.query.insert("skip".into(), rows.to_string());
        next
    }

    /// Another view in the same namespace and at the same moment.
    pub(crate) fn to(&self, view: View) -> Self {
        let mut query = self.query.clone();
        query.retain(|key, _| SCOPE.contains(&key.as_str()));
        Self { view, query, flags: self.flags.clone() }
    }

    pub(crate) fn to_object(&self, resource: &str, namespace: &str, name: &str) -> Self {
        let [resource, namespace, name] = [resource, namespace, name].map(String::from);
        self.to(View::Object(ObjectName { resource, namespace, name }))
    }
}

/// Decodes a query, and omits the parameters with blank values.
fn parse_query_parameters(query: &str) -> BTreeMap<String, String> {
    let mut parameters = BTreeMap::new();
    for (key, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        let value = percent::decode_query(value).trim().to_string();
        if !value.is_empty() {
            parameters.insert(percent::decode_query(key).to_string(), value);
        }
    }
    parameters
}

/// The path and query. They never begin with `//`, so a link cannot leave the dashboard.
impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let segments: Vec<&str> = match &self.view {
            View::Overview | View::Unknown => Vec::new(),
            View::Kinds => ["objects"].into(),
            View::List(resource) => ["objects", resource].into(),
            View::Object(it) => ["objects", &it.resource, &it.namespace, &it.name].into(),
            View::Search => ["search"].into(),
            View::Trace => ["trace"].into(),
            View::History => ["history"].into(),
            View::Sites => ["sites"].into(),
        };

        let segments: Vec<_> =
            segments.into_iter().filter(|it| !it.is_empty()).map(encoded).collect();
        let pairs = self.query.iter().map(|(key, it)| format!("{}={}", encoded(key), encoded(it)));
        let query = pairs.collect::<Vec<_>>().join("&");
        write!(f, "/{}{}{query}", segments.join("/"), if query.is_empty() { "" } else { "?" })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn object_name_cannot_reach_a_subresource() {
        for path in ["/objects/pods/a/b%2Fproxy", "/objects/pods/a/b/proxy", "/objects/pods/../b"] {
            assert_eq!(Location::parse(path, "").view, View::Unknown, "{path}");
        }
        assert_eq!(Location::parse("/", "namespace=a%2Fpods%2Fb%2Fproxy").view, View::Unknown);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn location_round_trips_through_its_url(
            path in "(/objects)?(/[a-z.:%2F<\" é\\\\]{0,6}){0,4}",
            query in "([a-z%&=+#/ ]{1,8}&?){0,4}",
        ) {
            let location = Location::parse(&path, &query);
            let url = location.to_string();
            prop_assert!(!url.starts_with("//") && !url.contains(['"', '<', '\\', ' ', '#']));
            let (path, query) = url.split_once('?').unwrap_or((&url, ""));
            if location.view != View::Unknown {
                prop_assert_eq!(Location::parse(path, query), location);
            }
        }
    }
}
