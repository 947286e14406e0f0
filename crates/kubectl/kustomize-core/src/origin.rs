//! The annotations of `buildMetadata`: where an object comes from, and what transformed it.

use alloc::string::String;
use alloc::vec::Vec;

use crate::error::Result;
use crate::go;
use crate::record::{Mode, decode_yaml, records};
use crate::repository::Repository;
use crate::resource::Resource;
use crate::yaml::{Kind, Layout, Node};

pub(crate) const ORIGIN: &str = "config.kubernetes.io/origin";
pub(crate) const TRANSFORMATIONS: &str = "alpha.config.kubernetes.io/transformations";

records! {
    struct Origin {
        path: String = "path",
        repository: String = "repo",
        reference: String = "ref",
        configured_in: String = "configuredIn",
        configured_by: PluginId = "configuredBy",
    }

    struct PluginId {
        api_version: String = "apiVersion",
        kind: String = "kind",
        name: String = "name",
        namespace: String = "namespace",
    }
}

impl Origin {
    /// The origin of a file, directory or git URL that is listed here.
    pub fn join(&self, path: &str) -> Origin {
        let Some(Repository { url, path, reference, .. }) = Repository::parse(path) else {
            return Origin { path: go::join(&self.path, path), ..self.clone() };
        };
        Origin { path: go::join("", &path), repository: url, reference, ..Origin::default() }
    }

    /// The origin of a plugin that a field of the kustomization configures.
    pub fn of_built_in(&self, file_name: &str, kind: &str) -> Origin {
        self.join(file_name).of(PluginId {
            api_version: "builtin".into(),
            kind: kind.into(),
            ..PluginId::default()
        })
    }

    /// The origin of a plugin that an object configures, if the object has one.
    pub fn of_plugin(config: &Resource) -> Result<Option<Origin>> {
        let Some(text) = config.annotation(ORIGIN) else { return Ok(None) };
        Ok(Some(decode_yaml::<Origin>(text, Mode::Lenient)?.of(PluginId {
            api_version: config.api_version().into(),
            kind: config.kind().into(),
            name: config.name().into(),
            namespace: config.namespace().into(),
        })))
    }

    pub fn annotate(&self, resource: &mut Resource) -> Result<()> {
        resource.annotate(ORIGIN, &self.to_node().to_text())
    }

    /// Records a transformer on an object, whether or not it changed the object.
    pub fn add_transformation(&self, resource: &mut Resource) {
        resource.edit_annotations(|annotations| {
            let (key, node) = match annotations.contains_key(ORIGIN) {
                true => (TRANSFORMATIONS, Node::List(Vec::from([self.to_node()]), Layout::Block)),
                false => (ORIGIN, self.to_node()),
            };
            annotations.entry(key.into()).or_default().push_str(&node.to_text());
        });
    }

    fn of(self, configured_by: PluginId) -> Origin {
        Origin { path: String::new(), configured_in: self.path, configured_by, ..self }
    }

    fn to_node(&self) -> Node {
        let Origin { path, repository, reference, configured_in, configured_by } = self;
        let PluginId { api_version, kind, name, namespace } = configured_by;
        let mut node = map(
            ["path", "repo", "ref", "configuredIn"],
            [path, repository, reference, configured_in],
        );
        let plugin =
            map(["apiVersion", "kind", "name", "namespace"], [api_version, kind, name, namespace]);
        if !plugin.is_empty() {
            node.set("configuredBy", plugin);
        }
        node
    }
}

fn map(keys: [&str; 4], values: [&String; 4]) -> Node {
    let mut node = Node::empty(Kind::Map);
    for (key, value) in keys.into_iter().zip(values).filter(|(_, value)| !value.is_empty()) {
        node.set(key, Node::string(value.as_str()));
    }
    node
}
