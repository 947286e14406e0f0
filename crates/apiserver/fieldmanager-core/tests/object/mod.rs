//! A test fixture: one object with a test-defined schema, and its field managers.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use knarr_fieldmanager_core::{FieldManager, Mode, Refusal, ResetFields, Versions};
use knarr_json_core::{Value, json};
use knarr_schema_core::{Schema, TypeId};

const GROUP: &str = "example.com";
const KIND: &str = "Thing";

static BUILTIN: LazyLock<Schema> = LazyLock::new(Schema::builtin);

/// The served API versions. The object is identical in all of them.
pub struct Served {
    schema: Schema,
    /// Their openAPIV3Schemas.
    versions: BTreeMap<String, Value>,
}

impl Versions for Served {
    fn kind_type(&self, api_version: &str) -> Option<TypeId> {
        let version = api_version.strip_prefix("example.com/")?;
        self.schema.kind_type(GROUP, version, KIND)
    }

    fn convert(&self, object: &Value, _: &str, to: &str) -> Value {
        let mut object = object.clone();
        object["apiVersion"] = to.into();
        object
    }
}

pub struct Object {
    served: Served,
    pub live: Option<Value>,
    pub reset: ResetFields,
    pub subresource: String,
    seconds: u32,
}

impl Object {
    pub fn new() -> Self {
        let served = Served { schema: BUILTIN.clone(), versions: BTreeMap::new() };
        let reset = ResetFields::Except(&[]);
        Self { served, live: None, reset, subresource: String::new(), seconds: 0 }
    }

    /// Serves a version with this openAPIV3Schema, or stops serving it if there is none.
    pub fn serve(&mut self, version: &str, schema: Option<Value>) {
        let versions = &mut self.served.versions;
        match schema {
            Some(schema) => drop(versions.insert(version.into(), schema)),
            None => drop(versions.remove(version)),
        }
        let types = versions.iter().fold(BUILTIN.clone(), |types, (version, schema)| {
            types.with_custom(GROUP, version, KIND, schema)
        });
        self.served.schema = types;
    }

    fn with<T>(
        &mut self,
        version: &str,
        act: impl FnOnce(&FieldManager<'_>, Option<&Value>) -> T,
    ) -> T {
        self.seconds += 1;
        let fields = FieldManager {
            schema: &self.served.schema,
            versions: &self.served,
            api_version: &format!("{GROUP}/{version}"),
            kind: KIND,
            subresource: &self.subresource,
            reset: self.reset,
            now: &format!("2026-01-01T00:00:{:02}Z", self.seconds),
        };
        act(&fields, self.live.as_ref())
    }

    fn sent(version: &str, mut object: Value) -> Value {
        if !object.is_object() {
            object = json!({});
        }
        object["apiVersion"] = format!("{GROUP}/{version}").into();
        object["kind"] = KIND.into();
        object
    }

    pub fn apply(
        &mut self,
        (manager, version): (&str, &str),
        config: Value,
        mode: Mode,
    ) -> Result<(), Refusal> {
        let config = Self::sent(version, config);
        let new = self.with(version, |fields, live| fields.apply(live, &config, manager, mode))?;
        self.live = Some(new);
        Ok(())
    }

    pub fn update(&mut self, (manager, version): (&str, &str), object: Value) {
        let mut new = Self::sent(version, object);
        if !new["metadata"].is_object() {
            new["metadata"] = json!({});
        }
        let given = new["metadata"].as_object_mut().unwrap().remove("managedFields");
        self.with(version, |fields, live| fields.update(live, &mut new, given, manager));
        self.live = Some(new);
    }

    /// The object without its type and metadata fields.
    pub fn content(&self) -> Value {
        let mut content = self.live.clone().unwrap_or_default();
        for key in ["apiVersion", "kind", "metadata"] {
            content.as_object_mut().and_then(|content| content.remove(key));
        }
        content
    }

    pub fn managed_fields(&self) -> Vec<Value> {
        let list = self.live.as_ref().and_then(|live| live["metadata"]["managedFields"].as_array());
        list.cloned().unwrap_or_default()
    }
}
