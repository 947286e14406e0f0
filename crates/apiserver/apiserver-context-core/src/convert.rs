//! Version conversion: kinds that are served in more than one group or version.
//!
//! The storage version of Event is core/v1, and that of HorizontalPodAutoscaler autoscaling/v2.
//! The kinds in `promoted` are stored as beta. Every other built-in kind is stored as it is served;
//! custom kinds have `custom`.

use alloc::borrow::{Cow, ToOwned};
use alloc::string::String;

use bytes::Bytes;
use knarr_api_core::{Kind, Status};
use knarr_json_core::Value;
use knarr_mvcc_core::KeyValue;
use knarr_schema_core::Schema;

use self::promoted::Promoted;
use crate::custom;
use crate::object::tree;

mod autoscaler;
mod outdated;
mod promoted;
pub(crate) mod storage_version;

/// A served version that is not the storage version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Conversion {
    Event,
    Autoscaler,
    Promoted(&'static Promoted),
}

/// The field names of events.k8s.io/v1, each with its name in core/v1.
const EVENT_FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

impl Conversion {
    fn of(kind: &Kind) -> Option<Self> {
        match (kind.group.as_str(), kind.version.as_str(), kind.plural.as_str()) {
            ("events.k8s.io", "v1", "events") => Some(Self::Event),
            ("autoscaling", "v1", "horizontalpodautoscalers") => Some(Self::Autoscaler),
            _ => Promoted::of(kind).map(Self::Promoted),
        }
    }

    fn stored_version(self) -> &'static str {
        match self {
            Self::Event => "v1",
            Self::Autoscaler => "autoscaling/v2",
            Self::Promoted(promoted) => promoted.stored_version,
        }
    }
}

/// `apiVersion` of the form in which objects of this kind are stored.
pub fn stored_version(kind: &Kind) -> String {
    match Conversion::of(kind) {
        Some(conversion) => conversion.stored_version().to_owned(),
        None => kind.api_version(),
    }
}

/// Whether `api_version` is the [`stored_version`]. It does not allocate, as lists ask per object.
pub fn is_stored_version(kind: &Kind, api_version: &str) -> bool {
    if let Some(conversion) = Conversion::of(kind) {
        return api_version == conversion.stored_version();
    }

    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    kind.group == group && kind.version == version
}

/// Turns an object as it is served into the form that is stored.
pub fn to_stored(kind: &Kind, tree: &mut Value) {
    match Conversion::of(kind) {
        Some(Conversion::Event) => rename(tree, EVENT_FIELDS.iter().copied()),
        Some(Conversion::Autoscaler) => autoscaler::to_stored(tree),
        Some(Conversion::Promoted(promoted)) => promoted.add_removed_fields(tree, &Value::Null),
        None => {}
    }
}

/// Copies the fields that a kind's version lacks from the `live` stored object to its `updated`
/// stored form, so that a write in that version does not lose them.
pub fn keep_removed_fields(kind: &Kind, live: &[u8], updated: &mut Bytes) -> Result<(), Status> {
    let Some(promoted) = Promoted::of(kind).filter(|it| !it.removed_fields.is_empty()) else {
        return Ok(());
    };

    let mut object = tree(updated)?;
    promoted.add_removed_fields(&mut object, &tree(live)?);
    *updated = knarr_schema_core::encode(&kind.kind, promoted.stored_version, &object).into();
    Ok(())
}

/// An object in the version in which it is validated: the one that has all fields.
pub fn for_validation<'v>(kind: &Kind, tree: &'v Value) -> Cow<'v, Value> {
    if Conversion::of(kind) != Some(Conversion::Autoscaler) {
        return Cow::Borrowed(tree);
    }
    let mut tree = tree.clone();
    autoscaler::to_stored(&mut tree);
    Cow::Owned(tree)
}

/// Turns an object as one version serves it into the form of another version of the same objects.
pub fn convert(from: &Kind, to: &Kind, tree: &mut Value) {
    if from != to {
        to_stored(from, tree);
        if let Some(conversion) = Conversion::of(to) {
            to_served(conversion, tree);
        }
    }
}

fn to_served(conversion: Conversion, tree: &mut Value) {
    match conversion {
        Conversion::Event => {
            rename(tree, EVENT_FIELDS.iter().map(|(served, stored)| (*stored, *served)))
        }
        Conversion::Autoscaler => autoscaler::to_served(tree),
        Conversion::Promoted(promoted) => promoted.drop_removed_fields(tree),
    }
}

fn rename<'a>(tree: &mut Value, fields: impl Iterator<Item = (&'a str, &'a str)>) {
    let Some(object) = tree.as_object_mut() else { return };
    for (from, to) in fields {
        if let Some(value) = object.remove(from) {
            object.insert(to.to_owned(), value);
        }
    }
}

/// Converts a stored object to the kind's served version. Usually the bytes are unchanged.
pub fn served(schema: &Schema, kind: &Kind, kv: &KeyValue) -> Bytes {
    if kind.custom { custom::shown(schema, kind, kv) } else { served_builtin(kind, &kv.value) }
}

/// Like [`served`] for built-in kinds, without needing the kind.
pub fn served_builtin(kind: &Kind, value: &Bytes) -> Bytes {
    let upgraded = if kind.custom { None } else { storage_version::upgraded(value) };
    let value = upgraded.as_ref().unwrap_or(value);
    let changed = match Conversion::of(kind) {
        None => outdated::defaulted(kind, value),
        Some(conversion) => tree(value).ok().map(|mut object| {
            to_served(conversion, &mut object);
            object
        }),
    };
    let encode =
        |object| knarr_schema_core::encode(&kind.kind, &kind.api_version(), &object).into();
    changed.map_or_else(|| value.clone(), encode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use knarr_api_core::Catalog;
    use knarr_json_core::json;

    #[test]
    fn objects_round_trip_between_served_and_stored_versions() {
        let catalog = Catalog::builtin();
        let cases = [
            (
                "events.k8s.io/v1",
                "Event",
                json!({"metadata": {"name": "e"}, "note": "n",
                "regarding": {"name": "p"}, "reportingController": "c", "deprecatedCount": 3}),
            ),
            (
                "autoscaling/v1",
                "HorizontalPodAutoscaler",
                json!({"metadata": {"name": "h"},
                "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50}}),
            ),
        ];

        for (api_version, name, object) in cases {
            let kind = catalog.kind(api_version, name).expect("served");
            let mut stored = object.clone();
            to_stored(kind, &mut stored);
            assert_ne!(stored, object);

            let bytes = knarr_schema_core::encode(name, &stored_version(kind), &stored).into();
            let served = tree(&served_builtin(kind, &bytes)).expect("an object");
            assert_eq!(
                (&served["apiVersion"], &served["kind"]),
                (&json!(api_version), &json!(name))
            );
            for (key, value) in object.as_object().expect("an object") {
                assert_eq!(&served[key], value, "{key}");
            }
        }
    }
}
