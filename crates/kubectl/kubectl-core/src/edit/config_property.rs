//! `kubectl config set` and `unset`: one property by its dotted path, such as `users.NAME.token`.
//! An entry's name may contain dots; it ends before the first word that is a field.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_kubeconfig_core::{Config, Record, Slot, decode_base64};

use crate::cli::{Invocation, parse_bool};
use crate::{Error, Result};

/// The value to set, and how bytes are written.
#[derive(Clone, Copy)]
enum Change<'a> {
    Set(&'a str),
    SetRaw(&'a str),
    Unset,
}

pub(super) fn set(
    flags: &Invocation<'_>,
    config: &mut Config,
    path: &str,
    value: &str,
) -> Result<String> {
    Error::when(value.is_empty(), "you cannot use set to unset a property")?;
    let is_raw = flags.is_on("set-raw-bytes");
    apply(config, path, if is_raw { Change::SetRaw(value) } else { Change::Set(value) })?;
    Ok(format!("Property {path:?} set."))
}

pub(super) fn unset(config: &mut Config, path: &str) -> Result<String> {
    apply(config, path, Change::Unset)?;
    Ok(format!("Property {path:?} unset."))
}

fn apply(config: &mut Config, path: &str, change: Change<'_>) -> Result<()> {
    Error::when(path.is_empty(), "you must specify a property")?;

    let words: Vec<&str> = path.split('.').collect();
    match (words[0], &words[1..], change) {
        ("current-context", [], _) => assign(Slot::Text(&mut config.current_context), change),
        ("extensions", [], _) => assign(Slot::Extensions(&mut config.extensions), change),
        ("preferences", [], Change::Unset) => {
            config.preferences = Default::default();
            Ok(())
        }
        ("preferences", rest, _) => field(&mut config.preferences, path, rest, change),
        ("clusters", rest, _) => edit_entry(&mut config.clusters, path, rest, change),
        ("contexts", rest, _) => edit_entry(&mut config.contexts, path, rest, change),
        ("users", rest, _) => edit_entry(&mut config.users, path, rest, change),
        _ => Err(format!("unable to parse {path} after [] at api.Config").into()),
    }
}

/// Upstream addresses the impersonation fields by their internal names, such as `act-as`.
fn is_named(field: &str, word: &str) -> bool {
    match field.split('-').next() {
        Some("as") => word.strip_prefix("act-") == Some(field),
        _ => word == field,
    }
}

fn edit_entry<T: Record>(
    entries: &mut BTreeMap<String, T>,
    path: &str,
    words: &[&str],
    change: Change<'_>,
) -> Result<()> {
    // An entry's name may contain dots, so it extends to the first word that names a field.
    let fields: Vec<&str> = T::default().slots().into_iter().map(|(name, _)| name).collect();
    let is_field = |word: &&str| fields.iter().any(|field| is_named(field, word));
    let name_length =
        words.iter().skip(1).position(is_field).map_or(words.len(), |index| index + 1);
    let name = words[..name_length].join(".");
    let rest = &words[name_length..];

    match (change, rest) {
        (Change::Unset, []) if words.is_empty() => entries.clear(),
        (Change::Unset, []) => drop(entries.remove(&name)),
        (Change::Unset, _) if !entries.contains_key(&name) => {
            return Err(format!("current map key `{name}` is invalid").into());
        }
        // Upstream's message prints the map, which would leak credentials.
        (_, []) => return Err(format!("can't set a map to a value: {path}").into()),
        _ => field(entries.entry(name).or_default(), path, rest, change)?,
    }
    Ok(())
}

fn field<T: Record>(record: &mut T, path: &str, words: &[&str], change: Change<'_>) -> Result<()> {
    let mut slots = record.slots().into_iter();
    match slots.find(|(name, _)| matches!(words, [word] if is_named(name, word))) {
        Some((_, slot)) => assign(slot, change),
        None => Err(format!("unable to parse one or more field values of {path}").into()),
    }
}

fn assign(slot: Slot<'_>, change: Change<'_>) -> Result<()> {
    match (slot, change) {
        (slot, Change::Unset) => slot.clear(),
        (Slot::Bytes(bytes), Change::SetRaw(value)) => *bytes = value.into(),
        (Slot::Bytes(bytes), Change::Set(value)) => {
            *bytes = decode_base64(value)
                .map_err(|error| format!("error decoding input value: {error}"))?;
        }
        (Slot::Text(text), Change::Set(value) | Change::SetRaw(value)) => *text = value.to_string(),
        (Slot::Bool(flag), Change::Set(value) | Change::SetRaw(value)) => {
            *flag = parse_bool(value)?
        }
        (Slot::Texts(_), _) => return Err("unrecognized slice type. string".into()),
        _ => return Err("can't set a map to a value".into()),
    }
    Ok(())
}
