//! `kubectl kuberc set`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::json::elements;
use knarr_json_core::{Value, json};
use knarr_kubeconfig_core::PluginPolicy;

use crate::cli::Invocation;
use crate::tree::map_at;
use crate::{Error, Result};

const API_VERSION: &str = "kubectl.config.k8s.io/v1beta1";

/// The new contents of a kuberc file; `old` is null if it is missing or empty.
pub fn set(flags: &Invocation<'_>, old: &Value) -> Result<Value> {
    let mut file = match old {
        Value::Null => json!({"apiVersion": API_VERSION, "kind": "Preference"}),
        _ if old["apiVersion"] == API_VERSION => old.clone(),
        _ => {
            return Err(
                format!("error parsing kuberc file: apiVersion is not {API_VERSION}").into()
            );
        }
    };
    for list in ["aliases", "defaults"] {
        map_at(&mut file, "").entry(list).or_insert(Value::Null);
    }

    match flags.text("section") {
        section @ ("defaults" | "aliases") => set_entry(flags, &mut file, section)?,
        "credentialplugin" => set_policy(flags, &mut file)?,
        other => {
            let sections = "\"defaults\", \"aliases\", or \"credentialplugin\"";
            return Err(format!("--section must be {sections}, got: {other}").into());
        }
    }
    Ok(file)
}

fn set_entry(flags: &Invocation<'_>, file: &mut Value, section: &str) -> Result<()> {
    let is_alias = section == "aliases";
    check_entry_flags(flags, is_alias)?;

    let options = flags.list("option").iter().map(|it| option(it)).collect::<Result<Vec<_>>>()?;
    let id_field = if is_alias { "name" } else { "command" };
    let mut entries = Vec::from_iter(elements(&file[section]).cloned());

    let id = flags.text(id_field);
    let existing = entries.iter().position(|entry| entry[id_field] == id);
    let problem = if is_alias {
        format!("alias {id:?} already exists, use --overwrite to replace")
    } else {
        format!("defaults for command {id:?} already exist, use --overwrite to replace")
    };
    Error::when(existing.is_some() && !flags.is_on("overwrite"), &problem)?;

    let index = existing.unwrap_or_else(|| {
        entries.push(if is_alias { json!({"name": id}) } else { json!({"options": null}) });
        entries.len() - 1
    });

    entries[index]["command"] = flags.text("command").into();
    let lists = [
        ("options", json!(options)),
        ("prependArgs", json!(flags.list("prependarg"))),
        ("appendArgs", json!(flags.list("appendarg"))),
    ];
    for (field, list) in lists.into_iter().filter(|(_, list)| elements(list).next().is_some()) {
        entries[index][field] = list;
    }

    file[section] = entries.into();
    Ok(())
}

fn check_entry_flags(flags: &Invocation<'_>, is_alias: bool) -> Result<()> {
    Error::when(is_alias && !flags.has("name"), "--name is required when --section=aliases")?;
    let problem = "--name should not be specified when --section=defaults";
    Error::when(!is_alias && flags.has("name"), problem)?;

    let prepended = flags.list("prependarg");
    let appended = flags.list("appendarg");
    let problem = "--prependarg and --appendarg are only valid for --section=aliases";
    Error::when(!is_alias && prepended.len() + appended.len() > 0, problem)?;

    let problem = "--command is required when --section=aliases or --section=defaults";
    Error::when(!flags.has("command"), problem)
}

fn option(pair: &str) -> Result<Value> {
    let invalid = || format!("invalid option format {pair:?}, expected flag=value");
    let (name, value) = pair.split_once('=').ok_or_else(invalid)?;
    Ok(json!({"name": name.trim_start_matches('-'), "default": value}))
}

fn set_policy(flags: &Invocation<'_>, file: &mut Value) -> Result<()> {
    const WHEN: &str = "when --section=credentialplugin";

    let policy = flags.text("policy");
    let entries = flags.list("allowlist-entry");
    let problem = match (policy, entries) {
        ("AllowAll" | "DenyAll", []) | ("Allowlist", [_, ..]) => String::new(),
        ("", _) => format!("--policy is required {WHEN}"),
        ("Allowlist", _) => format!("--allowlist-entry is required {WHEN} and --policy=Allowlist"),
        ("AllowAll" | "DenyAll", _) => {
            format!("--allowlist-entry may only be used {WHEN} and --policy=Allowlist")
        }
        _ => {
            // Upstream's tests expect the two spaces.
            format!("--policy must be  \"AllowAll\", \"DenyAll\", or \"Allowlist\", got: {policy}")
        }
    };
    Error::when(!problem.is_empty(), &problem)?;

    let entries = entries.iter().flat_map(|entry| entry.split(','));
    let commands = entries.map(allowed_command).collect::<Result<Vec<_>>>()?;
    // Validate before writing: an invalid file would break every later command, even this one.
    PluginPolicy::new(policy, Some(&commands[..]).filter(|it| !it.is_empty()))?;

    let file = map_at(file, "");
    file.insert("credentialPluginPolicy".to_string(), policy.into());
    file.remove("credentialPluginAllowlist");
    if !commands.is_empty() {
        let list = commands.iter().map(|command| json!({"command": command})).collect();
        file.insert("credentialPluginAllowlist".to_string(), list);
    }
    Ok(())
}

fn allowed_command(entry: &str) -> Result<String> {
    let problem = match entry.split_once('=') {
        Some(("command", value)) if !value.trim().is_empty() => return Ok(value.to_string()),
        Some(("command", _)) => "empty value in allowlist entry for field \"command\"".into(),
        Some(("name", _)) => {
            "allowlist entry field \"name\" is deprecated, use \"command\" instead".into()
        }
        Some((field, _)) => format!("unrecognized allowlist entry field: {field:?}"),
        None => format!("improperly formatted allowlist entry: {entry:?}"),
    };
    Err(Error::Message(problem))
}
