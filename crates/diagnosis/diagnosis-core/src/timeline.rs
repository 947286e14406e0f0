//! The arguments and the text output of `knarr history`.

use alloc::format;
use alloc::string::{String, ToString};

use jiff::tz::TimeZone;
use knarr_history_core::{Entry, ObjectRef, Scope, Verb};

use crate::{Snapshot, Target, TargetError, quoted, visible};

/// Resolves `KIND/NAME`, `KIND NAME`, `KIND`, or nothing. An empty namespace is all namespaces.
///
/// # Errors
/// [`TargetError`].
pub fn scope(words: &[String], namespace: &str, cluster: &Snapshot) -> Result<Scope, TargetError> {
    match words {
        [] => Ok(Scope { namespace: namespace.into(), ..Scope::default() }),
        [kind] if !kind.contains('/') => {
            let target = Target::find(kind, namespace, "", cluster);
            target.map(|it| it.scope()).ok_or_else(|| TargetError::Kind(kind.clone()))
        }
        _ => Ok(Target::parse(words, namespace, cluster)?.scope()),
    }
}

/// `deployment.apps/web -n shop`, quoted for a shell.
pub fn arguments(object: &ObjectRef) -> String {
    let name = quoted(&object.to_string());
    match object.namespace.as_str() {
        "" => name,
        namespace => format!("{name} -n {}", quoted(namespace)),
    }
}

/// The command that takes back exactly this write, if there is one.
pub fn undo_command(entry: &Entry) -> Option<String> {
    let prune = if entry.verb == Verb::Created { " --prune" } else { "" };
    let object = arguments(&entry.object);
    entry
        .verb
        .is_undoable()
        .then(|| format!("knarr undo {object} --revision {}{prune}", entry.revision))
}

/// The author of a write, or what is known instead.
pub fn author(entry: &Entry) -> String {
    let unknown = if entry.by_controller { "(a controller)" } else { "(unknown user)" };
    entry.author().unwrap_or_else(|| unknown.into())
}

/// `jane deleted service/db in shop (revision 12)`.
pub fn sentence(entry: &Entry) -> String {
    let Entry { object, revision, verb, .. } = entry;
    let place = if object.namespace.is_empty() { "" } else { " in " };
    let namespace = &object.namespace;
    format!("{} {} {object}{place}{namespace} (revision {revision})", author(entry), verb.phrase())
}

/// The lines of an entry. `flags` select the cluster in its command.
pub fn render(entry: &Entry, zone: &TimeZone, flags: &str) -> String {
    let time = entry.timestamp().map(|time| zone.to_datetime(time));
    let time = time.map(|time| time.strftime("%F %T  ").to_string()).unwrap_or_default();
    let mut text = format!("{time}{}\n", visible(&sentence(entry)));

    let undo = undo_command(entry).map(|command| format!("undo: {command}{flags}"));
    for line in entry.changes.iter().chain(&undo) {
        text += &format!("    {}\n", visible(line));
    }
    text
}
