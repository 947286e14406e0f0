//! The kuberc file: aliases, default flag values and the credential plugin policy.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_yaml_core::{decode_text, to_json};

use crate::codec::Node;
use crate::error::Error;
use crate::host::{FileError, Host};
use crate::policy::PluginPolicy;

/// The preferences of a kuberc file, in version `v1beta1` or `v1alpha1`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kuberc {
    /// Default flag values, by command.
    pub defaults: Vec<Defaults>,
    /// Additional command names.
    pub aliases: Vec<Alias>,
    /// The policy for credential plugins.
    pub policy: PluginPolicy,
    /// Problems that did not prevent loading, for standard error.
    pub warnings: Vec<String>,
}

/// Default flag values of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    /// The command's words, such as `set env`.
    pub command: String,
    /// Long flag names and their values.
    pub options: Vec<(String, String)>,
}

/// Another name for a command, with arguments and default flag values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alias {
    /// The new name.
    pub name: String,
    /// The command and its default flag values.
    pub target: Defaults,
    /// Inserted after the alias.
    pub prepend_args: Vec<String>,
    /// Appended to the command line.
    pub append_args: Vec<String>,
}

/// The kuberc file in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// kuberc is turned off.
    Off,
    /// Named by `--kuberc` or `KUBERC`; it must be valid.
    Explicit(String),
    /// `~/.kube/kuberc`.
    Default(String),
}

impl Location {
    /// `--kuberc` unless it is empty, then `KUBERC`, then the default.
    pub fn find(host: &dyn Host, flag: &str) -> Result<Self, Error> {
        if host.variable("KUBECTL_KUBERC").is_some_and(|it| it.eq_ignore_ascii_case("false")) {
            return Ok(Self::Off);
        }
        match (host.variable("KUBERC").as_deref(), flag) {
            (Some("off"), "") => Ok(Self::Off),
            (Some("off"), _) => Err(Error::Other(
                "disabling kuberc via KUBERC=off and passing kuberc flag are mutually exclusive"
                    .to_string(),
            )),
            (None, "") => Ok(Self::Default(host.kube_file("kuberc"))),
            (Some(file), "") | (_, file) => Ok(Self::Explicit(file.to_string())),
        }
    }
}

impl Kuberc {
    /// Loads and validates the preferences; `flag` is the value of `--kuberc`.
    ///
    /// A default file that cannot be decoded is only a warning, as upstream. Unlike upstream, it
    /// then denies all credential plugins if it mentions them or cannot be read.
    pub fn load(host: &dyn Host, flag: &str) -> Result<Self, Error> {
        let location =
            Location::find(host, flag).map_err(|error| format!("kuberc error {error}"))?;
        let (Location::Explicit(file) | Location::Default(file)) = &location else {
            return Ok(Self::default());
        };
        let is_explicit = matches!(location, Location::Explicit(_));

        let text = match host.read(file) {
            Err(FileError::NotFound) if !is_explicit => return Ok(Self::default()),
            Err(error) => Err(error.reading(file)),
            Ok(bytes) => {
                let decoded =
                    decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes));
                Ok(decoded.into_owned())
            }
        };
        let may_have_policy = match &text {
            Ok(text) => text.contains("credentialPlugin"),
            Err(_) => true,
        };

        match text.and_then(|text| first_document(file, &text)) {
            Ok(document) => document.validate(),
            Err(error) if is_explicit => Err(format!("kuberc error kuberc: {error}").into()),
            Err(error) => Ok(Self {
                policy: if may_have_policy {
                    PluginPolicy::DenyAll
                } else {
                    PluginPolicy::AllowAll
                },
                warnings: alloc::vec![format!(
                    "kuberc: no preferences loaded from {file}: {error}"
                )],
                ..Self::default()
            }),
        }
    }
}

/// Decoded preferences that are not yet validated.
#[derive(Default)]
struct Document {
    kuberc: Kuberc,
    policy: String,
    allowlist: Option<Vec<String>>,
}

impl Document {
    fn validate(mut self) -> Result<Kuberc, Error> {
        let Kuberc { aliases, defaults, .. } = &self.kuberc;
        for (index, alias) in aliases.iter().enumerate() {
            if alias.name.is_empty() || !alias.name.bytes().all(|c| c.is_ascii_alphabetic()) {
                return Err("invalid alias name, can only include alphabetical characters"
                    .to_string()
                    .into());
            }
            check_options(&alias.target)?;
            if aliases[..index].iter().any(|earlier| earlier.name == alias.name) {
                return Err(format!("duplicate alias name {}", alias.name).into());
            }
        }

        defaults.iter().try_for_each(check_options)?;
        self.kuberc.policy = PluginPolicy::new(&self.policy, self.allowlist.as_deref())?;
        Ok(self.kuberc)
    }
}

fn check_options(defaults: &Defaults) -> Result<(), String> {
    match defaults.options.iter().find(|(name, _)| name.starts_with('-')) {
        Some((name, _)) => Err(format!("flag name {name} should be in long form without dashes")),
        None => Ok(()),
    }
}

/// The first document that is a `Preference` of a known version.
fn first_document(file: &str, text: &str) -> Result<Document, String> {
    let text = format!("\n{text}");
    let mut documents = text.split("\n---").filter(|it| !is_blank(it)).peekable();
    if documents.peek().is_none() {
        return Ok(Document::default());
    }
    let found = documents.find_map(|text| decode(file, &to_json(text.as_bytes()).ok()?));
    found.ok_or_else(|| format!("no valid preferences found in {file}, use --v=5 to see details"))
}

/// Whether YAML has only white space and comments.
fn is_blank(text: &str) -> bool {
    text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#'))
}

/// The field names of one kuberc version.
struct Names {
    defaults: &'static str,
    options: &'static str,
    policy: &'static [&'static str],
}

fn decode(file: &str, tree: &Value) -> Option<Document> {
    let names = match (tree["kind"].as_str()?, tree["apiVersion"].as_str()?) {
        ("Preference", "kubectl.config.k8s.io/v1beta1") => Names {
            defaults: "defaults",
            options: "options",
            policy: &["credentialPluginPolicy", "credentialPluginAllowlist"],
        },
        ("Preference", "kubectl.config.k8s.io/v1alpha1") => {
            Names { defaults: "overrides", options: "flags", policy: &[] }
        }
        _ => return None,
    };
    let mut document = read_document(&Node::root(tree), &names).ok()?;

    let mut unknown = Vec::new();
    find_unknown(tree, "", "", &names, &mut unknown);
    if !unknown.is_empty() {
        document.kuberc.warnings.push(format!(
            "kuberc: ignoring strict decoding error in {file}: strict decoding error: {}",
            unknown.join(", ")
        ));
    }
    Some(document)
}

fn read_document(root: &Node<'_>, names: &Names) -> Result<Document, String> {
    let mut document = Document::default();
    let defaults = root.field("", names.defaults)?;
    document.kuberc.defaults = defaults.list("", |it| read_defaults(it, names))?;
    document.kuberc.aliases = root.field("", "aliases")?.list("", |it| read_alias(it, names))?;
    if let [policy, allowlist] = names.policy {
        document.policy = root.field("", policy)?.text()?;
        document.allowlist = root.field("", allowlist)?.optional(|it| it.list("", read_allowed))?;
    }
    Ok(document)
}

fn read_defaults(node: &Node<'_>, names: &Names) -> Result<Defaults, String> {
    let options = node.field("", names.options)?.list("", |option| {
        Ok((option.field("", "name")?.text()?, option.field("", "default")?.text()?))
    })?;
    Ok(Defaults { command: node.field("", "command")?.text()?, options })
}

fn read_alias(node: &Node<'_>, names: &Names) -> Result<Alias, String> {
    Ok(Alias {
        name: node.field("", "name")?.text()?,
        target: read_defaults(node, names)?,
        prepend_args: node.field("", "prependArgs")?.texts()?,
        append_args: node.field("", "appendArgs")?.texts()?,
    })
}

/// `name` is the deprecated spelling of `command`.
fn read_allowed(node: &Node<'_>) -> Result<String, String> {
    match (node.field("", "command")?.text()?, node.field("", "name")?.text()?) {
        (command, name) if command.is_empty() => Ok(name),
        (command, name) if name.is_empty() || name == command => Ok(command),
        _ => Err("name and command differ".to_string()),
    }
}

/// Collects the unknown fields of `tree`, an element of the list `list` at `path`.
fn find_unknown(tree: &Value, list: &str, path: &str, names: &Names, unknown: &mut Vec<String>) {
    let known_fields = match list {
        "" => [&["apiVersion", "kind", "aliases", names.defaults][..], names.policy].concat(),
        "aliases" => alloc::vec!["name", "command", "prependArgs", "appendArgs", names.options],
        "credentialPluginAllowlist" => alloc::vec!["name", "command"],
        _ if list == names.defaults => alloc::vec!["command", names.options],
        _ => alloc::vec!["name", "default"],
    };

    for (key, value) in tree.as_object().into_iter().flatten() {
        if !known_fields.contains(&key.as_str()) {
            unknown.push(format!("unknown field \"{path}{key}\""));
            continue;
        }
        for (index, element) in value.as_array().into_iter().flatten().enumerate() {
            find_unknown(element, key, &format!("{path}{key}[{index}]."), names, unknown);
        }
    }
}
