//! Accumulates the objects of a kustomization and its bases, and runs their plugins.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::context::Context;
use crate::error::{Cause, Error, Result, fail};
use crate::field_config::TransformerConfig;
use crate::generators::{self, GENERATORS, Generator};
use crate::go;
use crate::hash::append_hashes;
use crate::host::{Host, Options};
use crate::id::or;
use crate::kustomization::Kustomization;
use crate::loader::Loader;
use crate::name_reference::update_references;
use crate::origin::{ORIGIN, Origin};
use crate::output::{Output, finish};
use crate::record::{Mode, decode};
use crate::resource::Resource;
use crate::resources::Resources;
use crate::transformers::{self, TRANSFORMERS, Transformer};
use crate::vars::Vars;
use crate::yaml::to_yaml;

/// The longest error that a component quotes, in bytes. Each level of quoting doubles the
/// backslashes, so a longer message is passed on unquoted.
const MAX_QUOTED_ERROR: usize = 1 << 16;

/// Builds the kustomization in a directory or at a git URL.
///
/// # Errors
/// If an input is missing, invalid, unsupported or beyond a limit, or if the host fails.
pub fn build(host: &dyn Host, target: &str, options: &Options) -> Result<Output> {
    let cx = &mut Context::new(host, options);
    let loader = Loader::new(cx, target)?;
    let mut root = Target::load(cx, loader)?;
    root.select_schema(cx)?;
    root.origin = (!root.fields.build_metadata.is_empty()).then(Origin::default);

    let mut accumulator = Accumulator::default();
    root.accumulate(cx, &mut accumulator)?;
    let Accumulator { mut resources, config, vars } = accumulator;

    append_hashes(&cx.openapi, &mut resources)?;
    update_references(&cx.openapi, &config.name_reference, &mut resources)?;
    vars.expand(cx, &config.var_reference, &mut resources)?;
    finish(cx, &root.fields, resources)
}

/// What a kustomization has accumulated, which it passes to its parent.
#[derive(Default)]
struct Accumulator {
    resources: Resources,
    config: TransformerConfig,
    vars: Vars,
}

impl Accumulator {
    fn merge(&mut self, cx: &Context, other: Accumulator) -> Result<()> {
        self.resources.append(&cx.openapi, other.resources.into_items())?;
        self.config.merge(other.config)?;
        self.vars.merge(other.vars)
    }
}

struct Target {
    loader: Loader,
    fields: Kustomization,
    file_name: &'static str,
    /// Set if the root kustomization has `buildMetadata`.
    origin: Option<Origin>,
    /// The nearest `namespace` from here to the root, which is the default of Helm charts.
    namespace: String,
}

enum Plugin {
    Generator(Generator),
    Transformer(Transformer),
}

impl Target {
    fn load(cx: &mut Context, loader: Loader) -> Result<Self> {
        cx.count_kustomization()?;
        let (fields, file_name) = Kustomization::load(cx, &loader)?;
        Ok(Self { namespace: fields.namespace.clone(), loader, fields, file_name, origin: None })
    }

    fn select_schema(&self, cx: &mut Context) -> Result<()> {
        let field = |name: &str| self.fields.openapi.get(name).map(String::as_str);
        let custom = field("path").map(|path| self.loader.read_text(cx, path)).transpose()?;
        cx.openapi.select(field("version"), custom.as_deref())
    }

    /// A component starts with the objects of its parent, and a base with none.
    fn accumulate(&self, cx: &mut Context, accumulator: &mut Accumulator) -> Result<()> {
        let Self { fields, loader, .. } = self;
        for path in &fields.resources {
            self.add_resource(cx, accumulator, path)
                .map_err(|e| e.prefixed("accumulating resources"))?;
        }

        let config = TransformerConfig::load(cx, loader, &fields.configurations)?;
        accumulator.config.merge(config).map_err(|error| error.prefixed("merging config"))?;
        let config = TransformerConfig::load_crds(cx, loader, &fields.crds)
            .map_err(|error| error.prefixed(format!("loading CRDs {}", go::list(&fields.crds))))?;
        accumulator.config.merge(config).map_err(|error| error.prefixed("merging CRDs"))?;

        self.run_generators(cx, &mut accumulator.resources)?;
        for path in &fields.components {
            self.add_component(cx, accumulator, path)
                .map_err(|e| e.prefixed("accumulating components"))?;
        }
        self.run_transformers(cx, accumulator)?;
        self.run_validators(cx, &accumulator.resources)?;

        let vars = fields.vars.as_deref().unwrap_or_default();
        let declared = accumulator.vars.declare(&cx.openapi, vars, &mut accumulator.resources);
        declared.map_err(|error| error.prefixed(format!("merging vars {}", go::list(vars))))
    }

    /// Tries a path as a file, and then as a base.
    fn add_resource(
        &self,
        cx: &mut Context,
        accumulator: &mut Accumulator,
        path: &str,
    ) -> Result<()> {
        let Err(file_error) = self.add_file(cx, &mut accumulator.resources, path) else {
            return Ok(());
        };
        if file_error.cause == Cause::HttpStatus {
            return Err(file_error);
        }

        let added = match self.loader.enter(cx, path) {
            Err(_) if file_error.cause == Cause::MalformedYaml => return Err(file_error),
            loader => loader.and_then(|loader| self.add_base(cx, accumulator, loader, path)),
        };
        added.map_err(|error| error.prefixed(format!("accumulation err='{file_error}'")))
    }

    fn add_file(&self, cx: &Context, resources: &mut Resources, path: &str) -> Result<()> {
        let text = self.loader.read_text(cx, path);
        let parsed = text.and_then(|text| Resources::parse(&cx.openapi, &text));
        let mut parsed = parsed.map_err(|error| {
            error.in_file(path).prefixed(format!("accumulating resources from '{path}'"))
        })?;
        self.annotate_origin(&mut parsed, path)?;
        let appended = resources.append(&cx.openapi, parsed.into_items());
        appended.map_err(|error| error.prefixed(format!("merging resources from '{path}'")))
    }

    fn annotate_origin(&self, resources: &mut Resources, path: &str) -> Result<()> {
        let Some(origin) = self.origin.as_ref().map(|origin| origin.join(path)) else {
            return Ok(());
        };
        resources.all_mut().iter_mut().try_for_each(|resource| origin.annotate(resource))
    }

    fn load_child(&self, cx: &mut Context, loader: Loader, path: &str) -> Result<Target> {
        let failure = format!("couldn't make target for path '{}'", loader.root);
        let mut child = Target::load(cx, loader).map_err(|error| error.prefixed(failure))?;
        child.origin = self.origin.as_ref().map(|origin| origin.join(path));
        child.namespace = or(&child.namespace, &self.namespace).into();
        child.select_schema(cx)?;
        Ok(child)
    }

    fn accumulate_as_child(&self, cx: &mut Context, accumulator: &mut Accumulator) -> Result<()> {
        let root = &self.loader.root;
        let result = self.accumulate(cx, accumulator);
        result.map_err(|error| error.prefixed(format!("recursed accumulation of path '{root}'")))
    }

    fn add_base(
        &self,
        cx: &mut Context,
        accumulator: &mut Accumulator,
        loader: Loader,
        path: &str,
    ) -> Result<()> {
        let base = self.load_child(cx, loader, path)?;
        let root = &base.loader.root;
        if base.fields.is_component() {
            fail!("expected kind != 'Component' for path '{root}'");
        }

        let mut base_accumulator = Accumulator::default();
        base.accumulate_as_child(cx, &mut base_accumulator)?;
        accumulator
            .merge(cx, base_accumulator)
            .map_err(|e| e.prefixed(format!("recursed merging from path '{root}'")))
    }

    fn add_component(
        &self,
        cx: &mut Context,
        accumulator: &mut Accumulator,
        path: &str,
    ) -> Result<()> {
        let loader =
            self.loader.enter(cx, path).map_err(|error| quote_error("loader.New", &error))?;
        let result = self.load_child(cx, loader, path).and_then(|component| {
            let root = &component.loader.root;
            let kind = &component.fields.kind;
            if !component.fields.is_component() {
                fail!("expected kind 'Component' for path '{root}' but got '{kind}'");
            }
            component.accumulate_as_child(cx, accumulator)
        });
        result.map_err(|error| quote_error("accumulateDirectory:", &error))
    }

    fn run_generators(&self, cx: &mut Context, resources: &mut Resources) -> Result<()> {
        let mut generators = Vec::new();
        for (kind, config) in generators::from_fields(&self.fields, &self.namespace) {
            if let Plugin::Generator(generator) = self.configure_field(cx, kind, &config)? {
                generators.push((generator, self.origin_of_field(kind)));
            }
        }
        let listed = self.listed_generators(cx);
        generators.extend(listed.map_err(|error| error.prefixed("loading generator plugins"))?);

        for (generate, origin) in generators {
            for mut resource in generate(cx, &self.loader)? {
                if let (Some(origin), None) = (&origin, resource.annotation(ORIGIN)) {
                    origin.annotate(&mut resource)?;
                }
                let absorbed = resources.absorb(&cx.openapi, resource);
                absorbed.map_err(|error| error.prefixed("merging from generator"))?;
            }
        }
        Ok(())
    }

    fn run_transformers(&self, cx: &mut Context, accumulator: &mut Accumulator) -> Result<()> {
        let mut transformers = Vec::new();
        for (kind, config) in transformers::from_fields(&self.fields, &accumulator.config)? {
            if let Plugin::Transformer(transformer) = self.configure_field(cx, kind, &config)? {
                transformers.push((transformer, self.origin_of_field(kind)));
            }
        }
        transformers.extend(self.listed_transformers(cx, &self.fields.transformers)?);

        for (transform, origin) in transformers {
            transform(cx, &mut accumulator.resources)?;
            accumulator.resources.sync_links();
            if let Some(origin) = &origin {
                accumulator
                    .resources
                    .all_mut()
                    .iter_mut()
                    .for_each(|it| origin.add_transformation(it));
            }
        }
        Ok(())
    }

    /// A validator is a transformer that must not change anything.
    fn run_validators(&self, cx: &mut Context, resources: &Resources) -> Result<()> {
        let content = |resources: &Resources| -> Result<Vec<Value>> {
            resources.iter().map(|resource| resource.node.to_json()).collect()
        };
        for (validate, _) in self.listed_transformers(cx, &self.fields.validators)? {
            let mut copy = resources.clone();
            validate(cx, &mut copy)?;
            if content(&copy)? != content(resources)? {
                fail!("validator shouldn't modify the resource map");
            }
        }
        Ok(())
    }

    fn listed_generators(&self, cx: &mut Context) -> Result<Vec<(Generator, Option<Origin>)>> {
        let configs = self.plugin_configs(cx, &self.fields.generators, "generator")?;
        let generators = configs.iter().map(|config| match self.configure_listed(cx, config)? {
            Plugin::Generator(generator) => Ok((generator, Origin::of_plugin(config)?)),
            Plugin::Transformer(_) => {
                fail!("plugin {} not a generator", config.original_id(&cx.openapi))
            }
        });
        generators
            .collect::<Result<_>>()
            .map_err(|error| error.prefixed("failed to load generator"))
    }

    fn listed_transformers(
        &self,
        cx: &mut Context,
        entries: &[String],
    ) -> Result<Vec<(Transformer, Option<Origin>)>> {
        let configs = self.plugin_configs(cx, entries, "transformer")?;
        let transformers =
            configs.iter().map(|config| match self.configure_listed(cx, config)? {
                Plugin::Transformer(transformer) => Ok((transformer, Origin::of_plugin(config)?)),
                Plugin::Generator(_) => {
                    fail!("plugin {} not a transformer", config.original_id(&cx.openapi))
                }
            });
        transformers.collect()
    }

    /// Loads plugin configurations. An entry is inline YAML, a file or a kustomization; inline
    /// entries come first.
    fn plugin_configs(
        &self,
        cx: &mut Context,
        entries: &[String],
        role: &str,
    ) -> Result<Vec<Resource>> {
        let mut accumulator = Accumulator::default();
        let mut paths = Vec::new();
        for entry in entries {
            let Ok(mut inline) = Resources::parse(&cx.openapi, entry) else {
                paths.push(entry);
                continue;
            };
            self.annotate_origin(&mut inline, self.file_name)?;
            let appended = accumulator.resources.append(&cx.openapi, inline.into_items());
            appended.map_err(|error| error.prefixed(format!("configuring external {role}")))?;
        }

        paths.into_iter().try_for_each(|path| self.add_resource(cx, &mut accumulator, path))?;
        Ok(accumulator.resources.into_items())
    }

    fn origin_of_field(&self, kind: &str) -> Option<Origin> {
        self.origin.as_ref().map(|origin| origin.of_built_in(self.file_name, kind))
    }

    fn configure_field(&self, cx: &Context, kind: &str, config: &Value) -> Result<Plugin> {
        let configured = self.configure(cx, kind, config);
        configured.unwrap_or_else(|| Err(Error::new("no such plugin"))).map_err(|error| {
            let mut config = to_yaml(config);
            if kind == "ReplacementTransformer" {
                config = config.replacen('r', "R", 1);
            }
            error.prefixed(format!("trouble configuring builtin {kind} with config: `\n{config}`"))
        })
    }

    fn configure_listed(&self, cx: &Context, config: &Resource) -> Result<Plugin> {
        let id = config.original_id(&cx.openapi);
        if config.api_version() != "builtin" {
            fail!("external plugins disabled; unable to load external plugin '{}'", id.gvk.kind);
        }
        let Some(configured) = self.configure(cx, config.kind(), &config.node.to_json()?) else {
            fail!("unable to load builtin {}", config.gvk());
        };
        configured.map_err(|error| error.prefixed(format!("plugin {id} fails configuration")))
    }

    /// Configures a built-in plugin; `None` for an unknown kind.
    fn configure(&self, cx: &Context, kind: &str, config: &Value) -> Option<Result<Plugin>> {
        if let Some((_, configure)) = GENERATORS.iter().find(|entry| entry.0 == kind) {
            return Some(configure(cx, &self.loader, config).map(Plugin::Generator));
        }
        let (_, configure) = TRANSFORMERS.iter().find(|entry| entry.0 == kind)?;
        let config = decode(config, Mode::Lenient)
            .map_err(|error| error.prefixed("error unmarshaling JSON: while decoding JSON"));
        Some(config.and_then(|config| configure(cx, &self.loader, config)).map(Plugin::Transformer))
    }
}

/// Prefixes an error, and quotes its message unless that is too long.
fn quote_error(prefix: &str, error: &Error) -> Error {
    if error.message.len() > MAX_QUOTED_ERROR {
        Error::new(format!("{prefix} {error}"))
    } else {
        Error::new(format!("{prefix} {}", go::quote(&error.message)))
    }
}
