//! `kubectl set env`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Value, json};

use super::set::containers;
use super::{Change, Edit, NO_OBJECTS, Report};
use crate::cli::Invocation;
use crate::syntax::{is_change, split_changes, validate_env_name};
use crate::tree::{group_kind, name};
use crate::{Error, Result};

#[derive(Clone, Debug, Default)]
pub(super) struct Env {
    /// The `EnvVar` objects to set, with `--prefix` applied.
    set: Vec<Value>,
    remove: Vec<String>,
}

pub(super) fn parse<'a>(flags: &'a Invocation<'_>, stdin: &str) -> Result<(&'a [String], Change)> {
    let split = split_changes(&flags.args, "environment", |arg| is_change(arg) || arg == "-");
    let problem = "all resources must be specified before environment changes";
    let (objects, specs) = split.map_err(|_| format!("{problem}: [{}]", flags.args.join(" ")))?;

    Error::when(objects.is_empty() && !flags.has_files(), NO_OBJECTS)?;
    let problem = "--list and --output may not be specified together";
    Error::when(flags.is_on("list") && flags.has("output"), problem)?;
    let problem = "when specifying --keys, a configmap or secret must be provided with --from";
    Error::when(!flags.list("keys").is_empty() && !flags.has("from"), problem)?;

    let mut pairs = Vec::new();
    let mut remove = Vec::new();
    for spec in flags.list("env").iter().chain(specs) {
        if spec == "-" {
            let uncommented = stdin.lines().filter_map(|line| line.split('#').next());
            pairs.extend(uncommented.filter_map(|line| line.split_once('=')));
        } else if let Some((name, value)) = spec.split_once('=') {
            validate_env_name(name)?;
            pairs.push((name, value));
        } else if let Some(name) = spec.strip_suffix('-') {
            remove.push(name.to_string());
        } else {
            return Err(format!("unknown environment variable: {spec}").into());
        }
    }

    let problem =
        "can not both modify and remove the same environment variable in the same command";
    Error::when(pairs.iter().any(|pair| remove.iter().any(|name| name == pair.0)), problem)?;

    let prefix = flags.text("prefix");
    let set = pairs
        .iter()
        .map(|(name, value)| json!({"name": format!("{prefix}{name}"), "value": value}));
    Ok((objects, Change::Env(Env { set: set.collect(), remove })))
}

impl Env {
    pub(super) fn apply(
        &self,
        flags: &Invocation<'_>,
        object: &mut Value,
        report: &mut Report,
    ) -> Result<&'static str> {
        let pattern = flags.text("containers");
        let subject = format!("{}/{}", group_kind(object).1, name(object));
        let matching = containers(object, pattern)?;
        if matching.is_empty() {
            let problem = "does not have any containers matching";
            report.warnings.push(format!("Warning: {subject} {problem} {pattern:?}"));
        }

        for container in matching {
            container["env"] = self.updated_env(flags, container)?.into();
        }
        Ok("env updated")
    }

    /// Applies the changes. Existing variables keep their order, and new ones are appended.
    fn updated_env(&self, flags: &Invocation<'_>, container: &Value) -> Result<Vec<Value>> {
        let mut env = Vec::new();
        let mut handled_names = Vec::from_iter(self.remove.iter().map(|it| &**it));

        for old in items(container, "/env") {
            let name = text(old, "/name");
            let value = text(old, "/value");
            let new = self.set.iter().find(|new| new["name"] == name);
            if !flags.is_on("overwrite") && new.is_some_and(|new| text(new, "/value") != value) {
                let problem =
                    format!("'{name}' already has a value ({value}), and --overwrite is false");
                return Err(problem.into());
            }

            if !handled_names.contains(&name) {
                if new.is_some() {
                    handled_names.push(name);
                }
                env.push(new.unwrap_or(old).clone());
            }
        }

        for new in &self.set {
            if !handled_names.contains(&text(new, "/name")) {
                handled_names.push(text(new, "/name"));
                env.push(new.clone());
            }
        }
        Ok(env)
    }
}

impl Edit<'_> {
    /// For `set env --from`: adds a reference to each key of the object that the flag names.
    pub fn add_env_from(&mut self, source: &Value, warnings: &mut Vec<String>) -> Result<()> {
        let Change::Env(env) = &mut self.change else { return Ok(()) };
        let field = match group_kind(source) {
            ("", "Secret") => "secretKeyRef",
            ("", "ConfigMap") => "configMapKeyRef",
            _ => return Err("unsupported resource specified in --from".into()),
        };

        let wanted_keys = self.flags.list("keys");
        let prefix = self.flags.text("prefix");
        let keys = source["data"].as_object().into_iter().flat_map(|data| data.keys());
        for key in
            keys.filter(|key| wanted_keys.is_empty() || wanted_keys.iter().any(|it| it == *key))
        {
            let variable = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_").to_uppercase();
            if variable != *key {
                warnings.push(format!("Warning: key {key} transferred to {variable}"));
            }

            let value_from = json!({field: {"name": name(source), "key": key}});
            env.set.push(json!({"name": format!("{prefix}{variable}"), "valueFrom": value_from}));
        }
        Ok(())
    }

    /// The output of `set env --list` for an edited object. `resolve` is given a container and a
    /// `valueFrom`, and returns the value if `--resolve` could look it up.
    pub fn list_env(
        &self,
        object: &Value,
        resolve: &mut dyn FnMut(&Value, &Value) -> Option<String>,
    ) -> Result<String> {
        let mut copy = object.clone();
        let mut lines = String::new();
        for container in containers(&mut copy, self.flags.text("containers"))? {
            let kind = group_kind(object).1;
            let container_name = text(container, "/name");
            lines += &format!("# {kind} {}, container {container_name}\n", name(object));

            for variable in items(container, "/env") {
                let name = text(variable, "/name");
                let value_from = &variable["valueFrom"];
                let value = match value_from {
                    Value::Null => Some(text(variable, "/value").to_string()),
                    value_from => resolve(container, value_from),
                };
                lines += &match value {
                    Some(value) => format!("{name}={value}\n"),
                    None => format!("# {name} from {}\n", describe_reference(value_from)),
                };
            }
        }
        Ok(lines)
    }
}

/// The value of a `fieldRef` to an object's metadata, or of a container's `resourceFieldRef`.
pub fn downward_value(object: &Value, container: &Value, from: &Value) -> Option<String> {
    if let Some(path) = from["fieldRef"]["fieldPath"].as_str() {
        let field = path.strip_prefix("metadata.")?;
        let value = match field.strip_suffix("']").and_then(|it| it.split_once("['")) {
            Some((map, key)) => &object["metadata"][map][key],
            None => &object["metadata"][field],
        };
        return value.as_str().map(String::from);
    }

    let reference = &from["resourceFieldRef"];
    let (list, resource) = text(reference, "/resource").split_once('.')?;
    let milli = |value: &Value| Some(value.as_str()?.parse::<Quantity>().ok()?.milli_value());
    let divisor = milli(&reference["divisor"]).filter(|it| *it > 0).unwrap_or(1000);
    let amount = milli(&container["resources"][list][resource]).unwrap_or_default();
    Some(amount.unsigned_abs().div_ceil(divisor.unsigned_abs()).to_string())
}

fn describe_reference(from: &Value) -> String {
    let Some((kind, reference)) = from.as_object().and_then(|from| from.iter().next()) else {
        return "invalid valueFrom".to_string();
    };

    let name = text(reference, "/name");
    let key = text(reference, "/key");
    match (kind.as_str(), text(reference, "/containerName")) {
        ("configMapKeyRef", _) => format!("configmap {name}, key {key}"),
        ("secretKeyRef", _) => format!("secret {name}, key {key}"),
        ("fieldRef", _) => format!("field path {}", text(reference, "/fieldPath")),
        ("resourceFieldRef", "") => format!("resource field {}", text(reference, "/resource")),
        ("resourceFieldRef", owner) => {
            format!("resource field {owner}/{}", text(reference, "/resource"))
        }
        _ => "invalid valueFrom".to_string(),
    }
}
