//! Field specs: the fields that a transformer changes in each kind, and how they are visited.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::{Result, fail};
use crate::field_path::{child, split};
use crate::go;
use crate::id::Gvk;
use crate::record::records;
use crate::resource::Resource;
use crate::yaml::{Kind, Node};

pub(crate) type Visit<'a> = dyn FnMut(&mut Node) -> Result<()> + 'a;

records! {
    struct FieldSpec {
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        path: String = "path",
        create: bool = "create",
    }
}

impl FieldSpec {
    /// A field spec that matches every kind and creates the field if it is missing.
    pub fn created(path: &str) -> Self {
        Self { path: path.into(), create: true, ..Self::default() }
    }

    pub fn gvk(&self) -> Gvk {
        Gvk::new(&self.group, &self.version, &self.kind)
    }

    pub fn applies_to(&self, gvk: &Gvk) -> bool {
        gvk.matches_parts(&self.group, &self.version, &self.kind)
    }

    /// Visits the field if the object has a matching kind. `leaf` is the kind of node to create;
    /// without it nothing is created.
    pub fn visit(
        &self,
        resource: &mut Resource,
        leaf: Option<Kind>,
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        if !self.applies_to(&resource.gvk()) {
            return Ok(());
        }
        self.visit_any_kind(resource, leaf, visit)
    }

    pub fn visit_any_kind(
        &self,
        resource: &mut Resource,
        leaf: Option<Kind>,
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        let steps = split(&self.path, '/')?;
        walk(&mut resource.node, &steps, leaf.filter(|_| self.create), visit).map_err(|error| {
            let path = &self.path;
            let id = resource.unscoped_id();
            error.prefixed(format!("considering field '{path}' of object {id}"))
        })
    }
}

/// Lists on the way are traversed. A step that ends in `[]` is never created.
fn walk(
    node: &mut Node,
    steps: &[String],
    create: Option<Kind>,
    visit: &mut Visit<'_>,
) -> Result<()> {
    let Some((step, rest)) = steps.split_first() else { return visit(node) };
    match node {
        Node::List(items, _) => {
            let walked = items.iter_mut().try_for_each(|item| walk(item, steps, create, visit));
            return walked
                .map_err(|e| e.prefixed(format!("visit traversal on path: {}", go::list(steps))));
        }
        Node::Map(..) => {}
        Node::Scalar(_) => {
            if node.is_null() {
                return Ok(());
            }
            fail!("expected sequence or mapping node");
        }
    }

    let name = step.strip_suffix("[]").unwrap_or(step);
    let is_list = step.ends_with("[]");
    if name.is_empty() {
        fail!("cannot set or create an empty field name");
    }

    let kind = match create {
        _ if is_list => None,
        // Only the last step gets the requested kind.
        Some(_) if !rest.is_empty() => Some(Kind::Map),
        leaf => leaf,
    };
    let field = child(node, name, kind).map_err(|e| e.prefixed(format!("fieldName: {name}")))?;
    let Some(field) = field else { return Ok(()) };

    if field.is_null()
        && let Some(kind) = kind.or(is_list.then_some(Kind::List))
    {
        *field =
            if kind == Kind::Scalar { Node::untagged(field.text()) } else { Node::empty(kind) };
    }

    walk(field, rest, create, visit)
}

/// Adds the specs whose path and kind are not in the list yet.
pub(crate) fn merge_specs(specs: &mut Vec<FieldSpec>, more: &[FieldSpec]) -> Result<()> {
    for new in more {
        match specs.iter().find(|old| old.path == new.path && new.applies_to(&old.gvk())) {
            Some(old) if old.create != new.create => fail!("conflicting fieldspecs"),
            Some(_) => {}
            None => specs.push(new.clone()),
        }
    }
    Ok(())
}
