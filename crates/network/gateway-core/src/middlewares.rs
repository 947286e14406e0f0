//! Traefik's Middlewares and TLSStores, as far as the gateway implements them.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::ip::Cidr;
use knarr_gostd_core::percent;
use knarr_ingress_annotations_core::{is_token, ranges};
use knarr_json_core::Value;
use knarr_kube_proxy_core::Key;
use serde::Deserialize;

use crate::filters::Headers;
use crate::objects::Metadata;
use crate::path::{PATH_DELIMITERS, normalised_path};
use crate::path_steps::PathStep;
use crate::route_rules::is_framing;

/// The types that do not restrict access. An Ingress is served without them.
const HARMLESS: [&str; 8] = [
    "buffering",
    "circuitBreaker",
    "compress",
    "contentType",
    "errors",
    "grpcWeb",
    "retry",
    "stripPrefixRegex",
];
/// The longest replacement of a redirect in bytes, and the most groups in it.
const MAX_REPLACEMENT: (usize, usize) = (1 << 10, 12);
/// The longest path or prefix in bytes, and the most prefixes of `stripPrefix`.
const MAX_PATH: (usize, usize) = (1 << 10, 64);

/// An object of Traefik.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RawTraefik {
    metadata: Metadata,
    spec: Value,
}

impl RawTraefik {
    /// The Secret with the default certificate, for the TLSStore that Traefik uses.
    pub(crate) fn default_certificate(self) -> Option<Key> {
        let name = self.spec["defaultCertificate"]["secretName"].as_str()?;
        (self.metadata.name == "default").then(|| Key::new(&self.metadata.namespace, name))
    }
}

/// A parsed Middleware.
#[derive(Debug, PartialEq)]
pub(crate) struct Middleware {
    pub(crate) key: Key,
    /// Its name in annotations.
    pub(crate) id: String,
    pub(crate) created: String,
    /// Its action, or why an Ingress cannot be served with it.
    pub(crate) action: Result<Action, String>,
}

/// The effect of a Middleware.
#[derive(Debug, PartialEq)]
pub(crate) enum Action {
    RedirectScheme {
        scheme: Box<str>,
        port: Option<u16>,
        is_permanent: bool,
    },
    RedirectRegex {
        regex: Box<str>,
        replacement: Box<str>,
        is_permanent: bool,
    },
    BasicAuth(BasicAuthSpec),
    AllowList {
        ranges: Vec<Cidr>,
        needs_proxies: bool,
    },
    Path(Arc<PathStep>),
    Headers(CustomHeaders),
    Chain(Vec<Key>),
    /// A type that is not implemented and does not restrict access.
    Ignored(Box<str>),
}

/// The options of `headers`. Names are in lower case, and an empty value removes the header.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct CustomHeaders {
    pub(crate) request: Headers,
    pub(crate) response: Headers,
    /// The size of all names and values in bytes.
    pub(crate) size: usize,
    /// The unimplemented options, and the headers that cannot be set.
    pub(crate) ignored: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BasicAuthSpec {
    pub(crate) secret: String,
    pub(crate) realm: String,
    pub(crate) remove_header: bool,
    pub(crate) header_field: String,
}

/// Traefik's name for a Middleware: namespace and name, with `-` for each run of punctuation.
pub(crate) fn id(key: &Key) -> String {
    let parts = [&key.namespace, &key.name].into_iter();
    let words = parts.flat_map(|part| part.split(|letter: char| !letter.is_alphanumeric()));
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}

impl Middleware {
    pub(crate) fn new(RawTraefik { metadata, spec }: RawTraefik) -> Self {
        let mut types = spec.as_object().into_iter().flatten().filter(|(_, it)| !it.is_null());
        let action = match (types.next(), types.next()) {
            (Some((name, options)), None) => parse_action(name, options, &metadata.namespace),
            _ => Err("it must have exactly one type".into()),
        };
        let key = metadata.key();
        Self { id: id(&key), key, created: metadata.creation_timestamp, action }
    }
}

fn parse_action(name: &str, options: &Value, namespace: &str) -> Result<Action, String> {
    match name {
        "redirectScheme" => redirect_scheme(options),
        "redirectRegex" => redirect_regex(options),
        "basicAuth" => basic_auth(options),
        "ipAllowList" | "ipWhiteList" => allow_list(options),
        "chain" => chain(options, namespace),
        "headers" => headers(options),
        "addPrefix" | "replacePath" | "stripPrefix" => {
            let step = path_step(name, options);
            let (length, count) = MAX_PATH;
            let error = || format!("{name} needs valid paths: at most {count} of {length} bytes");
            step.map(Arc::new).map(Action::Path).ok_or_else(error)
        }
        _ if HARMLESS.contains(&name) => Ok(Action::Ignored(name.into())),
        _ => Err(unimplemented(name)),
    }
}

fn headers(options: &Value) -> Result<Action, String> {
    let mut custom = CustomHeaders::default();
    for (option, value) in options.as_object().into_iter().flatten().filter(|it| is_set(it.1)) {
        match option.as_str() {
            "customRequestHeaders" => custom.request = custom.parse(value)?,
            "customResponseHeaders" => custom.response = custom.parse(value)?,
            "allowedHosts" | "sslRedirect" | "sslTemporaryRedirect" => {
                return Err(unimplemented(option));
            }
            _ => custom.ignored.push(format!("{option:.50}")),
        }
    }

    custom.ignored.truncate(16);
    Ok(Action::Headers(custom))
}

/// Whether an option has a value other than its type's zero value.
fn is_set(value: &Value) -> bool {
    let is_empty = value.as_array().is_some_and(Vec::is_empty);
    !(value.is_null() || *value == false || *value == "" || *value == 0 || is_empty)
}

impl CustomHeaders {
    fn parse(&mut self, map: &Value) -> Result<Headers, String> {
        let mut headers = Headers::new();
        for (name, value) in map.as_object().into_iter().flatten() {
            let value = value.as_str().filter(|_| is_token(name));
            let value = value.ok_or_else(|| format!("the header {name:.50} is invalid"))?;
            self.size += name.len() + value.len();
            let value = value.trim().replace(char::is_control, " ");
            match is_framing(name) {
                true => self.ignored.push(format!("the header {name}")),
                false => headers.push((name.to_ascii_lowercase().into(), value.into())),
            }
        }
        Ok(headers)
    }
}

fn unimplemented(name: &str) -> String {
    format!("knarr does not implement {name:.50}, which may restrict access")
}

fn path_step(name: &str, options: &Value) -> Option<PathStep> {
    let (max_length, max_count) = MAX_PATH;
    let encode = |text: &Value, allowed: &str| {
        let text = text.as_str().filter(|text| text.len() <= max_length)?;
        Some(Box::<str>::from(percent::encode(text.trim(), allowed)))
    };
    let prefix = |text| encode(text, PATH_DELIMITERS);

    Some(match name {
        "stripPrefix" => {
            let prefixes = options["prefixes"].as_array().map_or(&[][..], Vec::as_slice);
            if prefixes.len() > max_count {
                return None;
            }
            PathStep::Strip(prefixes.iter().map(prefix).collect::<Option<_>>()?)
        }
        "addPrefix" => PathStep::Add(prefix(&options["prefix"]).filter(|it| !it.is_empty())?),
        _ => {
            // `replacePath`.
            let path = encode(&options["path"], &format!("{PATH_DELIMITERS}%"))?;
            let path = format!("/{}", path.trim_start_matches('/'));
            PathStep::Replace(normalised_path(&path)?.into())
        }
    })
}

fn redirect_scheme(options: &Value) -> Result<Action, String> {
    let scheme = options["scheme"].as_str().filter(|scheme| is_token(scheme));
    let scheme = scheme.ok_or("redirectScheme needs a scheme")?.into();
    let port = options["port"].as_str().filter(|port| !port.is_empty()).map(str::parse);
    let port = port.transpose().map_err(|_| "the port of redirectScheme is not a number")?;
    Ok(Action::RedirectScheme { scheme, port, is_permanent: options["permanent"] == true })
}

fn redirect_regex(options: &Value) -> Result<Action, String> {
    let [regex, replacement] =
        ["regex", "replacement"].map(|name| Box::<str>::from(options[name].as_str().unwrap_or("")));
    let (length, groups) = MAX_REPLACEMENT;
    if replacement.len() > length || replacement.matches('$').count() > groups {
        return Err(format!("its replacement has more than {length} bytes or {groups} groups"));
    }
    Ok(Action::RedirectRegex { regex, replacement, is_permanent: options["permanent"] == true })
}

fn basic_auth(options: &Value) -> Result<Action, String> {
    let spec = BasicAuthSpec::deserialize(options).map_err(|error| error.to_string())?;
    let header = &spec.header_field;
    let is_valid = (header.is_empty() || is_token(header) && !is_framing(header))
        && spec.realm.len() <= 256
        && !spec.realm.contains(char::is_control);
    is_valid.then_some(Action::BasicAuth(spec)).ok_or("invalid headerField or realm".into())
}

fn allow_list(options: &Value) -> Result<Action, String> {
    let entries = options["sourceRange"].as_array().into_iter().flatten();
    let entries: Vec<&str> = entries.map(|entry| entry.as_str().unwrap_or_default()).collect();
    let ranges = ranges(&entries.join(","));
    let ranges = ranges.map_err(|_| "sourceRange must list IP addresses and CIDRs")?;
    let strategy = &options["ipStrategy"];
    let needs_proxies =
        strategy["depth"].as_u64() > Some(0) || !strategy["excludedIPs"][0].is_null();
    Ok(Action::AllowList { ranges, needs_proxies })
}

fn chain(options: &Value, default_namespace: &str) -> Result<Action, String> {
    let key = |member: &Value| {
        let namespace = member["namespace"].as_str().filter(|name| !name.is_empty());
        let name = member["name"].as_str().filter(|name| !name.contains('@'))?;
        Some(Key::new(namespace.unwrap_or(default_namespace), name))
    };

    let members = options["middlewares"].as_array().into_iter().flatten();
    let members = members.map(key).collect::<Option<_>>().map(Action::Chain);
    members.ok_or("a chain must name its Middlewares without a provider".into())
}
