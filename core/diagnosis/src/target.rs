//! Resolves an argument such as `deploy/web` to an object.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;

use knarr_api_core::{Catalog, Resource, encoded};
use serde_json::Value;

use crate::{Object, Snapshot};

const DEFINITIONS: Resource = Resource::new("apiextensions.k8s.io/v1", "customresourcedefinitions");

/// The object to explain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The kind's singular name: `pod`.
    pub kind: String,
    /// Plural and group: `deployments.apps`.
    pub resource: String,
    /// Its name.
    pub name: String,
    /// Its API path.
    pub path: String,
}

/// Why the arguments do not identify an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetError {
    /// The arguments are not `KIND/NAME`.
    Form,
    /// The kind does not exist, or is not known yet: see [`Snapshot::take_missing`].
    Kind(String),
}

impl core::error::Error for TargetError {}

impl fmt::Display for TargetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Form => f.write_str("expected KIND/NAME or KIND NAME, such as pod/web"),
            Self::Kind(word) => write!(f, "the server doesn't have a resource type {word:?}"),
        }
    }
}

impl Target {
    /// Resolves the kind by any name that kubectl accepts: plural, singular, short or with its
    /// group.
    ///
    /// # Errors
    /// [`TargetError`].
    pub fn parse(
        words: &[String],
        namespace: &str,
        cluster: &Snapshot,
    ) -> Result<Self, TargetError> {
        let (kind, name) = match words {
            [one] => one.split_once('/').ok_or(TargetError::Form)?,
            [kind, name] => (kind.as_str(), name.as_str()),
            _ => return Err(TargetError::Form),
        };
        if kind.is_empty() || name.is_empty() {
            return Err(TargetError::Form);
        }
        let word = kind.to_lowercase();
        built_in(&word, namespace, name)
            .or_else(|| custom(&word, namespace, name, cluster))
            .ok_or_else(|| TargetError::Kind(kind.to_string()))
    }
}

fn built_in(word: &str, namespace: &str, name: &str) -> Option<Target> {
    let catalog = Catalog::builtin();
    let kind = catalog.kinds().find(|kind| {
        let full = kind.group_resource().to_string();
        let names = [&kind.plural, &kind.singular, &full];
        names.into_iter().chain(&kind.short_names).any(|known| known == word)
    })?;
    let kind = catalog.preferred(kind.group_resource())?;
    let namespace = if kind.namespaced() { namespace } else { "" };
    Some(Target {
        kind: kind.singular.clone(),
        resource: kind.group_resource().to_string(),
        name: name.to_string(),
        path: path(&kind.api_version(), &kind.plural, namespace, name),
    })
}

fn custom(word: &str, namespace: &str, name: &str, cluster: &Snapshot) -> Option<Target> {
    let definitions = cluster.list(DEFINITIONS, "").map(|tree| Object::new("", tree));
    let mut named = definitions.filter(|definition| {
        let names = ["/spec/names/plural", "/spec/names/singular", "/metadata/name"];
        let short = definition.list("/spec/names/shortNames").filter_map(Value::as_str);
        names.map(|at| definition.text(at)).into_iter().chain(short).any(|known| known == word)
    });
    let definition = named.next()?;
    let served = definition.list("/spec/versions").find(|version| version["served"] == true)?;
    let group = definition.text("/spec/group");
    let api_version = format!("{group}/{}", crate::text(served, "/name"));
    let namespaced = definition.text("/spec/scope") == "Namespaced";
    let namespace = if namespaced { namespace } else { "" };
    Some(Target {
        kind: definition.text("/spec/names/singular").to_string(),
        resource: definition.name().to_string(),
        name: name.to_string(),
        path: path(&api_version, definition.text("/spec/names/plural"), namespace, name),
    })
}

fn path(api_version: &str, plural: &str, namespace: &str, name: &str) -> String {
    let root = if api_version.contains('/') { "apis" } else { "api" };
    let name = encoded(name);
    match namespace {
        "" => format!("/{root}/{api_version}/{plural}/{name}"),
        namespace => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}/{name}"),
    }
}
