//! `--prune`: finds and deletes the applied objects that the files no longer have.

use std::collections::BTreeSet;

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::patch::last_applied;
use knarr_kubectl_core::prune::{ApplySet, Extent, PARENT_TYPE, allowlist};
use knarr_kubectl_core::resource::{ApiResource, Target};
use knarr_kubectl_core::{Error, Result};

use crate::api::Request;
use crate::console;
use crate::output::Output;
use crate::selection::Info;
use crate::writer::{Ownership, Writer};

pub(super) struct Pruner<'a> {
    writer: Writer<'a>,
    set: Option<ApplySet<'a>>,
    resources: Vec<&'a ApiResource>,
    /// The scope to search.
    searched: Extent,
    /// The namespaces of the applied objects.
    applied: Extent,
    applied_uids: BTreeSet<String>,
}

impl<'a> Pruner<'a> {
    /// Creates a pruner, which finds nothing without `--prune`.
    pub(super) fn new(writer: Writer<'a>) -> Result<Self> {
        let cx = writer.cx;
        let mut searched = Extent::default();
        let set =
            cx.flags.given("applyset").map(|parent| apply_set(&writer, parent)).transpose()?;
        let resources = match cx.flags.is_on("prune") && set.is_none() {
            true => cx.resolve(|mapper, _| allowlist(mapper, cx.flags.list("prune-allowlist")))?,
            false => Vec::new(),
        };

        let namespace = cx.namespace()?;
        searched.namespaces.extend(namespace.is_explicit.then(|| namespace.name.clone()));

        Ok(Self {
            writer,
            set,
            resources,
            searched,
            applied: Extent::default(),
            applied_uids: BTreeSet::new(),
        })
    }

    /// Makes the objects members of the ApplySet. The parent records them before they are applied,
    /// so that a later run finds them even if this one is interrupted.
    pub(super) fn prepare(&mut self, infos: &mut [Info<'a>]) -> Result<()> {
        let Some(set) = &self.set else { return Ok(()) };
        let cx = self.writer.cx;
        self.searched = match cx.find(&set.parent)? {
            Some(parent) => set.recorded(&parent)?,
            None if set.parent.resource.group.is_empty() => Extent::default(),
            None => {
                return Err(
                    "custom resource ApplySet parents cannot be created automatically".into()
                );
            }
        };

        for info in infos {
            set.adopt(&mut info.object)?;
            self.searched.add(&info.target);
        }

        self.resources = cx.resolve(|mapper, _| self.searched.resources(mapper))?;
        self.record(&self.searched)
    }

    fn record(&self, extent: &Extent) -> Result<()> {
        let Some(set) = self.set.as_ref().filter(|_| !self.writer.is_local()) else {
            return Ok(());
        };
        let mut writer = self.writer;
        let parent = set.parent_object(extent, self.writer.cx.version);
        writer.manager = "kubectl-applyset";
        let applied = writer.apply(&set.parent, &parent, Ownership::Force);
        applied.map(drop).map_err(|error| error.context("failed to update ApplySet"))
    }

    /// Records an applied object, so that it is not pruned.
    pub(super) fn mark_applied(&mut self, target: &Target<'_>, object: &Value) {
        self.searched.add(target);
        self.applied.add(target);
        self.applied_uids.insert(text(object, "/metadata/uid").to_owned());
    }

    /// The objects to delete.
    pub(super) fn find(&self) -> Result<Vec<Info<'a>>> {
        let cx = self.writer.cx;
        let mut obsolete = Vec::new();
        let selector = self
            .set
            .as_ref()
            .map_or_else(|| cx.flags.text("selector").to_owned(), ApplySet::selector);

        // The empty namespace stands for the cluster-scoped resources.
        for namespace in self.searched.namespaces.iter().map(String::as_str).chain([""]) {
            for resource in
                self.resources.iter().filter(|it| it.is_namespaced != namespace.is_empty())
            {
                let listed = cx.list(
                    &Request::get(resource.path(namespace)).param("labelSelector", &selector),
                );
                let mut objects = listed.map_err(|it| {
                    it.context(format!("error pruning {}", resource.qualified_name()))
                })?;

                objects.retain(|it| self.set.is_some() || last_applied(it).is_some());
                objects.retain(|it| !self.applied_uids.contains(text(it, "/metadata/uid")));
                obsolete.extend(objects.into_iter().map(|object| Info::listed(resource, object)));
            }
        }
        Ok(obsolete)
    }

    pub(super) fn prune(&self, output: &mut Output<'_>) -> Result<()> {
        let writer = &self.writer;
        let flags = self.writer.cx.flags;
        if !flags.is_on("prune") {
            return Ok(());
        }

        if self.set.is_none() && !flags.is_set("prune-allowlist") {
            console::note(
                "Warning: without --prune-allowlist, --prune also deletes Namespaces and \
                 PersistentVolumes, whatever --namespace is.",
            );
        }

        let options = writer.delete_options(flags.integer("grace-period"))?;
        for info in self.find()? {
            if !writer.is_local() {
                writer.delete(&info.target, &options)?;
            }
            output.print(info.object, "pruned")?;
        }
        self.record(&self.applied)
    }
}

fn apply_set<'a>(writer: &Writer<'a>, reference: &str) -> Result<ApplySet<'a>> {
    let cx = writer.cx;
    let (kind, name) = reference.split_once('/').unwrap_or(("secrets", reference));
    let invalid = format!("invalid parent reference {reference:?}");
    Error::when(name.is_empty(), &format!("{invalid}: name cannot be blank"))?;

    let parent = cx.target(&format!("{kind}/{name}")).map_err(|error| error.context(&invalid))?;
    let resource = parent.resource;
    let problem = "namespace is required to use namespace-scoped ApplySet";
    Error::when(resource.is_namespaced && !cx.namespace()?.is_explicit, problem)?;

    let name = resource.qualified_name();
    if !matches!(name.as_str(), "secrets" | "configmaps") {
        let definition = cx.find(&cx.target(&format!("customresourcedefinitions/{name}"))?)?;
        let subject =
            format!("{}/{}, Resource={}", resource.group, resource.version, resource.plural);
        let is_allowed =
            definition.is_some_and(|it| it["metadata"]["labels"].get(PARENT_TYPE).is_some());
        Error::when(
            !is_allowed,
            &format!("resource {subject:?} is not permitted as an ApplySet parent"),
        )?;
    }
    Ok(ApplySet::new(parent))
}
