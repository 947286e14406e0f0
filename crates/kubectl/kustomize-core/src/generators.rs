//! The built-in generators: ConfigMaps, Secrets, Helm charts and GKE service accounts.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::{Value, json};

use crate::context::Context;
use crate::error::{Error, Result, fail};
use crate::go;
use crate::helm;
use crate::id::or;
use crate::kustomization::{Kustomization, ObjectMeta, StringMap};
use crate::loader::Loader;
use crate::record::{Field, Mode, decode, records};
use crate::resource::{BEHAVIOR, NEEDS_HASH, Resource};
use crate::yaml::{Node, Source, Tag};

const BASE64_WIDTH: usize = 70;

pub(crate) type Generator = Box<dyn FnOnce(&Context, &Loader) -> Result<Vec<Resource>>>;
type Configure = fn(&Context, &Loader, &Value) -> Result<Generator>;

pub(crate) const GENERATORS: &[(&str, Configure)] = &[
    ("ConfigMapGenerator", |_, _, config| key_value_generator("ConfigMap", config)),
    ("SecretGenerator", |_, _, config| key_value_generator("Secret", config)),
    ("HelmChartInflationGenerator", helm::configure),
    ("IAMPolicyGenerator", iam_policy_generator),
];

records! {
    struct GeneratorArgs {
        name: String = "name",
        namespace: String = "namespace",
        behavior: String = "behavior",
        literals: Vec<String> = "literals",
        files: Vec<String> = "files",
        envs: Vec<String> = "envs",
        env: String = "env",
        options: GeneratorOptions = "options",
        secret_type: Option<String> = "type",
    }

    struct GeneratorOptions {
        labels: StringMap = "labels",
        annotations: StringMap = "annotations",
        disable_name_suffix_hash: bool = "disableNameSuffixHash",
        immutable: bool = "immutable",
    }

    struct IamPolicy {
        cloud: String = "cloud",
        kubernetes: Account = "kubernetesService",
        google: Account = "serviceAccount",
    }

    struct Account {
        name: String = "name",
        namespace: String = "namespace",
        project: String = "projectId",
    }
}

/// The kind and configuration of each generator that a kustomization's fields ask for, in order.
/// `namespace` is the default of its charts.
pub(crate) fn from_fields(fields: &Kustomization, namespace: &str) -> Vec<(&'static str, Value)> {
    let with_options = |args| encode_with_global_options(args, &fields.generator_options);
    let maps = fields.config_map_generator.iter().map(|a| ("ConfigMapGenerator", with_options(a)));
    let secrets = fields.secret_generator.iter().map(|a| ("SecretGenerator", with_options(a)));
    let charts = fields.helm_charts.iter().map(|chart| {
        let globals = fields.helm_globals.clone().unwrap_or_default();
        ("HelmChartInflationGenerator", chart.to_config(&globals, namespace))
    });

    maps.chain(secrets).chain(charts).collect()
}

/// A generator's labels and annotations override the global ones.
fn encode_with_global_options(args: &GeneratorArgs, global: &GeneratorOptions) -> Value {
    let mut args = args.clone();
    let global = global.clone();
    let local = args.options;

    args.options = GeneratorOptions {
        labels: global.labels.into_iter().chain(local.labels).collect(),
        annotations: global.annotations.into_iter().chain(local.annotations).collect(),
        disable_name_suffix_hash: global.disable_name_suffix_hash || local.disable_name_suffix_hash,
        immutable: global.immutable || local.immutable,
    };
    args.encode()
}

fn key_value_generator(kind: &'static str, config: &Value) -> Result<Generator> {
    let mut args: GeneratorArgs = decode(config, Mode::Lenient)?;
    let metadata = |field: &str| config["metadata"][field].as_str().unwrap_or_default();
    args.name = or(&args.name, metadata("name")).into();
    args.namespace = or(&args.namespace, metadata("namespace")).into();
    Ok(Box::new(move |cx, loader| Ok(Vec::from([generate(cx, loader, kind, &args)?]))))
}

fn generate(cx: &Context, loader: &Loader, kind: &str, args: &GeneratorArgs) -> Result<Resource> {
    let GeneratorArgs { name, namespace, options, .. } = args;
    if name.is_empty() {
        fail!("a configmap must have a name");
    }

    let mut pairs = BTreeMap::new();
    for (key, value) in load_pairs(cx, loader, args).map_err(|e| e.prefixed("loading KV pairs"))? {
        if pairs.insert(key.clone(), value).is_some() {
            fail!("configmap {name} illegally repeats the key `{key}`");
        }
    }

    let mut resource = new_object(kind, name, namespace);
    let mut data = StringMap::new();
    let mut binary_data = StringMap::new();
    for (key, value) in pairs {
        match core::str::from_utf8(&value) {
            _ if kind == "Secret" => data.insert(key, base64(&value)),
            Ok(text) => data.insert(key, text.into()),
            Err(_) => binary_data.insert(key, base64(&value)),
        };
    }

    if kind == "Secret" {
        let secret_type = args.secret_type.as_deref().unwrap_or_default();
        resource.node.set("type", Node::string(or(secret_type, "Opaque")));
    }
    if kind == "Secret" || !data.is_empty() {
        resource.node.set("data", Node::string_map(&data));
    }
    if !binary_data.is_empty() {
        resource.node.set("binaryData", Node::string_map(&binary_data));
    }
    if options.immutable {
        resource.node.set("immutable", Node::scalar("true", Tag::Bool));
    }

    resource.set_metadata_map("labels", &options.labels);
    resource.set_metadata_map("annotations", &options.annotations);
    if !options.disable_name_suffix_hash {
        resource.annotate(NEEDS_HASH, "enabled")?;
    }
    resource.annotate(BEHAVIOR, or(&args.behavior, "unspecified"))?;
    Ok(resource)
}

fn new_object(kind: &str, name: &str, namespace: &str) -> Resource {
    let metadata =
        ObjectMeta { name: name.into(), namespace: namespace.into(), ..Default::default() };
    let object = json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata.encode() });
    Resource::new(Node::from_json(&object, Source::Yaml))
}

fn base64(bytes: &[u8]) -> String {
    let text = STANDARD.encode(bytes);
    if text.len() < BASE64_WIDTH {
        return text;
    }
    let lines = text.as_bytes().chunks(BASE64_WIDTH);
    lines.flat_map(|line| line.iter().copied().map(char::from).chain(['\n'])).collect()
}

type Pair = (String, Vec<u8>);

fn load_pairs(cx: &Context, loader: &Loader, args: &GeneratorArgs) -> Result<Vec<Pair>> {
    let with_context = |sources: &str, list: &[String], error: Error| {
        error.prefixed(format!("{sources} {}", go::list(list)))
    };

    let mut pairs = Vec::new();
    for path in &args.envs {
        let file = loader.read(cx, path).and_then(|content| parse_env_file(&content));
        pairs.extend(file.map_err(|error| with_context("env source files:", &args.envs, error))?);
    }

    for source in &args.literals {
        let pair = parse_literal(source);
        pairs.push(pair.map_err(|error| with_context("literal sources", &args.literals, error))?);
    }

    for source in &args.files {
        let pair = parse_file_source(source)
            .and_then(|(key, path)| Ok((String::from(key), loader.read(cx, path)?)));
        pairs.push(pair.map_err(|error| with_context("file sources:", &args.files, error))?);
    }
    Ok(pairs)
}

/// Parses an env file. Values are literal: quotes are not removed.
fn parse_env_file(content: &[u8]) -> Result<Vec<Pair>> {
    let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);

    let mut pairs = Vec::new();
    for (number, line) in content.split(|byte| *byte == b'\n').enumerate() {
        let Ok(line) = core::str::from_utf8(line) else {
            fail!("line {number} has invalid utf8 bytes : {}", String::from_utf8_lossy(line));
        };

        let line = line.strip_suffix('\r').unwrap_or(line).trim_start();
        let (key, value) = line.split_once('=').unwrap_or((line, ""));
        if !key.is_empty() && !key.starts_with('#') {
            pairs.push((key.into(), value.into()));
        }
    }
    Ok(pairs)
}

fn parse_literal(source: &str) -> Result<Pair> {
    let Some((key, value)) = source.split_once('=').filter(|(key, _)| !key.is_empty()) else {
        fail!("invalid literal source {source}, expected key=value");
    };
    let unquoted = ['"', '\''].into_iter().find_map(|q| value.strip_prefix(q)?.strip_suffix(q));
    Ok((key.into(), unquoted.unwrap_or(value).into()))
}

/// The key and the path of `[KEY=]PATH`.
fn parse_file_source(source: &str) -> Result<(&str, &str)> {
    let quoted = go::quote(source);
    match source.split_once('=') {
        None => Ok((go::base(source), source)),
        Some((_, path)) if path.contains('=') => {
            fail!("source {quoted} key name or file path contains '='")
        }
        Some(("", path)) => {
            fail!("missing key name for file path {} in source {quoted}", go::quote(path))
        }
        Some((key, "")) => {
            fail!("missing file path for key name {} in source {quoted}", go::quote(key))
        }
        Some(pair) => Ok(pair),
    }
}

fn iam_policy_generator(_: &Context, _: &Loader, config: &Value) -> Result<Generator> {
    let IamPolicy { cloud, kubernetes, google } = decode(config, Mode::Lenient)?;
    Ok(Box::new(move |_, _| {
        if cloud != "gke" {
            fail!("cloud provider {cloud} not supported yet");
        }
        let mut account = new_object("ServiceAccount", &kubernetes.name, &kubernetes.namespace);
        let email = format!("{}@{}.iam.gserviceaccount.com", google.name, google.project);
        account.annotate("iam.gke.io/gcp-service-account", &email)?;
        Ok(Vec::from([account]))
    }))
}
