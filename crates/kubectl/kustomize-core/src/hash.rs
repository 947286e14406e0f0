//! The suffix that makes the name of a generated object change with its content.

use alloc::format;
use alloc::string::String;

use knarr_json_core::{Value, json};
use sha2::{Digest, Sha256};

use crate::error::{Result, fail};
use crate::go;
use crate::openapi::OpenApi;
use crate::resource::{NEEDS_HASH, Resource};
use crate::resources::Resources;
use crate::yaml::Kind;

/// The hash's alphabet: hexadecimal digits, with those that could form words replaced.
const DIGITS: &[u8; 16] = b"gh2k456789mbcdtf";

pub(crate) fn append_hashes(openapi: &OpenApi, resources: &mut Resources) -> Result<()> {
    for resource in resources.all_mut().iter_mut().filter(|r| r.is_enabled(NEEDS_HASH)) {
        let name = format!("{}-{}", resource.name(), hash(resource)?);
        resource.remember_id(openapi)?;
        resource.set_name(&name);
    }
    Ok(())
}

fn hash(resource: &Resource) -> Result<String> {
    let field = |name: &str| match resource.node.get(name) {
        Some(node) if node.kind() != Kind::Scalar => node.to_json(),
        node => Ok(Value::from(node.map_or("", |node| node.text()))),
    };

    // The name is hashed as empty, because upstream's lookup never finds it.
    let mut content = json!({ "kind": resource.kind(), "name": "", "data": field("data")? });
    let optional_field = match resource.kind() {
        "ConfigMap" => "binaryData",
        "Secret" => {
            content["type"] = field("type")?;
            "stringData"
        }
        kind => fail!("a name hash is supported only for ConfigMap and Secret, not for {kind}"),
    };
    if let map @ Value::Object(_) = field(optional_field)? {
        content[optional_field] = map;
    }

    let digest = Sha256::digest(go::json(&content));
    // The first ten hexadecimal digits.
    let digits = digest.iter().take(5).flat_map(|byte| [byte >> 4, byte & 15]);
    Ok(digits.map(|digit| char::from(DIGITS[usize::from(digit)])).collect())
}
