//! Commands that change existing objects or files.
//!
//! `label`, `annotate`, `taint`, `set` and `rollout pause|resume|restart` share one engine:
//! [`Edit::parse`] reads the command line, and [`Edit::apply`] returns the changed object and the
//! patch for it.

pub mod config;
mod config_entries;
mod config_property;
mod env;
pub mod kuberc;
mod metadata;
pub mod rbac;
pub mod rollout;
mod set;
mod taint;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_json_core::{Map, Value};
use knarr_schema_core::Schema;

use crate::cli::Invocation;
use crate::patch::{DiffError, MergeRules, Patch};
use crate::resource::ApiResource;
use crate::syntax::Changes;
use crate::tree::{group_kind, map_at, name, qualified, typed};
use crate::{Error, Result};

pub use env::downward_value;

/// The annotation that `rollout history` shows.
pub const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

const NO_OBJECTS: &str =
    "one or more resources must be specified as <resource> <name> or <resource>/<name>";

/// One change, to be made to any number of objects.
#[derive(Clone, Debug)]
pub struct Edit<'a> {
    /// The arguments that name the objects.
    pub objects: &'a [String],
    flags: &'a Invocation<'a>,
    change: Change,
}

#[derive(Clone, Debug)]
enum Change {
    Labels(Changes),
    Annotations(Changes),
    Taints(taint::Taints),
    Env(env::Env),
    Images(BTreeMap<String, String>),
    /// `limits` and `requests`.
    Resources([(&'static str, Map); 2]),
    Selector(Value),
    ServiceAccount(String),
    Subjects(Vec<Value>),
    Pause,
    Resume,
    Restart(Timestamp),
}

/// The inputs of an edit beside its command line.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances<'a> {
    /// The command's namespace.
    pub namespace: &'a str,
    /// The current time.
    pub now: Timestamp,
    /// All of standard input if `set env` has the argument `-`, and otherwise empty.
    pub stdin: &'a str,
}

/// The result of an edit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The text after the object's name, such as `image updated`.
    pub outcome: &'static str,
    /// Lines for standard output, before the outcome.
    pub notes: Vec<String>,
    /// Lines for standard error.
    pub warnings: Vec<String>,
    /// Problems that do not prevent the patch. The command fails with them at its end.
    pub errors: Vec<String>,
}

/// A changed object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edited {
    /// The object after the change, for `--local` and `--dry-run=client`.
    pub object: Value,
    /// The patch that makes the change.
    pub patch: Patch,
    /// The output.
    pub report: Report,
}

impl<'a> Edit<'a> {
    /// Reads and checks the command line.
    pub fn parse(flags: &'a Invocation<'a>, circumstances: Circumstances<'_>) -> Result<Self> {
        let args = flags.args.as_slice();
        let (objects, change) = match flags.command.path {
            "label" => metadata::parse_labels(flags)?,
            "annotate" => metadata::parse_annotations(flags)?,
            "taint" => taint::parse(flags)?,
            "set env" => env::parse(flags, circumstances.stdin)?,
            "set image" => set::parse_images(flags)?,
            "set resources" => (args, set::parse_resources(flags)?),
            "set selector" => set::parse_selector(flags)?,
            "set serviceaccount" => {
                let (account, objects) = args.split_last().ok_or("serviceaccount is required")?;
                (objects, Change::ServiceAccount(account.clone()))
            }
            "set subject" => (args, set::parse_subjects(flags, circumstances.namespace)?),
            "rollout pause" => (args, Change::Pause),
            "rollout resume" => (args, Change::Resume),
            "rollout restart" => (args, Change::Restart(circumstances.now)),
            _ => return Err(format!("{} edits no object", flags.command.full_name()).into()),
        };

        flags.check_selection()?;
        let is_rollout = flags.command.path.starts_with("rollout");
        Error::when(
            is_rollout && args.is_empty() && !flags.has_files(),
            "required resource not specified",
        )?;

        Ok(Self { objects, flags, change })
    }

    /// Changes one object. `resource` names it in errors, and is `None` with `--local`.
    pub fn apply(
        &self,
        schema: &Schema,
        resource: Option<&ApiResource>,
        object: &Value,
    ) -> Result<Edited> {
        let is_untyped = matches!(self.change, Change::Labels(_) | Change::Annotations(_));
        let normalized =
            |object: &Value| if is_untyped { Ok(object.clone()) } else { typed(schema, object) };

        let mut old = normalized(object)?;
        let mut new = old.clone();
        let mut report = Report::default();
        let changed = self.apply_change(&mut new, &mut report);
        changed.map_err(|error| self.error_with_context(resource, object, error))?;
        record_change_cause(self.flags, &mut new);

        if self.flags.has("resource-version") {
            // Force the resourceVersion into the patch, where it acts as a precondition.
            let version = self.flags.text("resource-version");
            map_at(&mut old, "/metadata").remove("resourceVersion");
            map_at(&mut new, "/metadata").insert("resourceVersion".to_string(), version.into());
        }

        let new = normalized(&new)?;
        if matches!(self.change, Change::Restart(_)) && new == old {
            return Err(format!(
                "failed to create patch for {}: if restart has already been triggered within the \
                 past second, please wait before attempting to trigger another",
                name(object)
            )
            .into());
        }

        let rules = if is_untyped { None } else { MergeRules::builtin(schema, &old) };
        let patch = Patch::between(rules, &old, &new).map_err(|error| match error {
            DiffError::Invalid(message) => message,
            DiffError::Conflict { .. } => unreachable!("only three-way patches have conflicts"),
        })?;
        Ok(Edited { object: new, patch, report })
    }

    fn apply_change(&self, object: &mut Value, report: &mut Report) -> Result<()> {
        let flags = self.flags;
        report.outcome = match &self.change {
            Change::Labels(changes) => metadata::label(flags, changes, object, report)?,
            Change::Annotations(changes) => metadata::annotate(flags, changes, object)?,
            Change::Taints(taints) => taints.apply(flags, object)?,
            Change::Env(env) => env.apply(flags, object, report)?,
            Change::Images(images) => set::images(images, object, report)?,
            Change::Resources(amounts) => set::resources(flags, amounts, object, report)?,
            Change::Selector(selector) => set::selector(selector, object)?,
            Change::ServiceAccount(name) => set::service_account(name, object)?,
            Change::Subjects(subjects) => set::subjects(flags, subjects, object)?,
            Change::Pause => rollout::pause(object)?,
            Change::Resume => rollout::resume(object)?,
            Change::Restart(now) => rollout::restart(object, *now)?,
        };
        Ok(())
    }

    /// Prefixes an error with the object's name. `set` and `rollout` each have their own format.
    fn error_with_context(
        &self,
        resource: Option<&ApiResource>,
        object: &Value,
        error: Error,
    ) -> Error {
        let Error::Message(message) = &error else { return error };
        let (group, kind) = group_kind(object);
        let name = name(object);
        let local_name = || qualified(&kind.to_lowercase(), group);

        match self.flags.command.path.split(' ').next() {
            Some("set") if !matches!(self.change, Change::Selector(_)) => format!(
                "{}/{name} {message}",
                resource.map_or_else(local_name, |it| it.plural.clone())
            )
            .into(),
            Some("rollout") => format!(
                "{} {name:?} {message}",
                resource.map_or_else(local_name, ApiResource::qualified_name)
            )
            .into(),
            _ => error,
        }
    }
}

/// Sets the change cause if `--record` asks for it.
pub fn record_change_cause(flags: &Invocation<'_>, object: &mut Value) {
    if flags.is_on("record") {
        let annotations = map_at(object, "/metadata/annotations");
        annotations.insert(CHANGE_CAUSE.to_string(), flags.change_cause().into());
    }
}
