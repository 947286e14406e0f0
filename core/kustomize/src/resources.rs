//! An ordered list of objects with distinct identities.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::{Result, fail};
use crate::go;
use crate::id::{Gvk, Id};
use crate::kustomization::StringMap;
use crate::openapi::OpenApi;
use crate::origin::ORIGIN;
use crate::resource::{BEHAVIOR, Resource};
use crate::yaml::Node;

#[derive(Clone, Default)]
pub(crate) struct Resources {
    pub items: Vec<Resource>,
}

impl Resources {
    pub fn parse(openapi: &OpenApi, text: &str) -> Result<Self> {
        let resources = Self { items: Resource::parse_all(text)? };
        resources.check_distinct(openapi)?;
        Ok(resources)
    }

    pub fn check_distinct(&self, openapi: &OpenApi) -> Result<()> {
        let mut seen = BTreeSet::new();
        for resource in &self.items {
            let id = resource.id(openapi);
            let namespace = String::from(id.effective_namespace());
            if !seen.insert((resource.name(), resource.kind(), resource.api_version(), namespace)) {
                fail!("may not add resource with an already registered id: {id}");
            }
        }
        Ok(())
    }

    /// The objects that have this identity now.
    pub fn with_id(&self, openapi: &OpenApi, id: &Id) -> Vec<&Resource> {
        let named = self.items.iter().filter(|resource| resource.name() == id.name);
        named.filter(|resource| resource.id(openapi).is_same(id)).collect()
    }

    pub fn append(&mut self, openapi: &OpenApi, more: Vec<Resource>) -> Result<()> {
        for resource in more {
            let id = resource.id(openapi);
            if !self.with_id(openapi, &id).is_empty() {
                fail!("may not add resource with an already registered id: {id}");
            }
            self.items.push(resource);
        }
        Ok(())
    }

    /// The positions of the objects with a current or earlier identity that satisfies a condition.
    pub fn find(&self, openapi: &OpenApi, condition: impl Fn(&Id) -> bool) -> Vec<usize> {
        (0..self.items.len()).filter(|at| self.items[*at].had_id(openapi, &condition)).collect()
    }

    pub fn find_patch_target(&self, openapi: &OpenApi, id: &Id) -> Result<usize> {
        let count = match self.find(openapi, |other| id.is_same(other)).as_slice() {
            [at] => return Ok(*at),
            [] => "no",
            _ => "multiple",
        };
        fail!("{count} matches for Id {id}; failed to find unique target for patch {id}")
    }

    pub fn drop_deleted(&mut self) {
        self.items.retain(|resource| !resource.node.is_empty());
    }

    /// Adds a generated object, or merges it with or replaces an existing one, by its `behavior`.
    pub fn absorb(&mut self, openapi: &OpenApi, mut new: Resource) -> Result<()> {
        let id = new.id(openapi);
        let mut behaviors = ["create", "merge", "replace"].into_iter();
        let behavior = behaviors.find(|name| new.annotation(BEHAVIOR) == Some(*name));
        let behavior = behavior.unwrap_or("unspecified");
        let matches = self.find(openapi, |other| id.is_same(other));
        match (matches.as_slice(), behavior) {
            ([], "merge" | "replace") => {
                fail!("id {} does not exist; cannot merge or replace", go_syntax(&id))
            }
            ([], _) => return self.append(openapi, Vec::from([new])),
            ([at], "merge" | "replace") => {
                let old = &mut self.items[*at];
                new.inherit_metadata(old);
                if behavior == "merge" {
                    merge_data(&mut new, old)?;
                }
                *old = new;
            }
            ([_], _) => fail!(
                "id {} exists; can not use behavior: '{behavior}', \
                 behavior must be merge or replace",
                go_syntax(&id)
            ),
            _ => {
                let objects = describe(matches.iter().map(|at| &self.items[*at]));
                fail!("found multiple objects {objects} that could accept merge of {id}")
            }
        }
        Ok(())
    }
}

fn merge_data(new: &mut Resource, old: &Resource) -> Result<()> {
    for field in ["data", "binaryData"] {
        let maps = [&old.node, &new.node].into_iter().filter_map(|node| node.get(field));
        let entries = maps.flat_map(Node::entries);
        let merged: StringMap = entries.map(|(k, v)| (k.text.clone(), v.value().into())).collect();
        new.node.remove(field);
        if !merged.is_empty() {
            new.node.set(field, Node::string_map(&merged));
        }
    }
    old.annotation(ORIGIN).map_or(Ok(()), |origin| new.annotate(ORIGIN, origin))
}

/// Objects as JSON, for an error text.
pub(crate) fn describe<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> String {
    go::list(resources.into_iter().map(|r| go::json(&r.node.to_json().unwrap_or_default())))
}

fn go_syntax(id: &Id) -> String {
    let Gvk { group, version, kind } = &id.gvk;
    let [group, version, kind, name, namespace] =
        [group, version, kind, &id.name, &id.namespace].map(|text| go::quote(text));
    format!(
        "resid.ResId{{Gvk:resid.Gvk{{Group:{group}, Version:{version}, Kind:{kind}, \
         isClusterScoped:{}}}, Name:{name}, Namespace:{namespace}}}",
        id.is_cluster_scoped
    )
}
