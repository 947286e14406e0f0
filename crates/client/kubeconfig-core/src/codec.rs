//! Converts between the kubeconfig's JSON tree and its types, with Go's decoding errors.
//!
//! Each type lists its fields once, as [`Slot`]s. Reading, writing, overriding and `kubectl config
//! set` all walk that list. Unknown fields are dropped, as upstream does.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{Engine, alphabet};
use knarr_json_core::{Map, Str, Value, json};

use crate::model::{AuthProvider, Config, Exec};

/// A section of a kubeconfig whose fields can be addressed by name.
pub trait Record: Clone + Default {
    /// Upstream's name of the type, for error messages.
    const GO_TYPE: &'static str;
    /// The fields that are written even if they are empty.
    const ALWAYS_WRITTEN: &'static [&'static str] = &[];

    /// The fields, with their names in the file.
    fn slots(&mut self) -> Vec<(&'static str, Slot<'_>)>;
}

/// One field of a [`Record`].
pub enum Slot<'a> {
    /// A string.
    Text(&'a mut String),
    /// A boolean.
    Bool(&'a mut bool),
    /// Bytes, base64 in the file.
    Bytes(&'a mut Vec<u8>),
    /// A list of strings.
    Texts(&'a mut Vec<String>),
    /// Lists of strings by name.
    Extra(&'a mut BTreeMap<String, Vec<String>>),
    /// Named extensions.
    Extensions(&'a mut BTreeMap<String, Value>),
    /// An authentication provider.
    AuthProvider(&'a mut Option<AuthProvider>),
    /// A credential plugin.
    Exec(&'a mut Option<Exec>),
}

impl Slot<'_> {
    /// Unsets the field.
    pub fn clear(self) {
        self.read(&Node::root(&Value::Null)).expect("null is valid for every field");
    }

    fn read(self, node: &Node<'_>) -> Result<(), String> {
        match self {
            Self::Text(field) => *field = node.text()?,
            Self::Bool(field) => *field = node.boolean()?,
            Self::Bytes(field) => *field = node.bytes()?,
            Self::Texts(field) => *field = node.texts()?,
            Self::Extra(field) => *field = node.map("map[string][]string", Node::texts)?,
            Self::Extensions(field) => *field = read_extensions(node)?,
            Self::AuthProvider(field) => *field = node.optional(read_provider)?,
            Self::Exec(field) => *field = node.optional(read_exec)?,
        }
        Ok(())
    }

    /// The field's value in the file; `None` if it is unset.
    fn write(&self) -> Option<Value> {
        match self {
            Self::Text(text) => (!text.is_empty()).then(|| json!(text)),
            Self::Bool(value) => value.then_some(Value::Bool(true)),
            Self::Bytes(bytes) => (!bytes.is_empty()).then(|| STANDARD.encode(&**bytes).into()),
            Self::Texts(texts) => (!texts.is_empty()).then(|| json!(texts)),
            Self::Extra(extra) => (!extra.is_empty()).then(|| json!(extra)),
            Self::Extensions(extensions) => {
                (!extensions.is_empty()).then(|| write_named(extensions, "extension", Value::clone))
            }
            Self::AuthProvider(provider) => {
                provider.as_ref().map(|it| json!({"name": it.name, "config": it.config}))
            }
            Self::Exec(exec) => exec.as_ref().map(write_exec),
        }
    }
}

/// Sets the fields of `base` that `over` sets. Maps are merged by key.
pub(crate) fn overlay<T: Record>(base: &mut T, over: &T) {
    let mut over = over.clone();
    for ((_, to), (_, from)) in base.slots().into_iter().zip(over.slots()) {
        match (to, from) {
            (Slot::Extra(to), Slot::Extra(from)) => to.append(from),
            (Slot::Extensions(to), Slot::Extensions(from)) => to.append(from),
            (to, from) => {
                if let Some(value) = from.write() {
                    to.read(&Node::root(&value)).expect("a field reads what it writes");
                }
            }
        }
    }
}

/// A value, and its place for error messages.
pub(crate) struct Node<'a> {
    pub(crate) value: &'a Value,
    /// The Go type that has the field.
    owner: &'static str,
    path: String,
}

impl<'a> Node<'a> {
    pub(crate) fn root(value: &'a Value) -> Self {
        Self { value, owner: "", path: String::new() }
    }

    fn with(&self, value: &'a Value) -> Self {
        Self { value, owner: self.owner, path: self.path.clone() }
    }

    /// A field of this value, which must be a struct of the Go type `owner`.
    pub(crate) fn field(&self, owner: &'static str, name: &str) -> Result<Self, String> {
        if !self.value.is_object() && !self.value.is_null() {
            return Err(self.mismatch(&format!("v1.{owner}")));
        }
        Ok(Self { value: &self.value[name], owner, path: format!("{}.{name}", self.path) })
    }

    fn mismatch(&self, go_type: &str) -> String {
        let json_type = match self.value {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let target = match self.path.as_str() {
            "" => "value".to_string(),
            path => format!("struct field {}{path}", self.owner),
        };

        format!("json: cannot unmarshal {json_type} into Go {target} of type {go_type}")
    }

    pub(crate) fn text(&self) -> Result<String, String> {
        match self.value {
            Value::Null => Ok(String::new()),
            Value::String(text) => Ok(text.to_string()),
            _ => Err(self.mismatch("string")),
        }
    }

    fn boolean(&self) -> Result<bool, String> {
        let value = self.value.as_bool().or(self.value.is_null().then_some(false));
        value.ok_or_else(|| self.mismatch("bool"))
    }

    fn bytes(&self) -> Result<Vec<u8>, String> {
        let text = self.text().map_err(|_| self.mismatch("[]uint8"))?;
        decode_base64(&text)
    }

    pub(crate) fn texts(&self) -> Result<Vec<String>, String> {
        self.list("[]string", Self::text)
    }

    pub(crate) fn optional<T>(
        &self,
        read: impl Fn(&Self) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        if self.value.is_null() { Ok(None) } else { read(self).map(Some) }
    }

    pub(crate) fn list<T>(
        &self,
        go_type: &str,
        read: impl Fn(&Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) => items.iter().map(|item| read(&self.with(item))).collect(),
            _ => Err(self.mismatch(go_type)),
        }
    }

    fn map<T>(
        &self,
        go_type: &str,
        read: impl Fn(&Self) -> Result<T, String>,
    ) -> Result<BTreeMap<String, T>, String> {
        let entry =
            |(key, value): (&Str, &'a Value)| Ok((key.to_string(), read(&self.with(value))?));
        match self.value {
            Value::Null => Ok(BTreeMap::new()),
            Value::Object(entries) => entries.iter().map(entry).collect(),
            _ => Err(self.mismatch(go_type)),
        }
    }
}

pub(crate) fn read_record<T: Record>(node: &Node<'_>) -> Result<T, String> {
    let mut record = T::default();
    for (name, slot) in record.slots() {
        slot.read(&node.field(T::GO_TYPE, name)?)?;
    }
    Ok(record)
}

fn write_record<T: Record>(record: &T) -> Value {
    let mut fields = Map::new();
    for (name, slot) in record.clone().slots() {
        let value = slot.write().or_else(|| T::ALWAYS_WRITTEN.contains(&name).then(|| "".into()));
        fields.extend(value.map(|value| (name.to_string(), value)));
    }
    Value::Object(fields)
}

/// Reads a list of `{name: …, KEY: …}`, whose entries have the Go type `named`.
fn read_named<T>(
    node: &Node<'_>,
    (named, key): (&'static str, &str),
    read: impl Fn(&Node<'_>) -> Result<T, String>,
) -> Result<BTreeMap<String, T>, String> {
    let entries = node.list(&format!("[]v1.{named}"), |entry| {
        Ok((entry.field(named, "name")?.text()?, read(&entry.field(named, key)?)?))
    })?;

    let mut by_name = BTreeMap::new();
    for (name, entry) in entries {
        if by_name.insert(name.clone(), entry).is_some() {
            // Upstream's message quotes the whole list, which would leak credentials.
            let element = match named {
                "NamedExtension" => "runtime.Object".to_string(),
                _ => named.replace("Named", "*api."),
            };
            return Err(format!(
                "error converting *[]{named} into *map[string]{element}: duplicate name \
                 \"{name}\" in list"
            ));
        }
    }

    Ok(by_name)
}

fn write_named<T>(by_name: &BTreeMap<String, T>, key: &str, write: impl Fn(&T) -> Value) -> Value {
    let entries = by_name.iter().map(|(name, entry)| json!({"name": name, key: write(entry)}));
    if by_name.is_empty() { Value::Null } else { entries.collect() }
}

fn read_extensions(node: &Node<'_>) -> Result<BTreeMap<String, Value>, String> {
    read_named(node, ("NamedExtension", "extension"), |extension| Ok(extension.value.clone()))
}

fn read_provider(node: &Node<'_>) -> Result<AuthProvider, String> {
    let field = |name: &str| node.field("AuthProviderConfig", name);
    let config = field("config")?.optional(|it| it.map("map[string]string", Node::text))?;
    Ok(AuthProvider { name: field("name")?.text()?, config })
}

fn read_exec(node: &Node<'_>) -> Result<Exec, String> {
    let field = |name: &str| node.field("ExecConfig", name);
    let mut exec = Exec {
        command: field("command")?.text()?,
        args: field("args")?.optional(Node::texts)?,
        env: field("env")?.optional(|env| env.list("[]v1.ExecEnvVar", read_variable))?,
        api_version: field("apiVersion")?.text()?,
        install_hint: field("installHint")?.text()?,
        provide_cluster_info: field("provideClusterInfo")?.boolean()?,
        interactive_mode: field("interactiveMode")?.text()?,
    };

    let version = exec.api_version.strip_prefix("client.authentication.k8s.io/");
    if exec.interactive_mode.is_empty() && matches!(version, Some("v1alpha1" | "v1beta1")) {
        exec.interactive_mode = "IfAvailable".to_string();
    }
    Ok(exec)
}

fn read_variable(node: &Node<'_>) -> Result<(String, String), String> {
    Ok((node.field("ExecEnvVar", "name")?.text()?, node.field("ExecEnvVar", "value")?.text()?))
}

fn write_exec(exec: &Exec) -> Value {
    let variable = |(name, value): &(String, String)| json!({"name": name, "value": value});
    let env = exec.env.as_ref().map(|env| env.iter().map(variable).collect::<Value>());
    let mut tree = json!({
        "command": exec.command, "args": exec.args, "env": env,
        "provideClusterInfo": exec.provide_cluster_info,
    });

    let optional = [
        ("apiVersion", &exec.api_version),
        ("installHint", &exec.install_hint),
        ("interactiveMode", &exec.interactive_mode),
    ];
    for (name, text) in optional.into_iter().filter(|(_, text)| !text.is_empty()) {
        tree[name] = text.as_str().into();
    }
    tree
}

impl Config {
    /// Reads the tree of one file.
    pub fn from_tree(tree: &Value) -> Result<Self, String> {
        check_type(tree)?;
        let root = Node::root(tree);
        let field = |name: &str| root.field("Config", name);
        Ok(Self {
            current_context: field("current-context")?.text()?,
            clusters: read_named(&field("clusters")?, ("NamedCluster", "cluster"), read_record)?,
            users: read_named(&field("users")?, ("NamedAuthInfo", "user"), read_record)?,
            contexts: read_named(&field("contexts")?, ("NamedContext", "context"), read_record)?,
            preferences: read_record(&field("preferences")?)?,
            extensions: read_extensions(&field("extensions")?)?,
        })
    }

    /// The tree that is written to a file, and that `kubectl config view` prints.
    pub fn to_tree(&self) -> Value {
        let mut tree = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": self.current_context,
            "clusters": write_named(&self.clusters, "cluster", write_record),
            "users": write_named(&self.users, "user", write_record),
            "contexts": write_named(&self.contexts, "context", write_record),
        });

        if self.preferences != Default::default() {
            tree["preferences"] = write_record(&self.preferences);
        }
        if !self.extensions.is_empty() {
            tree["extensions"] = write_named(&self.extensions, "extension", Value::clone);
        }
        tree
    }
}

fn check_type(tree: &Value) -> Result<(), String> {
    if !tree.is_object() && !tree.is_null() {
        let go_type = "struct { APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; \
                       Kind string \"json:\\\"kind,omitempty\\\"\" }";
        let error = Node::root(tree).mismatch(go_type);
        return Err(format!("couldn't get version/kind; json parse error: {error}"));
    }

    let text = |name: &str| tree[name].as_str().filter(|text| !text.is_empty());
    match (text("kind").unwrap_or("Config"), text("apiVersion").unwrap_or("v1")) {
        ("Config", "v1") => Ok(()),
        (kind, version) => Err(format!(
            "no kind {kind:?} is registered for version {version:?} in scheme \
             \"k8s.io/client-go/tools/clientcmd/api/latest/latest.go:50\""
        )),
    }
}

/// Decodes padded base64 as Go does: line breaks are skipped, and unused bits may be set.
pub fn decode_base64(text: &str) -> Result<Vec<u8>, String> {
    let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
    let text = text.replace(['\r', '\n'], "");
    GeneralPurpose::new(&alphabet::STANDARD, config).decode(&text).map_err(|_| {
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
        let at = text.bytes().position(|byte| !is_valid(byte)).unwrap_or(text.len() / 4 * 4);
        format!("illegal base64 data at input byte {at}")
    })
}
