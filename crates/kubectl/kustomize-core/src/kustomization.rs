//! The fields of a kustomization file, and how it is found and checked.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::context::Context;
use crate::error::{Error, Result, fail};
use crate::field_spec::FieldSpec;
use crate::generators::{GeneratorArgs, GeneratorOptions};
use crate::helm::{HelmChart, HelmChartArgs, HelmGlobals};
use crate::host::Warning;
use crate::loader::Loader;
use crate::record::{Mode, decode, records};
use crate::selector::Selector;
use crate::transformers::ReplacementField;
use crate::vars::Var;
use crate::yaml::config_to_json;

pub(crate) type StringMap = BTreeMap<String, String>;

const FILE_NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];

records! {
    /// A deprecated field is an `Option`, because even an empty one causes a warning.
    struct Kustomization {
        api_version: String = "apiVersion",
        kind: String = "kind",
        metadata: ObjectMeta = "metadata",
        openapi: StringMap = "openapi",
        name_prefix: String = "namePrefix",
        name_suffix: String = "nameSuffix",
        namespace: String = "namespace",
        common_labels: Option<StringMap> = "commonLabels",
        labels: Vec<Label> = "labels",
        common_annotations: StringMap = "commonAnnotations",
        patches_strategic_merge: Option<Vec<String>> = "patchesStrategicMerge",
        patches_json6902: Option<Vec<Patch>> = "patchesJson6902",
        patches: Vec<Patch> = "patches",
        images: Vec<Image> = "images",
        image_tags: Option<Vec<Image>> = "imageTags",
        replacements: Vec<ReplacementField> = "replacements",
        replicas: Vec<Replica> = "replicas",
        vars: Option<Vec<Var>> = "vars",
        sort_options: Option<SortOptions> = "sortOptions",
        resources: Vec<String> = "resources",
        components: Vec<String> = "components",
        crds: Vec<String> = "crds",
        bases: Option<Vec<String>> = "bases",
        config_map_generator: Vec<GeneratorArgs> = "configMapGenerator",
        secret_generator: Vec<GeneratorArgs> = "secretGenerator",
        helm_globals: Option<HelmGlobals> = "helmGlobals",
        helm_charts: Vec<HelmChart> = "helmCharts",
        old_helm_charts: Vec<HelmChartArgs> = "helmChartInflationGenerator",
        generator_options: GeneratorOptions = "generatorOptions",
        configurations: Vec<String> = "configurations",
        generators: Vec<String> = "generators",
        transformers: Vec<String> = "transformers",
        validators: Vec<String> = "validators",
        build_metadata: Vec<String> = "buildMetadata",
    }

    struct ObjectMeta {
        name: String = "name",
        namespace: String = "namespace",
        labels: StringMap = "labels",
        annotations: StringMap = "annotations",
    }

    struct Label {
        pairs: StringMap = "pairs",
        include_selectors: bool = "includeSelectors",
        include_templates: bool = "includeTemplates",
        fields: Vec<FieldSpec> = "fields",
    }

    struct Patch {
        path: String = "path",
        patch: String = "patch",
        target: Option<Selector> = "target",
        options: PatchArgs = "options",
    }

    struct PatchArgs {
        allow_name_change: bool = "allowNameChange",
        allow_kind_change: bool = "allowKindChange",
    }

    struct Image {
        name: String = "name",
        new_name: String = "newName",
        tag_suffix: String = "tagSuffix",
        new_tag: String = "newTag",
        digest: String = "digest",
    }

    struct Replica {
        name: String = "name",
        count: i64 = "count",
    }

    struct SortOptions {
        order: String = "order",
        legacy: Option<LegacySortOptions> = "legacySortOptions",
    }

    struct LegacySortOptions {
        first: Vec<String> = "orderFirst",
        last: Vec<String> = "orderLast",
    }
}

impl Kustomization {
    /// Reads the kustomization in the loader's directory, and returns it with its file's name.
    pub fn load(cx: &Context, loader: &Loader) -> Result<(Self, &'static str)> {
        let root = &loader.root;
        let mut files =
            FILE_NAMES.into_iter().filter_map(|name| Some((name, loader.read(cx, name).ok()?)));
        let Some((name, content)) = files.next() else {
            let [a, b, c] = FILE_NAMES;
            fail!("unable to find one of '{a}', '{b}' or '{c}' in directory '{root}'");
        };
        if files.next().is_some() {
            fail!("Found multiple kustomization files under: {root}\n");
        }

        let invalid = |error: Error| error.prefixed("invalid Kustomization");
        let text = crate::loader::into_text(content).map_err(invalid)?;
        let value = config_to_json(&text).map_err(invalid)?;
        let mut kustomization: Self = decode(&value, Mode::Strict).map_err(invalid)?;

        if kustomization.config_map_generator.iter().any(|args| args.secret_type.is_some()) {
            fail!("invalid Kustomization: json: unknown field \"type\"");
        }
        kustomization.warn_of_deprecated_fields(cx);
        if is_empty(&value) {
            fail!("kustomization.yaml is empty");
        }

        kustomization.upgrade();
        kustomization.check_type(root)?;
        Ok((kustomization, name))
    }

    pub fn is_component(&self) -> bool {
        self.kind == "Component"
    }

    pub fn has_build_metadata(&self, option: &str) -> bool {
        self.build_metadata.iter().any(|listed| listed == option)
    }

    fn warn_of_deprecated_fields(&self, cx: &Context) {
        let fields = [
            (self.bases.is_some(), "bases", "resources", ""),
            (self.common_labels.is_some(), "commonLabels", "labels", ""),
            (self.image_tags.is_some(), "imageTags", "images", ""),
            (self.patches_json6902.is_some(), "patchesJson6902", "patches", ""),
            (self.patches_strategic_merge.is_some(), "patchesStrategicMerge", "patches", ""),
            (self.vars.is_some(), "vars", "replacements", "[EXPERIMENTAL] "),
        ];

        for (_, old, new, note) in fields.into_iter().filter(|field| field.0) {
            cx.host.warn(Warning::Deprecation(format!(
                "# Warning: '{old}' is deprecated. Please use '{new}' instead. \
                 {note}Run 'kustomize edit fix' to update your Kustomization automatically."
            )));
        }
    }

    /// Moves the content of deprecated fields to their replacements.
    fn upgrade(&mut self) {
        if self.kind.is_empty() {
            self.kind = "Kustomization".into();
        }

        self.resources.extend(self.bases.take().unwrap_or_default());
        self.images.extend(self.image_tags.take().unwrap_or_default());
        for args in self.config_map_generator.iter_mut().chain(&mut self.secret_generator) {
            if !args.env.is_empty() {
                args.envs.push(core::mem::take(&mut args.env));
            }
        }

        let mut globals = HelmGlobals::default();
        for old in core::mem::take(&mut self.old_helm_charts) {
            self.helm_charts.push(old.upgrade(&mut globals));
        }
        self.helm_globals.get_or_insert(globals);
    }

    fn check_type(&self, root: &str) -> Result<()> {
        let Self { kind, api_version, .. } = self;
        let mut problems = String::new();
        if kind != "Kustomization" && !self.is_component() {
            problems += "\nkind should be Kustomization or Component";
        }

        let version = if self.is_component() { "v1alpha1" } else { "v1beta1" };
        let required = format!("kustomize.config.k8s.io/{version}");
        if !api_version.is_empty() && *api_version != required {
            problems += &format!("\napiVersion for {kind} should be {required}");
        }

        if !problems.is_empty() {
            fail!("Failed to read kustomization file under {root}:{problems}");
        }
        Ok(())
    }
}

/// Whether a kustomization sets no field but its type. An empty list or map counts as set.
fn is_empty(kustomization: &Value) -> bool {
    kustomization.as_object().into_iter().flatten().all(|(key, value)| {
        let is_type = key.eq_ignore_ascii_case("kind") || key.eq_ignore_ascii_case("apiVersion");
        is_type || value.is_null() || value.as_str() == Some("")
    })
}
