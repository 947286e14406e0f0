//! Updates name references to objects that were renamed.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::error::{Error, Result, fail};
use crate::field_config::NameReference;
use crate::id::{Gvk, Id, NO_NAMESPACE};
use crate::openapi::OpenApi;
use crate::resource::{PREFIXES, Resource, SUFFIXES};
use crate::resources::Resources;
use crate::yaml::{Kind, Node, Tag, to_yaml};

pub(crate) fn update_references(
    openapi: &OpenApi,
    references: &[NameReference],
    resources: &mut Resources,
) -> Result<()> {
    let resources = resources.all_mut();
    let objects = resources.iter().enumerate();
    let objects = Vec::from_iter(
        objects.map(|(position, resource)| Object::new(openapi, position, resource)),
    );

    let mut by_old_name = Index::default();
    let mut by_original_namespace = Index::default();
    for object in &objects {
        object.previous.iter().for_each(|id| by_old_name.insert(&id.name, object));
        by_original_namespace.insert(object.original().effective_namespace(), object);
    }

    for object in &objects {
        let resource = &mut resources[object.position];
        let mut referrer = Referrer {
            object,
            by_old_name: &by_old_name,
            by_original_namespace: &by_original_namespace,
            scopes: visible_scopes(resource, &object.id)?,
            ambiguous: Vec::new(),
        };
        if let Err(error) = referrer.update(resource, references) {
            return Err(with_details(error, resources, object.position, &referrer.ambiguous));
        }
    }
    Ok(())
}

/// Objects by a key, and then by their scope: the namespace as written, or [`NO_NAMESPACE`].
#[derive(Default)]
struct Index<'a>(BTreeMap<&'a str, BTreeMap<&'a str, Vec<&'a Object>>>);

impl<'a> Index<'a> {
    fn insert(&mut self, key: &'a str, object: &'a Object) {
        let scope = if object.id.is_cluster_scoped { NO_NAMESPACE } else { &object.id.namespace };
        let objects = self.0.entry(key).or_default().entry(scope).or_default();
        if objects.last().is_none_or(|last| last.position != object.position) {
            objects.push(object);
        }
    }

    /// The objects with a key in some scopes, or in all.
    fn get<'s>(
        &'s self,
        key: &str,
        scopes: Option<&'s BTreeSet<String>>,
    ) -> Box<dyn Iterator<Item = &'a Object> + 's> {
        let Some(by_scope) = self.0.get(key) else { return Box::new(core::iter::empty()) };

        // Iterate over the smaller of the two collections.
        if let Some(scopes) = scopes
            && scopes.len() < by_scope.len()
        {
            let visible = scopes.iter().filter_map(move |scope| by_scope.get(scope.as_str()));
            return Box::new(visible.flatten().copied());
        }

        let visible = by_scope
            .iter()
            .filter(move |&(scope, _)| scopes.is_none_or(|scopes| scopes.contains(*scope)));
        Box::new(visible.flat_map(|(_, objects)| objects).copied())
    }
}

/// The names that an object has had.
struct Object {
    position: usize,
    id: Id,
    previous: Vec<Id>,
    /// The prefixes and the suffixes, the innermost first.
    affixes: [Vec<String>; 2],
}

impl Object {
    fn new(openapi: &OpenApi, position: usize, resource: &Resource) -> Self {
        let affixes = [PREFIXES, SUFFIXES].map(|k| resource.history(k).map(String::from).collect());
        Self { position, id: resource.id(openapi), previous: resource.previous_ids(), affixes }
    }

    fn original(&self) -> &Id {
        self.previous.first().unwrap_or(&self.id)
    }

    fn was(&self, gvk: &Gvk) -> bool {
        self.previous.iter().any(|id| id.gvk.matches(gvk))
    }

    /// Whether the outer prefixes and suffixes agree, as far as both objects have them.
    fn has_compatible_affixes(&self, other: &Object) -> bool {
        let mut pairs = self.affixes.iter().zip(&other.affixes);
        pairs.all(|(a, b)| a.ends_with(b) || b.ends_with(a))
    }

    fn has_same_affix_kinds(&self, other: &Object) -> bool {
        self.affixes.iter().zip(&other.affixes).all(|(a, b)| a.is_empty() == b.is_empty())
    }
}

/// The scopes that an object can refer to; `None` for all.
fn visible_scopes(resource: &Resource, id: &Id) -> Result<Option<BTreeSet<String>>> {
    let mut scopes = subject_namespaces(resource, id)?;
    scopes.extend([NO_NAMESPACE, id.effective_namespace()].map(String::from));
    scopes.extend((id.effective_namespace() == "default").then(String::new));
    Ok((!id.is_cluster_scoped).then_some(scopes))
}

/// The namespaces of the service accounts that a RoleBinding names.
fn subject_namespaces(resource: &Resource, id: &Id) -> Result<BTreeSet<String>> {
    let subjects = resource.node.get("subjects").filter(|_| resource.kind() == "RoleBinding");
    let accounts = subjects.into_iter().flat_map(Node::items);
    let accounts = accounts.filter(|subject| subject.field("kind") == "ServiceAccount");
    let text = |namespace: &Node| match namespace {
        Node::Scalar(scalar) if scalar.is_string() => Ok(scalar.text.clone()),
        _ => fail!("Invalid Input: namespace is blank for resource \"{id}\"\n"),
    };
    accounts.filter_map(|subject| subject.get("namespace")).map(text).collect()
}

struct Referrer<'a> {
    object: &'a Object,
    by_old_name: &'a Index<'a>,
    by_original_namespace: &'a Index<'a>,
    scopes: Option<BTreeSet<String>>,
    /// The indexes of the candidates that made the last reference ambiguous.
    ambiguous: Vec<usize>,
}

impl<'a> Referrer<'a> {
    fn update(&mut self, resource: &mut Resource, references: &[NameReference]) -> Result<()> {
        let object = self.object;
        for reference in references {
            for spec in reference.referrers.iter().filter(|s| s.applies_to(&object.original().gvk))
            {
                let mut kinds = Vec::from([reference.gvk()]);
                if spec.path.ends_with("roleRef/name") {
                    kinds.extend(role_kind(&resource.node));
                }

                let result = spec.visit_any_kind(resource, None, &mut |node| match node {
                    Node::List(items, _) => {
                        items.iter_mut().try_for_each(|item| self.set(item, &kinds))
                    }
                    _ => self.set(node, &kinds),
                });
                result.map_err(|error| {
                    let path = &spec.path;
                    let id = &object.id;
                    error.prefixed(format!("updating name reference in '{path}' field of '{id}'"))
                })?;
            }
        }

        resource.sync_links();
        Ok(())
    }

    fn set(&mut self, node: &mut Node, kinds: &[Gvk]) -> Result<()> {
        match node.kind() {
            _ if node.is_null() => Ok(()),
            Kind::Map => self.set_name_and_namespace(node, kinds),
            Kind::List => fail!("a reference is expected to be either a string or a map of string"),
            Kind::Scalar => {
                let candidates = self.candidates(node.text(), kinds);
                match self.select(candidates, |a, b| a.name == b.name)? {
                    Some(id) if id.name != node.text() => node.set_scalar(&id.name, Tag::Untagged),
                    _ => Ok(()),
                }
            }
        }
    }

    fn set_name_and_namespace(&mut self, node: &mut Node, kinds: &[Gvk]) -> Result<()> {
        let Some(name) = node.get("name").map(Node::text) else {
            fail!("path config error; no 'name' field in node");
        };

        let mut candidates = self.candidates(name, kinds);
        if let Some(namespace) = node.get("namespace").map(Node::text) {
            // The reference's namespace is compared with the original ones, if any object started
            // in it.
            let is_in_namespace =
                |id: &Id| id.effective_namespace() == namespace && namespace != NO_NAMESPACE;
            let is_original =
                self.by_original_namespace.get(namespace, self.scopes.as_ref()).next().is_some();
            candidates.retain(|object| {
                is_in_namespace(if is_original { object.original() } else { &object.id })
            });
        }

        let selected =
            self.select(candidates, |a, b| a.name == b.name && a.namespace == b.namespace)?;
        if let Some(id) = selected {
            node.set("name", Node::untagged(&id.name));
            if !id.namespace.is_empty() {
                node.set("namespace", Node::untagged(&id.namespace));
            }
        }
        Ok(())
    }

    fn shares_scope(&self, other: &Object) -> bool {
        let id = &self.object.id;
        id.is_cluster_scoped || other.id.is_cluster_scoped || id.is_same_namespace(&other.id)
    }

    /// Of the namespaces of a RoleBinding's subjects, only the service accounts count.
    fn candidates(&self, old_name: &str, kinds: &[Gvk]) -> Vec<&'a Object> {
        let mut candidates = Vec::from_iter(self.by_old_name.get(old_name, self.scopes.as_ref()));
        candidates.retain(|other| {
            let is_visible = self.shares_scope(other) || other.id.gvk.kind == "ServiceAccount";
            is_visible && kinds.iter().all(|gvk| other.was(gvk))
        });
        candidates.sort_by_key(|other| other.position);
        candidates
    }

    /// Selects the object that a reference names, preferring those from the referrer's overlays.
    fn select(
        &mut self,
        mut candidates: Vec<&'a Object>,
        is_equivalent: fn(&Id, &Id) -> bool,
    ) -> Result<Option<&'a Id>> {
        for condition in [Object::has_compatible_affixes, Object::has_same_affix_kinds] {
            if candidates.len() > 1 {
                candidates.retain(|other| condition(other, self.object));
            }
        }

        let Some(first) = candidates.first().copied() else { return Ok(None) };
        if candidates.iter().all(|other| is_equivalent(&first.id, &other.id)) {
            return Ok(Some(&first.id));
        }

        self.ambiguous = candidates.iter().map(|other| other.position).collect();
        let ids = Vec::from_iter(candidates.iter().map(|other| other.id.to_string()));
        fail!("found multiple possible referrals: {}\n", ids.join(", "))
    }
}

fn role_kind(binding: &Node) -> Option<Gvk> {
    let role = binding.get("roleRef")?;
    Some(Gvk::new(role.get("apiGroup")?.text(), "", role.get("kind")?.text()))
}

fn with_details(
    mut error: Error,
    resources: &[Resource],
    referrer: usize,
    ambiguous: &[usize],
) -> Error {
    let yaml = |position: usize| to_yaml(&resources[position].node.to_json().unwrap_or_default());
    if !ambiguous.is_empty() {
        error.message += "\n**** Too many possible referral targets to referrer:\n";
        error.message += &(yaml(referrer) + "\n");
    }
    for (number, position) in ambiguous.iter().enumerate() {
        error.message += &format!("--- possible referral {number}:\n{}\n", yaml(*position));
    }
    error
}
