//! Translates the arguments of `knarr store log`, `show` and `diff` to storage keys.
//!
//! An argument names objects as kubectl does (`deploy/web`), or is a path under `/registry/`
//! (`services/specs/default/web`).

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::Catalog;
use knarr_json_core::Value;

use crate::object::strings;
use crate::target::{built_in, is_kind};
use crate::{items, text};

const REGISTRY: &str = "/registry/";

/// A key of the store, or a prefix if it ends in `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreKey {
    /// The absolute key.
    pub key: String,
    /// The argument's first segment, if it is neither a kind nor a known part of a key.
    pub unknown_kind: Option<String>,
}

/// Where the objects of a kind are stored.
struct Location {
    prefix: String,
    is_namespaced: bool,
}

/// Resolves arguments. `namespace` is that of `--namespace`. `definitions` returns the stored
/// CustomResourceDefinitions, and is called only for a name that is not built in.
pub fn store_keys(
    arguments: &[String],
    namespace: Option<&str>,
    definitions: impl Fn() -> Vec<Value>,
) -> Vec<StoreKey> {
    let catalog = Catalog::storable();
    let locate = |word: &str| match built_in(&catalog, word) {
        Some(kind) => Some(Location { prefix: kind.prefix(), is_namespaced: kind.namespaced() }),
        None => definitions().iter().find_map(|definition| custom(word, definition)),
    };
    let resolve = |argument: &String| resolve_argument(argument, namespace, &catalog, &locate);

    match arguments {
        // kubectl's `KIND NAME…`.
        [kind, names @ ..]
            if !names.is_empty()
                && !arguments.iter().any(|it| it.contains('/'))
                && locate(kind).is_some() =>
        {
            names.iter().map(|name| resolve(&format!("{kind}/{name}"))).collect()
        }
        _ => arguments.iter().map(resolve).collect(),
    }
}

fn resolve_argument(
    argument: &str,
    namespace: Option<&str>,
    catalog: &Catalog,
    locate: &dyn Fn(&str) -> Option<Location>,
) -> StoreKey {
    let known = |key| StoreKey { key, unknown_kind: None };
    if argument.starts_with('/') {
        return known(argument.to_string());
    }

    let (first, rest) = argument.split_once('/').unwrap_or((argument, ""));
    let literal = format!("{REGISTRY}{argument}");
    let folder = format!("{REGISTRY}{first}/");

    // The key prefix `services/` holds both Services and Endpoints.
    let is_shared = argument == "services/";
    let is_stored = |prefix: String| prefix.starts_with(&folder) && literal.starts_with(&prefix);
    if is_shared || (first == "services" && catalog.kinds().any(|it| is_stored(it.prefix()))) {
        return known(literal);
    }

    if let Some(location) = locate(first) {
        // `pods/` is a key prefix, and so covers all namespaces.
        let namespace = if literal == folder { None } else { namespace };
        return known(location.key(rest, namespace));
    }

    let is_folder = catalog.kinds().any(|kind| kind.prefix().starts_with(&folder));
    let group = first.split_once('.').map_or("", |(_, group)| group);
    let is_unknown = !is_folder && matches!(group, "" | "apps" | "batch" | "networking.k8s.io");
    StoreKey { key: literal, unknown_kind: is_unknown.then(|| first.to_string()) }
}

impl Location {
    /// The storage key for `NAME`, `NAMESPACE/NAME` or `NAMESPACE/`; the kind's prefix if empty.
    fn key(&self, rest: &str, namespace: Option<&str>) -> String {
        let prefix = &self.prefix;
        match namespace {
            _ if !self.is_namespaced || rest.contains('/') => format!("{prefix}{rest}"),
            None if rest.is_empty() => prefix.clone(),
            _ => format!("{prefix}{}/{rest}", namespace.unwrap_or("default")),
        }
    }
}

fn custom(word: &str, definition: &Value) -> Option<Location> {
    let spec = &definition["spec"];
    let group = text(spec, "/group");
    let plural = text(spec, "/names/plural");
    let is_named = items(spec, "/versions").any(|version| {
        let names = [plural, text(spec, "/names/singular"), text(spec, "/names/kind")];
        let names = names.into_iter().chain(strings(spec, "/names/shortNames"));
        is_kind(word, names, text(version, "/name"), group)
    });
    let is_namespaced = spec["scope"] == "Namespaced";
    is_named.then(|| Location { prefix: format!("{REGISTRY}{group}/{plural}/"), is_namespaced })
}
