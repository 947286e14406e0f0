//! The fields that each transformer changes: the defaults, `configurations` and `crds`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Str, Value};

use crate::context::Context;
use crate::error::{Result, fail};
use crate::field_spec::{FieldSpec, merge_specs};
use crate::id::{FIRST_KINDS, Gvk, LAST_KINDS};
use crate::limits::{MAX_CRD_FIELDS, MAX_DEPTH};
use crate::loader::Loader;
use crate::openapi::table_rows;
use crate::record::{Mode, decode_yaml, records};
use crate::yaml::config_to_json;

records! {
    struct TransformerConfig {
        name_prefix: Vec<FieldSpec> = "namePrefix",
        name_suffix: Vec<FieldSpec> = "nameSuffix",
        namespace: Vec<FieldSpec> = "namespace",
        common_labels: Vec<FieldSpec> = "commonLabels",
        labels: Vec<FieldSpec> = "labels",
        template_labels: Vec<FieldSpec> = "templateLabels",
        common_annotations: Vec<FieldSpec> = "commonAnnotations",
        name_reference: Vec<NameReference> = "nameReference",
        var_reference: Vec<FieldSpec> = "varReference",
        images: Vec<FieldSpec> = "images",
        replicas: Vec<FieldSpec> = "replicas",
    }

    /// The fields that hold the name of an object of one kind.
    struct NameReference {
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        referrers: Vec<FieldSpec> = "fieldSpecs",
    }
}

impl NameReference {
    pub fn gvk(&self) -> Gvk {
        Gvk::new(&self.group, &self.version, &self.kind)
    }
}

impl TransformerConfig {
    /// Loads the default field specs, merged with the files listed in `configurations`.
    pub fn load(cx: &Context, loader: &Loader, paths: &[String]) -> Result<Self> {
        let mut custom = Self::default();
        for path in paths {
            let mut file: Self = decode_yaml(&loader.read_text(cx, path)?, Mode::Strict)?;
            file.sort();
            custom.merge(file)?;
        }
        let mut config = Self::built_in();
        config.merge(custom)?;
        Ok(config)
    }

    /// Loads the field specs that the files listed in `crds` declare with OpenAPI extensions.
    pub fn load_crds(cx: &Context, loader: &Loader, paths: &[String]) -> Result<Self> {
        let mut config = Self::default();
        for path in paths {
            let definitions = parse_definitions(&loader.read_text(cx, path)?).map_err(|error| {
                error.prefixed(format!("unable to parse open API definition from '{path}'"))
            })?;
            config.merge(from_definitions(&definitions)?)?;
        }
        Ok(config)
    }

    pub fn merge(&mut self, mut other: Self) -> Result<()> {
        for ((name, specs), (_, other_specs)) in self.sections().into_iter().zip(other.sections()) {
            merge_specs(specs, other_specs)
                .map_err(|error| error.prefixed(format!("failed to merge {name} fieldSpec")))?;
        }

        for new in other.name_reference {
            match self.name_reference.iter_mut().find(|old| old.gvk() == new.gvk()) {
                Some(old) => merge_specs(&mut old.referrers, &new.referrers)
                    .map_err(|error| error.prefixed("failed to merge NameReference fieldSpec"))?,
                None => self.name_reference.push(new),
            }
        }

        self.sort();
        Ok(())
    }

    fn sections(&mut self) -> [(&'static str, &mut Vec<FieldSpec>); 10] {
        [
            ("NamePrefix", &mut self.name_prefix),
            ("NameSuffix", &mut self.name_suffix),
            ("NameSpace", &mut self.namespace),
            ("CommonAnnotations", &mut self.common_annotations),
            ("CommonLabels", &mut self.common_labels),
            ("Labels", &mut self.labels),
            ("TemplateLabels", &mut self.template_labels),
            ("VarReference", &mut self.var_reference),
            ("Images", &mut self.images),
            ("Replicas", &mut self.replicas),
        ]
    }

    fn sort(&mut self) {
        for (_, specs) in self.sections() {
            specs.sort_by_cached_key(|spec| spec.gvk().sort_key(FIRST_KINDS, LAST_KINDS));
        }
        self.name_reference.sort_by_cached_key(|r| r.gvk().sort_key(FIRST_KINDS, LAST_KINDS));
    }

    fn built_in() -> Self {
        let mut config = Self::default();
        let mut section = "";
        // A heading is `SECTION [TARGET]`. An indented row has a type, a path and a create marker.
        for (is_indented, words) in table_rows(include_str!("../data/field_specs.txt")) {
            if is_indented {
                let Gvk { group, version, kind } = parse_gvk(words[0]);
                let path = words[1].into();
                let create = words.len() > 2;
                config.push(section, FieldSpec { group, version, kind, path, create });
                continue;
            }

            section = words[0];
            if let Some(target) = words.get(1) {
                let Gvk { group, version, kind } = parse_gvk(target);
                let referrers = Vec::new();
                config.name_reference.push(NameReference { group, version, kind, referrers });
            }
        }

        config.sort();
        config
    }

    /// Adds a field spec to a section. In `nameReference`, it belongs to the last kind added.
    fn push(&mut self, section: &str, spec: FieldSpec) {
        let named =
            self.sections().into_iter().find(|(name, _)| name.eq_ignore_ascii_case(section));
        if let Some((_, specs)) = named {
            specs.push(spec);
        } else if let Some(reference) = self.name_reference.last_mut() {
            reference.referrers.push(spec);
        }
    }
}

fn parse_definitions(text: &str) -> Result<Value> {
    let value = config_to_json(text)?;
    let is_definition = |value: &Value| value.is_object() || value.is_null();
    match value.as_object() {
        Some(fields) if fields.values().all(is_definition) => Ok(value),
        _ => fail!("expected a map from type names to definitions"),
    }
}

fn parse_gvk(word: &str) -> Gvk {
    let mut parts = word.rsplitn(3, '/').map(|part| part.trim_matches('*'));
    let [kind, version, group] = [(); 3].map(|()| parts.next().unwrap_or_default());
    Gvk::new(group, version, kind)
}

/// The OpenAPI extensions of a CRD property, each with the section that the property is added to.
const EXTENSIONS: [(&str, &str); 3] = [
    ("x-kubernetes-annotation", "commonAnnotations"),
    ("x-kubernetes-label-selector", "commonLabels"),
    ("x-kubernetes-identity", "namePrefix"),
];

fn from_definitions(definitions: &Value) -> Result<TransformerConfig> {
    let mut config = TransformerConfig::default();

    // The kind, the definition to visit, and the path to it.
    let mut pending: Vec<(&str, &str, Vec<&str>)> = Vec::new();
    for (name, definition) in definitions.as_object().into_iter().flatten() {
        let has = |field: &str| properties(definition).any(|(name, _)| name == field);
        if has("kind") && has("apiVersion") && has("metadata") {
            pending.push((name.rsplit('.').next().unwrap_or_default(), name.as_str(), Vec::new()));
        }
    }

    let mut field_count = 0;
    while let Some((kind, name, parent)) = pending.pop() {
        for (field, property) in properties(&definitions[name]) {
            field_count += 1;
            if field_count > MAX_CRD_FIELDS || parent.len() >= MAX_DEPTH {
                fail!("the definition of {kind} is recursive or has over {MAX_CRD_FIELDS} fields");
            }

            let mut path = parent.clone();
            path.push(field.as_str());
            let spec = FieldSpec { kind: kind.into(), path: path.join("/"), ..Default::default() };
            add_property(&mut config, spec, property);
            pending.extend(property["$ref"].as_str().map(|name| (kind, name, path)));
        }
    }
    Ok(config)
}

fn properties(definition: &Value) -> impl Iterator<Item = (&Str, &Value)> {
    let schema = definition.get("Schema").unwrap_or(&definition["schema"]);
    schema["properties"].as_object().into_iter().flatten()
}

fn add_property(config: &mut TransformerConfig, mut spec: FieldSpec, property: &Value) {
    for (extension, section) in EXTENSIONS {
        if property[extension].is_string() {
            config.push(section, spec.clone());
        }
    }

    let reference = |part: &str| property[format!("x-kubernetes-object-ref-{part}")].as_str();
    if let (Some(version), Some(kind)) = (reference("api-version"), reference("kind")) {
        spec.path = format!("{}/{}", spec.path, reference("name-key").unwrap_or("name"));
        config.name_reference.push(NameReference {
            group: String::new(),
            version: version.into(),
            kind: kind.into(),
            referrers: Vec::from([spec]),
        });
    }
}
