//! The embedded Gateway API CRDs: the standard channel of v1.6.1 (see NOTICE).
//!
//! `gateway-api.json.zst` is a JSON array of the release's CRDs without their descriptions, written
//! by `scripts/import-crds`. `descriptions.txt` has shorter ones for `kubectl explain`.

use knarr_json_core::Value;

const PACKED: &[u8] = include_bytes!("gateway-api.json.zst");
const DESCRIPTIONS: &str = include_str!("descriptions.txt");

/// A row of `descriptions.txt`.
struct Description {
    kinds: &'static str,
    /// Field names separated by dots; empty for the kind itself.
    path: &'static str,
    text: &'static str,
}

impl Description {
    fn applies_to(&self, kind: &str) -> bool {
        self.kinds.split(',').any(|pattern| match pattern.strip_prefix('*') {
            Some(suffix) => kind.ends_with(suffix),
            None => kind == pattern,
        })
    }

    fn field<'a>(&self, root: &'a mut Value) -> Option<&'a mut Value> {
        self.path.split_terminator('.').try_fold(root, |schema, name| {
            let object = if schema["type"] == "array" { schema.get_mut("items")? } else { schema };
            object.get_mut("properties")?.get_mut(name)
        })
    }
}

/// The CRDs, with descriptions in their served versions.
pub(crate) fn unpack() -> Vec<Value> {
    let mut crds = without_descriptions();
    let table = descriptions();
    for (kind, root) in crds.iter_mut().flat_map(served_schemas) {
        for description in table.iter().filter(|description| description.applies_to(&kind)) {
            if let Some(field) = description.field(root) {
                field["description"] = description.text.into();
            }
        }
    }
    crds
}

fn without_descriptions() -> Vec<Value> {
    let json = zstd::decode_all(PACKED).expect("it was packed by zstd");
    serde_json::from_slice(&json).expect("it is an array of objects")
}

fn descriptions() -> Vec<Description> {
    let lines = DESCRIPTIONS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |line: &'static str| {
        let (key, text) = line.split_once('\t').expect("every row has a tab");
        let (kinds, path) = key.split_once('.').unwrap_or((key, ""));
        Description { kinds, path, text }
    };
    lines.map(parse).collect()
}

/// The kind and root schema of each served version.
fn served_schemas(crd: &mut Value) -> Vec<(String, &mut Value)> {
    let kind = crd["spec"]["names"]["kind"].as_str().unwrap_or_default().to_owned();
    let versions = crd["spec"]["versions"].as_array_mut().into_iter().flatten();
    let served = versions.filter(|version| version["served"] == true);
    served.map(|version| (kind.clone(), &mut version["schema"]["openAPIV3Schema"])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts description texts. A property named `description` is an object, not a text.
    fn count_descriptions(value: &Value) -> usize {
        let nested: usize = match value {
            Value::Object(fields) => fields.values().map(count_descriptions).sum(),
            Value::Array(items) => items.iter().map(count_descriptions).sum(),
            _ => 0,
        };
        nested + usize::from(value["description"].is_string())
    }

    #[test]
    fn packed_crds_have_no_descriptions() {
        assert_eq!(count_descriptions(&Value::Array(without_descriptions())), 0);
    }

    #[test]
    fn every_row_describes_an_existing_field() {
        let mut crds = unpack();
        let mut schemas: Vec<_> = crds.iter_mut().flat_map(served_schemas).collect();
        for description in descriptions() {
            for kinds in description.kinds.split(',') {
                let description = Description { kinds, ..description };
                let mut has_match = false;
                for (kind, root) in
                    schemas.iter_mut().filter(|(kind, _)| description.applies_to(kind))
                {
                    let text =
                        description.field(root).and_then(|field| field["description"].as_str());
                    assert_eq!(text, Some(description.text), "{kind}.{}", description.path);
                    has_match = true;
                }
                assert!(has_match, "no kind matches {kinds}");
            }
        }
    }

    #[test]
    fn every_kind_and_spec_field_is_described() {
        for (kind, root) in unpack().iter_mut().flat_map(served_schemas) {
            assert!(root["description"].is_string(), "{kind}");
            for (name, field) in root["properties"]["spec"]["properties"].as_object().unwrap() {
                assert!(field["description"].is_string(), "{kind}.spec.{name}");
            }
        }
    }

    #[test]
    fn property_named_description_keeps_its_schema() {
        let mut crds = unpack();
        let mut schemas = crds.iter_mut().flat_map(served_schemas);
        let (_, class) = schemas.find(|(kind, _)| kind == "GatewayClass").unwrap();
        assert_eq!(class["properties"]["spec"]["properties"]["description"]["maxLength"], 64);
    }
}
