//! The entries of `metadata.managedFields`: each manager and the fields that it owns.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Ordering;

use knarr_json_core::{Map, Value};

use crate::set::{self, Node};

/// The manager into which the oldest updates beyond the limit are merged.
const OLD_UPDATES_MANAGER: &str = "ancient-changes";
const FORMAT: &str = "FieldsV1";

/// An entry of `managedFields`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Entry {
    pub(crate) manager: String,
    /// Whether the operation is `Apply`, not `Update`.
    pub(crate) applied: bool,
    pub(crate) api_version: String,
    pub(crate) subresource: String,
    /// RFC 3339 in whole seconds.
    pub(crate) time: Option<String>,
    pub(crate) fields: Node,
}

impl Entry {
    /// Whether both entries belong to the same manager. `Apply` entries match across API versions;
    /// `Update` entries do not.
    pub(crate) fn has_same_manager(&self, other: &Self) -> bool {
        (self.applied, &self.manager, &self.subresource)
            == (other.applied, &other.manager, &other.subresource)
            && (self.applied || self.api_version == other.api_version)
    }

    /// The manager as error messages show it.
    pub(crate) fn shown(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text += &format!(" with subresource {:?}", self.subresource);
        }
        if !self.applied {
            text += &format!(" using {}", self.api_version);
        }
        text
    }

    /// Reads an entry that this server wrote.
    fn trusted(entry: Value) -> Option<Self> {
        let Value::Object(mut entry) = entry else { return None };
        let mut text = |key: &str| match entry.remove(key) {
            Some(Value::String(text)) => text.into(),
            _ => String::new(),
        };

        let out = Self {
            manager: text("manager"),
            applied: text("operation") == "Apply",
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: Some(text("time")).filter(|time| !time.is_empty()),
            fields: Node::new(),
        };
        match entry.remove("fieldsV1") {
            Some(Value::Object(fields)) => Some(Self { fields, ..out }),
            _ => Some(out),
        }
    }

    fn into_value(self) -> Value {
        let mut out = Map::new();
        let operation = if self.applied { "Apply" } else { "Update" };
        let texts = [
            ("apiVersion", self.api_version),
            ("fieldsType", FORMAT.to_owned()),
            ("manager", self.manager),
            ("operation", operation.to_owned()),
            ("subresource", self.subresource),
            ("time", self.time.unwrap_or_default()),
        ];

        for (key, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            out.insert(key, text.into());
        }
        out.insert("fieldsV1", self.fields.into());
        out.into()
    }
}

/// The tie-breaking order of managers.
pub(crate) fn by_name(one: &Entry, other: &Entry) -> Ordering {
    let order = one.manager.cmp(&other.manager).then_with(|| other.applied.cmp(&one.applied));
    let order = order.then_with(|| one.api_version.cmp(&other.api_version));
    order.then_with(|| one.subresource.cmp(&other.subresource))
}

/// Reads a list that this server wrote.
pub(crate) fn trusted(list: Value) -> Vec<Entry> {
    let Value::Array(list) = list else { return Vec::new() };
    list.into_iter().filter_map(Entry::trusted).collect()
}

/// Parses and validates a list from a request.
pub(crate) fn decode(list: &Value) -> Result<Vec<Entry>, String> {
    let mut entries: Vec<Entry> = Vec::new();
    for (index, entry) in list.as_array().into_iter().flatten().enumerate() {
        let text = |key: &str| entry[key].as_str().unwrap_or_default();
        if !["Apply", "Update"].contains(&text("operation")) {
            return Err("operation must be `Apply` or `Update`".to_owned());
        }
        if text("apiVersion").is_empty() {
            return Err("apiVersion must not be empty".to_owned());
        }
        match text("fieldsType") {
            FORMAT => {}
            "" => return Err(format!("missing fieldsType in managed fields entry {index}")),
            other => {
                return Err(format!(
                    "invalid fieldsType {other:?} in managed fields entry {index}"
                ));
            }
        }

        let fields = entry["fieldsV1"].as_object().map_or(Ok(Node::new()), set::read);
        let fields = fields.map_err(|error| format!("error decoding set: {error}"))?;
        let Some(parsed) = Entry::trusted(entry.clone()) else { continue };

        entries.retain(|earlier| !earlier.has_same_manager(&parsed));
        entries.push(Entry { fields, ..parsed });
    }
    Ok(entries)
}

/// Encodes entries in upstream's order: appliers first, then by age.
pub(crate) fn encode(mut entries: Vec<Entry>) -> Value {
    entries.sort_by(|one, other| {
        let order = other.applied.cmp(&one.applied).then_with(|| one.time.cmp(&other.time));
        order.then_with(|| by_name(one, other))
    });
    entries.into_iter().map(Entry::into_value).collect()
}

/// Limits the updaters to `max`, merging the oldest ones by version.
pub(crate) fn cap(entries: &mut Vec<Entry>, max: usize) {
    let updates = entries.iter().filter(|entry| !entry.applied).count();
    if updates <= max {
        return;
    }

    entries.sort_by(|one, other| {
        let order = one.applied.cmp(&other.applied).then_with(|| one.time.cmp(&other.time));
        order.then_with(|| by_name(one, other))
    });

    let mut update_count = updates;
    let mut capped = Vec::<Entry>::with_capacity(entries.len());
    // The index of the merged entry for each version.
    let mut buckets: BTreeMap<String, usize> = BTreeMap::new();
    for entry in entries.drain(..) {
        let must_merge = !entry.applied && update_count > max;
        if must_merge && let Some(&index) = buckets.get(&entry.api_version) {
            let bucket = &mut capped[index];
            bucket.manager = OLD_UPDATES_MANAGER.to_owned();
            bucket.subresource.clear();
            bucket.time = entry.time;
            set::union(&mut bucket.fields, &entry.fields);
            update_count -= 1;
        } else {
            buckets.entry(entry.api_version.clone()).or_insert(capped.len());
            capped.push(entry);
        }
    }

    *entries = capped;
}
