//! A cache of the API responses fetched for a diagnosis.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cell::RefCell;

use knarr_api_core::{ObjectKey, Resource, encoded};
use serde_json::Value;

use crate::{Object, items};

/// The API server's response to a GET.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// An object or a list.
    Found(Value),
    /// 404.
    Absent,
    /// Any other error, with its message.
    Refused(String),
}

/// The prefix of a pseudo-path that requests an external DNS lookup. The answer is a list of
/// addresses.
pub const LOOKUP: &str = "dns:";

/// Why nothing can be said.
#[derive(Debug)]
pub(crate) enum Unknown {
    /// Something has yet to be read.
    NotRead,
    /// In words.
    Because(String),
}

impl From<String> for Unknown {
    fn from(why: String) -> Self {
        Self::Because(why)
    }
}

/// Nothing, while something has yet to be read: the caller asks again.
pub(crate) fn or_nothing<T: Default>(told: Result<T, Unknown>) -> Result<T, String> {
    match told {
        Ok(told) => Ok(told),
        Err(Unknown::NotRead) => Ok(T::default()),
        Err(Unknown::Because(why)) => Err(why),
    }
}

/// API responses by path and query. It records lookups that it cannot answer.
#[derive(Debug, Default)]
pub struct Snapshot {
    answers: BTreeMap<String, Answer>,
    missing: RefCell<BTreeSet<String>>,
}

impl Snapshot {
    /// Stores the response for a path.
    pub fn insert(&mut self, path: String, answer: Answer) {
        self.answers.insert(path, answer);
    }

    /// Takes the paths that were looked up but missing since the last call.
    pub fn take_missing(&mut self) -> BTreeSet<String> {
        self.missing.take()
    }

    pub(crate) fn read(&self, path: &str) -> Option<&Answer> {
        let answer = self.answers.get(path);
        if answer.is_none() {
            self.missing.borrow_mut().insert(path.to_string());
        }
        answer
    }

    pub(crate) fn get(&self, resource: Resource, key: &ObjectKey) -> Option<&Answer> {
        self.read(&resource.object_path(key, ""))
    }

    /// What a path has, or nothing where nothing is.
    pub(crate) fn known(&self, path: &str) -> Result<&Value, Unknown> {
        match self.read(path) {
            None => Err(Unknown::NotRead),
            Some(Answer::Found(tree)) => Ok(tree),
            Some(Answer::Absent) => Ok(&Value::Null),
            Some(Answer::Refused(why)) => Err(why.clone().into()),
        }
    }

    /// All items of a collection, or why they are not known.
    pub(crate) fn all(&self, resource: Resource, namespace: &str) -> Result<Vec<&Value>, Unknown> {
        Ok(items(self.known(&resource.path(namespace))?, "/items").collect())
    }

    /// Whether it is known that there is no such object.
    pub(crate) fn is_absent(&self, resource: Resource, key: &ObjectKey) -> bool {
        self.get(resource, key) == Some(&Answer::Absent)
    }

    pub(crate) fn object(&self, resource: Resource, key: &ObjectKey) -> Option<&Value> {
        match self.get(resource, key)? {
            Answer::Found(tree) => Some(tree),
            _ => None,
        }
    }

    /// The items of a collection; none when it may not be read.
    pub(crate) fn list(
        &self,
        resource: Resource,
        namespace: &str,
    ) -> impl Iterator<Item = &Value> + use<'_> {
        self.items(&resource.path(namespace))
    }

    pub(crate) fn items(&self, path: &str) -> impl Iterator<Item = &Value> + use<'_> {
        let found = match self.read(path) {
            Some(Answer::Found(tree)) => tree,
            _ => &Value::Null,
        };
        items(found, "/items")
    }

    /// The newest Event about an object with one of these reasons: its message.
    pub(crate) fn event(&self, object: &Object<'_>, reasons: &[&str]) -> Option<&str> {
        let uid = encoded(&format!("involvedObject.uid={}", object.text("/metadata/uid")));
        let namespace = match object.namespace() {
            "" => "default",
            namespace => namespace,
        };
        let path = format!("/api/v1/namespaces/{namespace}/events?fieldSelector={uid}");
        let events = self.items(&path);
        let events = events.filter(|event| reasons.contains(&crate::text(event, "/reason")));
        let when = |event: &&Value| {
            let times = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"];
            times.map(|at| crate::text(event, at).to_string()).into_iter().max()
        };
        events.max_by_key(when).map(|event| crate::text(event, "/message"))
    }
}
