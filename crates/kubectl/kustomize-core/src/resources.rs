//! An ordered list of objects with distinct identities.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::{Result, fail};
use crate::go;
use crate::id::{Gvk, Id, NO_NAMESPACE};
use crate::kustomization::StringMap;
use crate::openapi::OpenApi;
use crate::origin::ORIGIN;
use crate::resource::{BEHAVIOR, Resource};
use crate::yaml::Node;

/// The objects, and an index by name that keeps lookups from visiting all of them.
///
/// Positions are valid until the next [`Self::all_mut`]. A deleted object keeps its position until
/// then, and no lookup returns it.
#[derive(Clone, Default)]
pub(crate) struct Resources {
    items: Vec<Resource>,
    /// The name, namespace and position of each current and earlier identity. Entries may be stale.
    index: BTreeSet<(String, String, usize)>,
    /// The positions that may have changed since they were indexed.
    unindexed: Vec<usize>,
    /// The positions that may have changed since [`Self::sync_links`].
    unsynced: Vec<usize>,
}

impl Resources {
    pub fn parse(openapi: &OpenApi, text: &str) -> Result<Self> {
        let mut resources = Self::default();
        resources.append(openapi, Resource::parse_all(text)?)?;
        Ok(resources)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Resource> {
        self.items.iter().filter(|resource| !resource.node.is_empty())
    }

    pub fn into_items(mut self) -> Vec<Resource> {
        self.items.retain(|resource| !resource.node.is_empty());
        self.items
    }

    pub fn all_mut(&mut self) -> &mut [Resource] {
        self.items.retain(|resource| !resource.node.is_empty());
        self.index.clear();
        self.unindexed = (0..self.items.len()).collect();
        self.unsynced.clone_from(&self.unindexed);
        &mut self.items
    }

    pub fn get(&self, at: usize) -> &Resource {
        &self.items[at]
    }

    pub fn get_mut(&mut self, at: usize) -> &mut Resource {
        self.unindexed.push(at);
        self.unsynced.push(at);
        &mut self.items[at]
    }

    /// Calls [`Resource::sync_links`] for the objects that may have changed.
    pub fn sync_links(&mut self) {
        self.unsynced.drain(..).for_each(|at| self.items[at].sync_links());
    }

    /// The positions of all objects.
    pub fn positions(&self) -> Vec<usize> {
        (0..self.items.len()).filter(|at| !self.items[*at].node.is_empty()).collect()
    }

    /// The positions of at least the objects that have or had a name. An empty name selects all.
    pub fn named(&mut self, name: &str) -> Vec<usize> {
        if name.is_empty() { self.positions() } else { self.look_up(name, None) }
    }

    /// The positions of at least the objects that have or had an identity.
    fn candidates(&mut self, id: &Id) -> Vec<usize> {
        self.look_up(&id.name, Some(id.effective_namespace()).filter(|it| *it != NO_NAMESPACE))
    }

    fn look_up(&mut self, name: &str, namespace: Option<&str>) -> Vec<usize> {
        for position in self.unindexed.drain(..) {
            let resource = &self.items[position];
            for id in resource.previous_ids().into_iter().chain([resource.unscoped_id()]) {
                let namespace = id.effective_namespace().into();
                self.index.insert((id.name, namespace, position));
            }
        }

        let start = (String::from(name), String::from(namespace.unwrap_or_default()), 0);
        let entries = self.index.range(start..).take_while(|(entry_name, entry_namespace, _)| {
            entry_name == name && namespace.is_none_or(|namespace| entry_namespace == namespace)
        });
        let positions = BTreeSet::from_iter(entries.map(|(_, _, position)| *position));
        positions.into_iter().filter(|position| !self.items[*position].node.is_empty()).collect()
    }

    /// The objects that have this identity now.
    pub fn with_id(&mut self, openapi: &OpenApi, id: &Id) -> Vec<&Resource> {
        let candidates = self.candidates(id).into_iter().map(|at| &self.items[at]);
        candidates.filter(|resource| resource.id(openapi).is_same(id)).collect()
    }

    /// Fails if another object has the identity of the one at a position.
    pub fn check_distinct(&mut self, openapi: &OpenApi, at: usize) -> Result<()> {
        let id = self.items[at].id(openapi);
        if self.with_id(openapi, &id).len() > 1 {
            fail!("may not add resource with an already registered id: {id}");
        }
        Ok(())
    }

    pub fn append(&mut self, openapi: &OpenApi, more: Vec<Resource>) -> Result<()> {
        for resource in more {
            let id = resource.id(openapi);
            if !self.with_id(openapi, &id).is_empty() {
                fail!("may not add resource with an already registered id: {id}");
            }
            self.unindexed.push(self.items.len());
            self.items.push(resource);
        }
        Ok(())
    }

    /// The positions of the objects with a current or earlier identity that has a name and
    /// satisfies a condition.
    pub fn find(
        &mut self,
        openapi: &OpenApi,
        name: &str,
        condition: impl Fn(&Id) -> bool,
    ) -> Vec<usize> {
        let mut found = self.look_up(name, None);
        found.retain(|at| self.items[*at].had_id(openapi, |id| id.name == name && condition(id)));
        found
    }

    /// The positions of the objects that have or had an identity.
    fn find_id(&mut self, openapi: &OpenApi, id: &Id) -> Vec<usize> {
        let mut found = self.candidates(id);
        found.retain(|at| self.items[*at].had_id(openapi, |other| id.is_same(other)));
        found
    }

    pub fn find_patch_target(&mut self, openapi: &OpenApi, id: &Id) -> Result<usize> {
        let count = match self.find_id(openapi, id).as_slice() {
            [at] => return Ok(*at),
            [] => "no",
            _ => "multiple",
        };
        fail!("{count} matches for Id {id}; failed to find unique target for patch {id}")
    }

    /// Adds a generated object, or merges it with or replaces an existing one, by its `behavior`.
    pub fn absorb(&mut self, openapi: &OpenApi, mut new: Resource) -> Result<()> {
        let id = new.id(openapi);
        let mut behaviors = ["create", "merge", "replace"].into_iter();
        let behavior = behaviors.find(|name| new.annotation(BEHAVIOR) == Some(*name));
        let behavior = behavior.unwrap_or("unspecified");

        let matches = self.find_id(openapi, &id);
        match (matches.as_slice(), behavior) {
            ([], "merge" | "replace") => {
                fail!("id {} does not exist; cannot merge or replace", go_syntax(&id))
            }
            ([], _) => return self.append(openapi, Vec::from([new])),
            ([position], "merge" | "replace") => {
                let old = self.get_mut(*position);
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
                let objects = describe(matches.iter().map(|position| &self.items[*position]));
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
