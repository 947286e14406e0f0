//! `vars`: `$(NAME)` in some fields is replaced with the value of a field of an object.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use crate::context::Context;
use crate::error::{Result, fail};
use crate::field_path::{lookup, split_dotted};
use crate::field_spec::FieldSpec;
use crate::go;
use crate::host::Warning;
use crate::id::{Gvk, Id, or};
use crate::openapi::OpenApi;
use crate::record::records;
use crate::resource::Resource;
use crate::resources::Resources;
use crate::yaml::{Node, Scalar, Style, Tag};

records! {
    struct Var {
        name: String = "name",
        object: Target = "objref",
        field: FieldSelector = "fieldref",
    }

    struct Target {
        api_version: String = "apiVersion",
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        name: String = "name",
        namespace: String = "namespace",
    }

    struct FieldSelector {
        path: String = "fieldPath",
    }
}

impl fmt::Display for Var {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{} {} {{{}}}}}", self.name, self.gvk(), self.field.path)
    }
}

impl Var {
    fn gvk(&self) -> Gvk {
        Gvk::new(&self.object.group, &self.object.version, &self.object.kind)
    }

    fn apply_api_version(&mut self) {
        let Gvk { group, version, .. } = Gvk::from_api_version(&self.object.api_version, "");
        self.object.group = or(&group, &self.object.group).into();
        self.object.version = or(&version, &self.object.version).into();
    }
}

/// The vars of a kustomization and its bases, by name.
#[derive(Default)]
pub(crate) struct Vars(BTreeMap<String, Var>);

impl Vars {
    /// Binds each var to its source object now, because later overlays may rename the object.
    pub fn declare(
        &mut self,
        openapi: &OpenApi,
        vars: &[Var],
        resources: &mut Resources,
    ) -> Result<()> {
        for mut var in vars.iter().cloned() {
            var.apply_api_version();
            let id = Id::new(var.gvk(), &var.object.name, &var.object.namespace);

            let matches = resources.find(openapi, &id.name, |other| {
                let in_namespace = id.namespace.is_empty() || id.is_same_namespace(other);
                id.gvk == other.gvk && in_namespace
            });
            match matches.as_slice() {
                [] => {}
                [position] => resources.get_mut(*position).var_names.push(var.name.clone()),
                _ => fail!(
                    "found {} resId matches for var {var} (unable to disambiguate)",
                    matches.len()
                ),
            }

            var.field.path = or(&var.field.path, "metadata.name").into();
            self.insert(var)?;
        }
        Ok(())
    }

    pub fn merge(&mut self, other: Vars) -> Result<()> {
        other.0.into_values().try_for_each(|var| self.insert(var))
    }

    fn insert(&mut self, var: Var) -> Result<()> {
        if let Some(old) = self.0.insert(var.name.clone(), var) {
            fail!("var '{}' already encountered", old.name);
        }
        Ok(())
    }

    /// Expands `$(NAME)` in the given fields. If no var is declared, `$$` is not unescaped either.
    pub fn expand(
        &self,
        cx: &Context,
        specs: &[FieldSpec],
        resources: &mut Resources,
    ) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }

        let resources = resources.all_mut();
        let mut sources = BTreeMap::new();
        // In reverse, so that the first object with a var's name wins.
        for (position, resource) in resources.iter().enumerate().rev() {
            sources.extend(resource.var_names.iter().map(|name| (name.clone(), position)));
        }

        let mut values = BTreeMap::new();
        for (name, var) in &self.0 {
            let source = sources.get(name).map(|position| &mut resources[*position]);
            values.insert(name.as_str(), value_of(var, source)?);
        }

        let unused = self.0.keys().map(String::as_str).collect();
        let mut expander = Expander { cx, values, unused };
        for resource in resources {
            let gvk = resource.gvk();
            for spec in specs.iter().filter(|spec| spec.applies_to(&gvk)) {
                spec.visit(resource, None, &mut |node| expander.expand_field(node))?;
                resource.sync_links();
            }
        }

        if !expander.unused.is_empty() {
            let names = Vec::from_iter(expander.unused).join(",");
            let text = format!("well-defined vars that were never replaced: {names}");
            cx.host.warn(Warning::Log(text));
        }
        Ok(())
    }
}

/// A var's value; `None` for a list or map, in which case references to the var stay unexpanded.
fn value_of(var: &Var, source: Option<&mut Resource>) -> Result<Option<Scalar>> {
    let Some(resource) = source else {
        fail!("var '{var}' cannot be mapped to a field in the set of known resources");
    };
    let steps = Vec::from_iter(split_dotted(&var.field.path)?.iter().flat_map(|s| split_index(s)));
    let Ok(Some(node)) = lookup(&mut resource.node, &steps, None) else {
        fail!("field specified in var '{var}' not found in corresponding resource");
    };
    let Node::Scalar(Scalar { text, tag, .. }) = node else { return Ok(None) };

    let canonical = match *tag {
        Tag::Int => text.parse::<i64>().ok().map(|number| number.to_string()),
        Tag::Float => text.parse::<f64>().ok().map(go::float),
        Tag::Bool => text.to_lowercase().parse::<bool>().ok().map(|value| value.to_string()),
        _ => return Ok(Some(Scalar::new(text.as_str(), Tag::Str))),
    };
    let Some(text) = canonical else {
        fail!("field specified in var '{var}' not found in corresponding resource");
    };

    let tag = if text.parse::<i64>().is_ok() { Tag::Int } else { *tag };
    Ok(Some(Scalar::new(text, tag)))
}

/// Splits `ports[0]` into `ports` and `0`.
fn split_index(step: &str) -> Vec<String> {
    match step.strip_suffix(']').and_then(|step| step.rsplit_once('[')) {
        Some((field, index)) if index.parse::<usize>().is_ok() => {
            Vec::from([field, index].map(String::from))
        }
        _ => Vec::from([String::from(step)]),
    }
}

struct Expander<'a> {
    cx: &'a Context<'a>,
    values: BTreeMap<&'a str, Option<Scalar>>,
    unused: BTreeSet<&'a str>,
}

impl Expander<'_> {
    fn expand_field(&mut self, node: &mut Node) -> Result<()> {
        match node {
            Node::Scalar(scalar) => self.expand_scalar(scalar),
            Node::List(items, _) => items.iter_mut().try_for_each(|item| match item {
                Node::Scalar(scalar) if scalar.is_string() => self.expand_scalar(scalar),
                _ => fail!("invalid value type expect a string"),
            }),
            Node::Map(entries, _) => entries.iter_mut().try_for_each(|(key, value)| match value {
                _ if !key.is_string() => {
                    fail!("invalid map key: value='{}', tag='{}'", key.text, key.tag.name())
                }
                Node::Scalar(scalar) => self.expand_scalar(scalar),
                _ => Ok(()),
            }),
        }
    }

    /// Expands the vars in a scalar. If it is exactly one reference, it takes the type of the
    /// value.
    fn expand_scalar(&mut self, scalar: &mut Scalar) -> Result<()> {
        if !scalar.is_string() {
            return Ok(());
        }

        let mut out = String::new();
        let mut tag = Tag::Str;
        let mut rest = scalar.text.as_str();
        while let Some((before, after)) = rest.split_once('$') {
            out += before;
            let Some((name, after)) = after.strip_prefix('(').and_then(|r| r.split_once(')'))
            else {
                // Not a reference. `$$` stands for one `$`.
                out.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            };

            match self.values.get(name) {
                Some(Some(value)) => {
                    self.cx.count_copy(value.text.len())?;
                    self.unused.remove(name);
                    out += &value.text;
                    if scalar.text.len() == name.len() + "$()".len() {
                        tag = value.tag;
                    }
                }
                _ => out += &format!("$({name})"),
            }
            rest = after;
        }
        out += rest;

        scalar.tag = tag;
        scalar.style = Style::Plain;
        if out != scalar.text {
            scalar.set_text(out);
        }
        Ok(())
    }
}
