//! Moves objects into a namespace, with the subjects of role bindings and other references.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use super::{Config, Transformer};
use crate::context::Context;
use crate::error::{Cause, Result, fail};
use crate::field_path::child;
use crate::field_spec::FieldSpec;
use crate::go;
use crate::loader::Loader;
use crate::openapi::OpenApi;
use crate::resource::{HELM_GENERATED, Resource};
use crate::resources::describe;
use crate::yaml::{Kind, Node, Tag};

pub(super) struct Namespace {
    name: String,
    specs: Vec<FieldSpec>,
    unset_only: bool,
    /// The field and value that select the subjects of a role binding.
    subjects: Option<(&'static str, &'static str)>,
}

pub(super) fn configure(_: &Context, _: &Loader, config: Config) -> Result<Transformer> {
    let mut namespace = Namespace::new(config.metadata.namespace);
    namespace.specs = config.field_specs.unwrap_or_default();
    namespace.unset_only = config.unset_only;
    match config.subjects.as_str() {
        "" | "defaultOnly" => {}
        "allServiceAccounts" => namespace.subjects = Some(("kind", "ServiceAccount")),
        "none" => namespace.subjects = None,
        other => fail!(
            "invalid value {} for setRoleBindingSubjects: must be one of \"defaultOnly\", \
             \"none\" or \"allServiceAccounts\"",
            go::quote(other)
        ),
    }

    Ok(Box::new(move |cx, resources| {
        for position in resources.positions() {
            let resource = resources.get_mut(position);
            // A chart decides the namespaces of its objects.
            if namespace.name.is_empty() || resource.annotation(HELM_GENERATED) == Some("true") {
                continue;
            }

            resource.remember_id(&cx.openapi)?;
            namespace.apply(&cx.openapi, resource)?;

            let id = resource.id(&cx.openapi);
            let with_same_id = resources.with_id(&cx.openapi, &id);
            if with_same_id.len() > 1 {
                fail!("namespace transformation produces ID conflict: {}", describe(with_same_id));
            }
        }
        Ok(())
    }))
}

impl Namespace {
    pub fn new(name: String) -> Self {
        Self { name, specs: Vec::new(), unset_only: false, subjects: Some(("name", "default")) }
    }

    pub fn apply(&self, openapi: &OpenApi, resource: &mut Resource) -> Result<()> {
        if !resource.id(openapi).is_cluster_scoped {
            self.set_field(&FieldSpec::created("metadata/namespace"), resource)?;
        }
        if is_binding(resource.kind()) {
            let result = self.set_subjects(&mut resource.node);
            result
                .map_err(|e| e.prefixed("setting namespace on (cluster)role binding subjects"))?;
        }

        let is_core = resource.api_version() == "v1";
        // Skips the fields that were set above.
        let specs = self.specs.iter().filter(|spec| match spec.path.as_str() {
            "metadata/namespace" => false,
            "metadata/name" => is_core,
            "subjects/namespace" => !is_binding(&spec.kind),
            _ => true,
        });

        for spec in specs {
            self.set_field(spec, resource).map_err(|error| match error.cause {
                Cause::WrongNodeKind => {
                    error.prefixed("namespace field specs must target scalar nodes")
                }
                _ => error.prefixed("namespace transformation failed"),
            })?;
        }
        Ok(())
    }

    fn set_subjects(&self, binding: &mut Node) -> Result<()> {
        let (Some((field, value)), Some(subjects)) = (self.subjects, binding.get_mut("subjects"))
        else {
            return Ok(());
        };

        for subject in subjects.items_mut()? {
            subject.expect_kind(Kind::Map)?;
            if subject.field(field) == value
                && let Some(namespace) = child(subject, "namespace", Some(Kind::Scalar))?
            {
                self.set(namespace)?;
            }
        }
        Ok(())
    }

    fn set_field(&self, spec: &FieldSpec, resource: &mut Resource) -> Result<()> {
        spec.visit(resource, Some(Kind::Scalar), &mut |node| self.set(node))
    }

    fn set(&self, node: &mut Node) -> Result<()> {
        if self.unset_only && !node.value().is_empty() {
            return Ok(());
        }
        node.set_scalar(&self.name, Tag::Str)
    }
}

fn is_binding(kind: &str) -> bool {
    matches!(kind, "RoleBinding" | "ClusterRoleBinding")
}
