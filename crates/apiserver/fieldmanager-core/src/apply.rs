//! Server-side apply: merges a configuration, detects conflicts, and prunes fields that are no
//! longer applied.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_schema_core::Shape;

use crate::compare::{fields_of, is_within, name_members};
use crate::managers::{self, Entry};
use crate::set::{self, Node};
use crate::typed::Type;
use crate::{FieldManager, last_applied, merge, set_managed_fields, strip, validate};

/// The manager of the fields that an object had before its first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The manager whose users migrate from client-side apply.
const KUBECTL: &str = "kubectl";

/// How an apply handles conflicts with other managers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Conflicts fail the request.
    Fail,
    /// Conflicting fields are taken from their managers.
    Force,
}

/// Why a configuration was not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It changes fields that other managers own.
    Conflicts(Vec<Conflict>),
    /// The configuration is invalid for this object.
    BadRequest(String),
    /// The configuration does not match its type. Upstream reports this as an internal error.
    Internal(String),
}

/// A field owned by another manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// `"kubectl-client-side-apply" using apps/v1`
    pub manager: String,
    /// `.spec.replicas`
    pub field: String,
}

/// The conflicting fields, by manager.
type Conflicts = Vec<(Entry, Node)>;

impl FieldManager<'_> {
    /// Applies `config` as `manager` to the live object, or creates one if there is none. The
    /// result includes its managed fields.
    ///
    /// # Errors
    /// [`Refusal`].
    pub fn apply(
        &self,
        live: Option<&Value>,
        config: &Value,
        manager: &str,
        mode: Mode,
    ) -> Result<Value, Refusal> {
        self.check(config)?;
        let empty = json!({"apiVersion": self.api_version, "kind": self.kind, "metadata": {}});
        let old = live.unwrap_or(&empty);

        let mut entries = self.entries(live, None);
        if entries.is_empty() && live.is_some() {
            self.transfer_changes(&self.empty(), old, &mut entries, BEFORE_FIRST_APPLY);
        }
        self.reconcile(&mut entries);

        let applied = match self.merge(old, config, entries.clone(), manager, mode) {
            Err(conflicts) if manager == KUBECTL => {
                // kubectl takes over the fields of its own client-side apply without a conflict.
                let remaining = self.left_by_client_side_apply(old, conflicts);
                if !remaining.is_empty() {
                    return Err(refusal(remaining));
                }
                self.merge(old, config, entries, manager, Mode::Force)
            }
            applied => applied,
        };

        let (mut new, entries) = applied.map_err(refusal)?;
        if manager == KUBECTL {
            last_applied::renew(&mut new, config);
        }
        set_managed_fields(&mut new, entries);
        Ok(new)
    }

    fn check(&self, config: &Value) -> Result<(), Refusal> {
        let text = |key: &str| config[key].as_str().unwrap_or_default();
        if (text("apiVersion"), text("kind")) != (self.api_version, self.kind) {
            let slash = if text("apiVersion").contains('/') { "" } else { "/" };
            let version = text("apiVersion");
            let kind = text("kind");
            return Err(Refusal::BadRequest(format!(
                "invalid object type: {slash}{version}, Kind={kind}"
            )));
        }
        if config["metadata"].get("managedFields").is_some_and(|fields| !fields.is_null()) {
            return Err(Refusal::BadRequest("metadata.managedFields must be nil".to_owned()));
        }

        let Some(error) = self.typed(self.api_version, |ty| validate::validate(ty, config)) else {
            return Ok(());
        };
        let metadata = |key: &str| config["metadata"][key].as_str().unwrap_or_default();
        let slash = if self.api_version.contains('/') { "" } else { "/" };
        Err(Refusal::Internal(format!(
            "failed to create typed patch object ({}/{}; {slash}{}, Kind={}): {error}",
            metadata("namespace"),
            metadata("name"),
            self.api_version,
            self.kind,
        )))
    }

    /// Runs `act` with the type of a version, if it is served.
    pub(crate) fn typed<T: Default>(&self, version: &str, act: impl FnOnce(Type<'_>) -> T) -> T {
        let shape = self.versions.kind_type(version).map(Shape::Ref);
        shape.map(|shape| act(Type::new(self.schema, &shape))).unwrap_or_default()
    }

    /// The new object and its managers.
    fn merge(
        &self,
        live: &Value,
        config: &Value,
        mut others: Vec<Entry>,
        manager: &str,
        mode: Mode,
    ) -> Result<(Value, Vec<Entry>), Conflicts> {
        let mut fields = self.typed(self.api_version, |ty| fields_of(ty, config));
        self.reset.filter(&mut fields);
        let mut applier = Entry { applied: true, ..self.entry(manager, Node::new(), None) };
        let previous = others
            .iter()
            .position(|entry| entry.has_same_manager(&applier))
            .map(|index| others.remove(index));
        applier.fields = fields;

        let mut new = self.typed(self.api_version, |ty| merge::merge(ty, live, config));
        if let Some(previous) = &previous {
            new = self.prune(new, previous, &applier, &others);
        }
        self.remove_from_managers(live, &new, &mut others, mode)?;

        strip(&mut applier.fields);
        // An apply that changes nothing keeps the manager's time.
        applier.time = match new == *live {
            true => previous.and_then(|previous| previous.time),
            false => Some(self.now.to_owned()),
        };
        if !applier.fields.is_empty() {
            others.push(applier);
        }
        Ok((new, others))
    }

    /// Removes the fields that the manager applied last time but not now, unless another manager
    /// owns them.
    fn prune(&self, merged: Value, previous: &Entry, applier: &Entry, others: &[Entry]) -> Value {
        let same_version = previous.api_version == applier.api_version;
        if previous.fields.is_empty()
            || (same_version && is_within(&previous.fields, &applier.fields))
        {
            return merged;
        }

        let version = &previous.api_version;
        let merged = self.convert(&merged, version).into_owned();
        let previous_fields = self.named(version, previous.fields.clone());
        let mut pruned = merged.clone();
        self.typed(version, |ty| merge::remove(ty, &mut pruned, &previous_fields));

        // Add back the fields that others own, version by version. The pruned version comes first,
        // so that conversions have the fields that they need.
        let mut owned_by_version: BTreeMap<(bool, &str), Node> = BTreeMap::new();
        for entry in others.iter().chain([applier]) {
            let is_other_version = entry.api_version != *version;
            let key = (is_other_version, entry.api_version.as_str());
            set::union(owned_by_version.entry(key).or_default(), &entry.fields);
        }
        for ((_, owned_version), owned) in owned_by_version {
            pruned = self.with_owned(&merged, &pruned, (version, owned_version), owned);
        }

        // Also add back the fields that the manager never applied.
        let mut removed = self.fields_at(version, &merged);
        set::subtract(&mut removed, &self.fields_at(version, &pruned));
        let removed = set::intersection(&removed, &previous_fields);

        let mut out = merged;
        self.typed(version, |ty| merge::remove(ty, &mut out, &removed));
        match same_version {
            true => out,
            false => self.versions.convert(&out, version, self.api_version),
        }
    }

    /// Prunes from `merged` the fields that `pruned` lacks, except the `owned` ones. The objects
    /// are in the API version `version`, and `owned` is in `owned_version`.
    fn with_owned(
        &self,
        merged: &Value,
        pruned: &Value,
        (version, owned_version): (&str, &str),
        owned: Node,
    ) -> Value {
        let convert = |object: &Value, from: &str, to: &str| match from == to {
            true => object.clone(),
            false => self.versions.convert(object, from, to),
        };
        let mut merged = convert(merged, version, owned_version);
        let pruned = convert(pruned, version, owned_version);

        let mut removed = self.fields_at(owned_version, &merged);
        set::subtract(&mut removed, &self.fields_at(owned_version, &pruned));
        set::subtract(&mut removed, &self.named(owned_version, owned));

        self.typed(owned_version, |ty| merge::remove(ty, &mut merged, &removed));
        convert(&merged, owned_version, version)
    }

    fn fields_at(&self, version: &str, object: &Value) -> Node {
        let fields = self.typed(version, |ty| fields_of(ty, object));
        self.named(version, fields)
    }

    fn named(&self, version: &str, mut fields: Node) -> Node {
        self.typed(version, |ty| name_members(Some(ty), &mut fields));
        fields
    }

    /// The conflicts, without those over fields that client-side `kubectl apply` wrote.
    fn left_by_client_side_apply(&self, live: &Value, conflicts: Conflicts) -> Conflicts {
        let allowed = self.typed(self.api_version, |ty| {
            last_applied::owned(ty, live, self.api_version).unwrap_or_default()
        });
        let left = conflicts.into_iter().map(|(entry, mut fields)| {
            set::subtract(&mut fields, &allowed);
            (entry, fields)
        });
        left.filter(|(_, fields)| !fields.is_empty()).collect()
    }
}

fn refusal(mut conflicts: Conflicts) -> Refusal {
    conflicts.sort_by(|(one, _), (other, _)| managers::by_name(one, other));
    let conflicts = conflicts.iter().flat_map(|(entry, fields)| {
        let manager = entry.shown();
        let fields = set::paths(fields).into_iter();
        fields.map(move |field| Conflict { manager: manager.clone(), field })
    });
    Refusal::Conflicts(conflicts.collect())
}

impl Refusal {
    /// Upstream's error message.
    pub fn message(&self) -> String {
        let conflicts = match self {
            Self::Conflicts(conflicts) => conflicts,
            Self::BadRequest(message) | Self::Internal(message) => return message.clone(),
        };
        if let [Conflict { manager, field }] = &conflicts[..] {
            return format!("Apply failed with 1 conflict: conflict with {manager}: {field}");
        }

        let mut out = format!("Apply failed with {} conflicts: ", conflicts.len());
        let mut last_manager = None;
        for Conflict { manager, field } in conflicts {
            if last_manager != Some(manager) {
                let newline = if last_manager.is_some() { "\n" } else { "" };
                out += &format!("{newline}conflicts with {manager}:");
                last_manager = Some(manager);
            }
            out += &format!("\n- {field}");
        }
        out
    }
}
