//! `--sort-by`: orders objects, or the rows of a Table, by the first value that a path selects.
//!
//! Ties keep their order, except that objects without the field are reversed. Upstream does the
//! same for up to 12 objects, and mixes the ties of longer lists.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_gostd_core::sort::sorted;
use knarr_json_core::Value;
use knarr_jsonpath_core::{JsonPath, complete, go_format};

use crate::Error;

/// A parsed `--sort-by`.
#[derive(Clone, Debug)]
pub struct SortBy {
    template: String,
    path: JsonPath,
}

struct Key<'a> {
    position: usize,
    value: Option<&'a Value>,
    quantity: Option<Quantity>,
}

impl SortBy {
    /// Parses `a.b`, `.a.b` or `{.a.b}`.
    ///
    /// # Errors
    /// The path is malformed.
    pub fn parse(path: &str) -> Result<Self, Error> {
        let template = complete(path).map_err(|error| Error::Usage(error.to_string()))?;
        let path = JsonPath::parse(&template).map_err(|error| Error::Usage(error.to_string()))?;
        Ok(Self { template, path })
    }

    /// Sorts objects. Those without the field come first, and quantities compare by amount.
    ///
    /// # Errors
    /// No object has the field, or its values are collections, booleans or of mixed types.
    pub fn sort_objects(&self, objects: &mut Vec<Value>) -> Result<(), Error> {
        let order = self.order(objects.iter())?;
        *objects = order.into_iter().map(|at| objects[at].take()).collect();
        Ok(())
    }

    /// Sorts the rows of a Table that was requested with `includeObject=Object`.
    ///
    /// # Errors
    /// As [`Self::sort_objects`], if there are two rows or more.
    pub fn sort_table(&self, table: &mut Value) -> Result<(), Error> {
        let rows = table.get_mut("rows").and_then(Value::as_array_mut);
        if let Some(rows) = rows.filter(|rows| rows.len() > 1) {
            let order = self.order(rows.iter().map(|row| &row["object"]))?;
            *rows = order.into_iter().map(|index| rows[index].take()).collect();
        }
        Ok(())
    }

    /// The positions of the objects, in sorted order.
    ///
    /// # Errors
    /// As [`Self::sort_objects`].
    pub fn order<'a>(&self, objects: impl Iterator<Item = &'a Value>) -> Result<Vec<usize>, Error> {
        let mut keys = Vec::new();
        for (position, object) in objects.enumerate() {
            let value = self.path.first(object).map_err(|error| Error::Sort(error.to_string()))?;
            let text = value.and_then(Value::as_str);
            keys.push(Key { position, value, quantity: text.and_then(|text| text.parse().ok()) });
        }

        let template = &self.template;
        if !keys.is_empty() && keys.iter().all(|key| key.value.is_none()) {
            let path = go_format::quote(template);
            let message =
                format!("couldn't find any field with path {path} in the list of objects");
            return Err(Error::Sort(message));
        }

        // A comparison cannot abort the sort, so its error is reported afterwards.
        let mut first_error: Option<String> = None;
        let keys = sorted(keys, |left, right| {
            is_less(left, right).unwrap_or_else(|error| {
                first_error.get_or_insert(error);
                false
            })
        });

        match first_error {
            None => Ok(keys.iter().map(|key| key.position).collect()),
            Some(cause) => Err(Error::Sort(format!(
                "Field {template} in *unstructured.Unstructured is an unsortable type: interface, \
                 err: {cause}"
            ))),
        }
    }
}

fn is_less(left: &Key<'_>, right: &Key<'_>) -> Result<bool, String> {
    if let (Some(left), Some(right)) = (&left.quantity, &right.quantity) {
        return Ok(left < right);
    }
    let (Some(first), Some(second)) = (left.value, right.value) else {
        return Ok(left.value.is_none());
    };

    match (first, second) {
        (_, Value::Null) => Ok(false),
        (Value::Null, _) => Ok(true),
        (Value::String(first), Value::String(second)) => Ok(first < second),
        (Value::Number(first), Value::Number(second)) if first.is_i64() && second.is_i64() => {
            Ok(first.as_i64() < second.as_i64())
        }
        // Upstream fails on an integer beside a float.
        (Value::Number(first), Value::Number(second)) => Ok(first.as_f64() < second.as_f64()),
        (Value::String(_) | Value::Number(_), _) => {
            Err("unsortable interface: interface".to_owned())
        }
        _ => Err(format!("unsortable type: {}", go_format::type_name(first))),
    }
}
