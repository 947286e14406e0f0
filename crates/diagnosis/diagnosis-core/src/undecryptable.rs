//! Reports objects that an API server cannot decrypt, and decides for `knarr encryption` whether a
//! configuration file is outdated or a key is lost.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Catalog;

use crate::{Answer, Code, Finding, Projection, Reference, Snapshot};

const MANUAL: &str = "see \"Objects that cannot be decrypted\" on the manual's page Security";

/// The storage key that an API server's error names, if it has failed to decrypt that object.
pub fn storage_key(error: &str) -> Option<&str> {
    let (_, rest) = error.split_once("unable to transform key \"")?;
    Some(rest.split_once('"')?.0)
}

/// The object that a storage key holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredObject {
    /// Empty for the core group.
    pub group: String,
    /// Such as `secrets`.
    pub plural: String,
    /// The kind of a custom object is its plural and group.
    pub object: Reference,
}

impl StoredObject {
    /// `None` if the key is not an object's.
    pub fn parse(key: &str, catalog: &Catalog) -> Option<Self> {
        let built_in = catalog.kinds().find_map(|it| Some((it, key.strip_prefix(&it.prefix())?)));
        let (group, plural, kind, rest) = match built_in {
            Some((it, rest)) => (&*it.group, &*it.plural, it.kind.to_lowercase(), rest),
            None => {
                let (group, rest) = key.strip_prefix("/registry/")?.split_once('/')?;
                let (plural, rest) = rest.split_once('/')?;
                (group, plural, format!("{plural}.{group}"), rest)
            }
        };

        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        let object = Reference::new(&kind, namespace, name);
        Some(Self { group: group.into(), plural: plural.into(), object })
    }
}

/// A finding, with its resource, for each object that has made a request fail.
pub(crate) fn problems(cluster: &Snapshot) -> Vec<(String, Finding)> {
    // Past versions are expected to become unreadable when their key is pruned.
    let is_current =
        |path: &str| cluster.moment.is_none() && Projection::of(path).1.starts_with("/api");
    let keys = cluster.answers().iter().filter_map(|(path, answer)| match answer {
        Answer::Refused(error) if is_current(path) => storage_key(error.message()),
        _ => None,
    });

    let keys = BTreeSet::from_iter(keys).into_iter();
    keys.filter_map(|key| StoredObject::parse(key, cluster.catalog())).map(problem).collect()
}

fn problem(StoredObject { group, plural, object }: StoredObject) -> (String, Finding) {
    let resource = if group.is_empty() { plural } else { format!("{plural}.{group}") };
    let text = format!("the API server cannot decrypt {object}, so lists that include it fail");
    let remedy = format!(
        "run `knarr encryption status` on a server, and restore the key or its KMS; if the key is \
         lost, {MANUAL}"
    );
    (resource, Finding::new(Code::ObjectUndecryptable, text).remedy(remedy).about(object))
}

/// A server's attempt to read an object.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The server's URL.
    pub server: String,
    /// Whether it has loaded the configuration file in question.
    pub has_file: bool,
    /// Whether it has decrypted the object, or the object no longer exists.
    pub can_read: bool,
}

/// An object that a configuration file may be unable to decrypt.
#[derive(Clone, Debug)]
pub struct Suspect {
    /// Its storage key.
    pub object: String,
    /// The name of its encryption key, if the local store shows that the file lacks that.
    pub missing_key: Option<String>,
    /// One for each server that can be asked.
    pub attempts: Vec<Attempt>,
}

impl Suspect {
    /// A server that has loaded the file is the best evidence: the local store may be behind.
    fn is_undecryptable_with_file(&self) -> bool {
        let mut with_file = self.attempts.iter().filter(|it| it.has_file).peekable();
        let has_evidence = with_file.peek().is_some() || self.missing_key.is_some();
        has_evidence && with_file.all(|it| !it.can_read)
    }

    fn reader(&self) -> Option<&str> {
        Some(&self.attempts.iter().find(|it| it.can_read)?.server)
    }
}

/// Why `file` must be neither copied to other servers nor edited, with the remedy; `None` if it can
/// decrypt all suspects.
pub fn objection(file: &str, suspects: &[Suspect]) -> Option<String> {
    // An outdated file comes first, because its replacement may have the other keys too.
    let suspects = suspects.iter().filter(|it| it.is_undecryptable_with_file());
    let suspect = suspects.min_by_key(|it| it.reader().is_none())?;

    let object = &suspect.object;
    let key = suspect.missing_key.as_ref().map_or("the key".into(), |it| format!("the key {it}"));
    Some(match suspect.reader() {
        Some(server) => format!(
            "{file} is outdated: it lacks {key} that encrypts {object}. Replace it with the \
             configuration that {server} has loaded, and restart this server unless it reloads \
             the file"
        ),
        None => format!(
            "{object} cannot be decrypted: no ready server has {key} that encrypts it. Restore \
             that key from a stopped server or a backup, or repair its KMS. If it is lost, {MANUAL}"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(server: &str, has_file: bool, can_read: bool) -> Attempt {
        Attempt { server: server.into(), has_file, can_read }
    }

    fn judge(missing_key: Option<&str>, attempts: &[Attempt]) -> String {
        let missing_key = missing_key.map(String::from);
        let suspect = Suspect { object: "s".into(), missing_key, attempts: attempts.into() };
        objection("f", &[suspect]).unwrap_or_default()
    }

    #[test]
    fn file_is_outdated_if_only_a_server_without_it_can_read() {
        let own = attempt("own", true, false);
        let other = attempt("other", false, true);

        for text in [judge(None, &[own, other.clone()]), judge(Some("k"), &[other])] {
            assert!(text.starts_with("f is outdated") && text.contains("that other has"), "{text}");
        }
    }

    #[test]
    fn key_is_lost_if_no_server_can_read() {
        let text = judge(Some("k"), &[attempt("own", true, false), attempt("other", false, false)]);
        assert!(text.contains("no ready server has the key k") && text.ends_with(MANUAL), "{text}");
    }

    #[test]
    fn file_is_not_blamed_for_servers_that_have_not_loaded_it() {
        let stale = attempt("stale", false, false);
        assert_eq!(judge(Some("k"), &[attempt("own", true, true), stale.clone()]), "");
        assert_eq!(judge(None, &[stale]), "");
    }
}
