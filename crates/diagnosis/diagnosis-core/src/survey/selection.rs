//! Resolves kubectl's ways to name several objects.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{LabelSelector, ObjectKey, encoded};
use knarr_json_core::Value;
use knarr_views_core::{self as views};

use super::scan::Scan;
use super::{Limits, Survey};
use crate::error::DiagnosisError;
use crate::object::{metadata, non_empty};
use crate::snapshot::or_nothing;
use crate::{Answer, Code, Finding, NAMESPACES, Snapshot, Target, TargetError, facts, items, text};

/// The objects of a survey. Without words or manifests, they are those of the usual kinds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'a> {
    /// `KIND[,KIND] [NAME…]` or `KIND/NAME…`.
    pub words: &'a [String],
    /// The objects of files. Only their kinds, names and namespaces are read.
    pub manifests: &'a [Value],
    /// Empty for all namespaces.
    pub namespace: &'a str,
    /// A label selector; empty for none.
    pub selector: &'a str,
}

impl Selection<'_> {
    /// Diagnoses the objects.
    ///
    /// # Errors
    /// The selection is invalid, or its objects cannot be listed.
    pub fn survey(&self, limits: Limits, cluster: &Snapshot) -> Result<Survey, DiagnosisError> {
        let Self { namespace, selector, .. } = *self;
        // Discards the notes of earlier rounds, in which responses were still missing.
        cluster.missing_facts.take();

        let targets = self.resolved(cluster)?;

        let mut survey = Survey::default();
        let namespace_path = NAMESPACES.object_path(&ObjectKey::new("", namespace), "");
        if !namespace.is_empty()
            && self.manifests.is_empty()
            && cluster.peek(&namespace_path) == Some(&Answer::Absent)
        {
            return Err(format!("namespace {namespace} does not exist").into());
        }

        let is_scan = self.is_scan();
        if is_scan {
            survey = Scan { namespace, selector, limits, cluster, survey }.run()?;
        }
        for target in targets {
            match target.name.is_empty() {
                true => self.add_kind(&mut survey, &target, limits, cluster)?,
                false => add_object(&mut survey, &target, self.words.is_empty(), cluster)?,
            }
        }

        if survey.checked == 0 && !selector.is_empty() {
            return Err(format!("no object matches the selector {selector}").into());
        }

        survey.merge_repeats();

        // A scan names the kinds that it may not read.
        let refusals = cluster.take_refusals();
        if !is_scan {
            survey.unchecked.extend(refusals);
        }
        survey.unchecked.extend(facts::unchecked(cluster));
        Ok(survey)
    }

    /// Diagnoses the objects of one of the usual kinds, without inspecting healthy Pods.
    ///
    /// # Errors
    /// Its objects cannot be listed.
    pub fn scan_kind(
        &self,
        resource: &str,
        limits: Limits,
        cluster: &Snapshot,
    ) -> Result<Survey, DiagnosisError> {
        let Self { namespace, selector, .. } = *self;
        Scan { namespace, selector, limits, cluster, survey: Survey::default() }.run_for(resource)
    }

    /// Whether it stands for the usual kinds.
    pub(crate) fn is_scan(&self) -> bool {
        self.words.is_empty() && self.manifests.is_empty()
    }

    /// The objects and kinds of the words and manifests.
    pub(crate) fn resolved(&self, cluster: &Snapshot) -> Result<Vec<Target>, DiagnosisError> {
        let wanted = LabelSelector::parse(self.selector);
        self.targets(&wanted.map_err(|error| format!("invalid selector: {error}"))?, cluster)
    }

    /// The kind and name of each argument. The name of a whole kind is empty.
    fn names(&self) -> Result<Vec<(&str, &str)>, DiagnosisError> {
        let form = "expected KIND/NAME…, or KIND[,KIND] [NAME…], such as deploy/web svc/web";
        let pairs: Vec<(&str, &str)> = match self.words {
            [] => Vec::new(),
            [first, ..] if first.contains('/') => {
                let pairs = self
                    .words
                    .iter()
                    .map(|it| it.split_once('/').filter(|(_, name)| !name.is_empty()));
                pairs.collect::<Option<_>>().ok_or(form)?
            }
            [kinds] => kinds.split(',').map(|kind| (kind, "")).collect(),
            [_, names @ ..] if names.iter().any(|name| name.is_empty() || name.contains('/')) => {
                return Err(form.into());
            }
            [kinds, names @ ..] => kinds
                .split(',')
                .flat_map(|kind| names.iter().map(move |name| (kind, name.as_str())))
                .collect(),
        };

        match pairs.iter().any(|(_, name)| !name.is_empty()) {
            true if !self.selector.is_empty() => Err("give names or a selector, not both".into()),
            true if self.namespace.is_empty() => {
                Err("a name needs its namespace: use -n, not -A".into())
            }
            _ => Ok(pairs),
        }
    }

    /// The objects and kinds that the words name.
    ///
    /// # Errors
    /// The words are invalid, or name an unknown kind.
    pub fn named(&self, cluster: &Snapshot) -> Result<Vec<Target>, DiagnosisError> {
        Self { manifests: &[], ..*self }.targets(&LabelSelector::default(), cluster)
    }

    fn targets(
        &self,
        wanted: &LabelSelector,
        cluster: &Snapshot,
    ) -> Result<Vec<Target>, DiagnosisError> {
        let named =
            self.names()?.into_iter().map(|(kind, name)| (kind.to_string(), self.namespace, name));

        let manifests = self.manifests.iter().filter(|it| wanted.matches(metadata(it).labels()));
        let listed = manifests.map(|it| {
            let group =
                views::Object(it).api_version().split_once('/').map_or("v1", |(group, _)| group);
            let namespace = non_empty(metadata(it).namespace()).unwrap_or(self.namespace);
            (format!("{}.{group}", views::Object(it).kind()), namespace, metadata(it).name())
        });

        let targets = named.chain(listed).map(|(kind, namespace, name)| {
            Target::find(&kind, namespace, name, cluster)
                .ok_or_else(|| TargetError::Kind(kind).to_string().into())
        });
        targets.collect()
    }

    fn add_kind(
        &self,
        survey: &mut Survey,
        kind: &Target,
        limits: Limits,
        cluster: &Snapshot,
    ) -> Result<(), DiagnosisError> {
        let selector = Some(self.selector).filter(|it| !it.is_empty());
        let selector =
            selector.map(|it| format!("labelSelector={}&", encoded(it))).unwrap_or_default();
        let limit = 4 * limits.explained;
        let path = format!("{}?{selector}limit={limit}", kind.path.trim_end_matches('/'));
        let list = or_nothing(cluster.try_read(&path).map(Some))?.unwrap_or(&Value::Null);

        for tree in items(list, "/items") {
            survey.checked += 1;
            survey.add((&kind.resource, &kind.kind), &[tree], cluster);
        }

        let is_partial = !text(list, "/metadata/continue").is_empty();
        if is_partial {
            survey.unchecked.insert(format!("{} beyond the first {limit}", kind.resource));
        }
        Ok(())
    }
}

fn add_object(
    survey: &mut Survey,
    target: &Target,
    is_manifest: bool,
    cluster: &Snapshot,
) -> Result<(), DiagnosisError> {
    survey.checked += 1;
    match cluster.read(&target.path) {
        None => {}
        // The objects in a file's Namespace have their own entries.
        Some(Answer::Found(_)) if is_manifest && target.resource == "namespaces" => {}
        Some(Answer::Found(tree)) => survey.add((&target.resource, &target.kind), &[tree], cluster),
        Some(Answer::Refused(error)) => return Err(error.clone()),
        Some(Answer::Absent) => {
            let finding = Finding::new(Code::ObjectNotFound, target.absent(cluster));
            let object = target.reference();
            survey.add_finding(&finding.about(object.clone()), &target.resource, &[object], None);
        }
    }
    Ok(())
}
