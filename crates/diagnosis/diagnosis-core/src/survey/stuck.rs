//! Scans the remaining kinds: custom objects by their conditions, and built-in ones for a deletion
//! that does not end.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{ObjectKey, encoded};
use knarr_json_core::Value;

use super::sample;
use super::scan::{Scan, is_scanned};
use crate::admission::DEFINITIONS;
use crate::error::DiagnosisError;
use crate::finding::abbreviated_list;
use crate::kinds::{self, MAX_CUSTOM_KINDS, StoredKind};
use crate::{Answer, BRIEF, METADATA, NAMESPACES, Object, conditions, explainer_for};

/// Numerous records that nothing waits for.
const SKIPPED: [&str; 7] =
    ["event", "lease", "endpoints", "endpointslice", "controllerrevision", "ipaddress", "csinode"];

impl<'a> Scan<'a> {
    pub(super) fn add_remaining_kinds(&mut self) {
        let Some(custom) = kinds::custom(self.cluster) else {
            self.survey.unchecked.insert("other kinds (discovery has failed)".into());
            return;
        };

        let mut failures = Vec::new();
        for kind in custom.iter().take(MAX_CUSTOM_KINDS) {
            failures.extend(self.add_custom(kind).err().map(|it| (kind.resource.clone(), it)));
        }
        for kind in kinds::built_in(self.cluster) {
            failures.extend(self.add_built_in(&kind, &custom).err().map(|it| (kind.resource, it)));
        }

        self.add_failures(failures);
        self.add_own_namespace();
    }

    fn add_failures(&mut self, failures: Vec<(String, DiagnosisError)>) {
        let mut forbidden = Vec::new();
        for (resource, error) in failures {
            if matches!(error, DiagnosisError::Forbidden(_)) {
                forbidden.push(resource);
                continue;
            }

            // A definition explains why its objects cannot be read, as by its conversion webhook.
            if let Some(it) = self.cluster.find(DEFINITIONS, "", &resource) {
                self.survey.add((&DEFINITIONS.to_string(), it.kind), &[it.tree], self.cluster);
            }
            self.survey.unchecked.insert(format!("{resource} ({error})"));
        }

        if !forbidden.is_empty() {
            let resources = abbreviated_list(forbidden.iter());
            self.survey.unchecked.insert(format!("{resources} (forbidden)"));
        }
    }

    fn add_own_namespace(&mut self) {
        if self.namespace.is_empty() || !self.selector.is_empty() {
            return;
        }

        let path = NAMESPACES.object_path(&ObjectKey::new("", self.namespace), "");
        if let Some(Answer::Found(tree)) = self.cluster.peek(&path)
            && Object::of(NAMESPACES, tree).is_deleting()
        {
            self.survey.checked += 1;
            self.survey.add(("namespaces", "namespace"), &[tree], self.cluster);
        }
    }

    /// The first page of a kind; empty if it is out of scope, or has been scanned already.
    fn page(&mut self, prefix: &str, kind: &StoredKind) -> Result<Vec<&'a Value>, DiagnosisError> {
        if is_scanned(&kind.resource) || !(kind.is_namespaced || self.namespace.is_empty()) {
            return Ok(Vec::new());
        }

        let limit = self.limits.listed;
        let mut query = format!("limit={limit}&labelSelector={}", encoded(self.selector));
        if kind.resource == "pods" {
            // The other phases have been scanned.
            query.push_str("&fieldSelector=status.phase%3DSucceeded");
        }

        let page = sample::page(prefix, &kind.path(self.namespace, ""), &query, self.cluster)?;
        if page.is_partial {
            self.survey.unchecked.insert(format!("{} beyond the first {limit}", kind.resource));
        }
        Ok(page.objects)
    }

    fn add_custom(&mut self, kind: &StoredKind) -> Result<(), DiagnosisError> {
        let mut objects = self.page(BRIEF, kind)?;
        self.survey.checked += objects.len();

        let has_explainer = explainer_for(&kind.resource).is_some();
        objects.retain(|tree| {
            let object = Object::new(&kind.singular, tree);
            has_explainer || object.is_deleting() || !conditions::of_any_kind(&object).is_empty()
        });

        for tree in self.within_limit(objects, kind) {
            self.survey.add((&kind.resource, &kind.singular), &[tree], self.cluster);
        }
        Ok(())
    }

    /// Reads only metadata at first, because Secrets and definitions are large.
    fn add_built_in(
        &mut self,
        kind: &StoredKind,
        served: &[StoredKind],
    ) -> Result<(), DiagnosisError> {
        if SKIPPED.contains(&kind.singular.as_str()) {
            return Ok(());
        }

        let is_definition = kind.singular == "customresourcedefinition";
        let mut objects = self.page(METADATA, kind)?;
        objects.retain(|tree| {
            let object = Object::new(&kind.singular, tree);
            let is_unserved = is_definition && served.iter().all(|it| it.resource != object.name());
            object.is_deleting() || is_unserved
        });

        for metadata in self.within_limit(objects, kind) {
            let object = Object::new(&kind.singular, metadata);
            match self.cluster.peek(&kind.path(object.namespace(), object.name())) {
                Some(Answer::Found(tree)) => {
                    self.survey.checked += 1;
                    self.survey.add((&kind.resource, &kind.singular), &[tree], self.cluster);
                }
                Some(Answer::Refused(error)) => return Err(error.clone()),
                _ => {}
            }
        }
        Ok(())
    }

    fn within_limit(&mut self, mut objects: Vec<&'a Value>, kind: &StoredKind) -> Vec<&'a Value> {
        let rest = objects.len().saturating_sub(self.limits.explained);
        if rest > 0 {
            self.survey.unchecked.insert(format!("{rest} more {}", kind.resource));
        }
        objects.truncate(self.limits.explained);
        objects
    }
}
