//! Tracks a watch's progress, to decide how the next watch resumes.

use alloc::string::{String, ToString};

use crate::view::Change;

/// The query for a streaming list, which ends with a marked bookmark (KEP-3157).
const FROM_SCRATCH: &str =
    "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";

/// One event of a watch.
#[derive(Clone, Debug)]
pub enum WatchItem {
    /// An object was added, changed or deleted; never [`Change::Restarted`] or [`Change::Synced`].
    Object(Change),
    /// All changes up to this revision have been sent. A marked bookmark ends the initial list.
    Bookmark {
        /// The bookmark's revision.
        revision: u64,
        /// Whether this bookmark ends the initial list.
        initial_end: bool,
    },
}

/// A resource's position across successive watches.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    revision: u64,
    /// Whether the initial list is complete.
    synced: bool,
    has_placeholders: bool,
}

/// The watch parameter that asks for a placeholder for each object that the server cannot decrypt,
/// instead of an error.
pub const ALLOW_PLACEHOLDERS: &str = "knarr.io/unreadable=true";

/// Whether an object is such a placeholder. Users can set its annotation, but not omit the UID.
pub fn is_placeholder(object: &[u8]) -> bool {
    object.ends_with(br#""annotations":{"knarr.io/unreadable":"true"}}}"#)
        && !object.array_windows().any(|it| it == br#""uid":"#)
}

impl Cursor {
    /// Makes the next watch relist, because the last one expired or its data may be wrong.
    pub fn begin_anew(&mut self) {
        *self = Self::default();
    }

    /// Whether the complete list had placeholders. No event follows when their objects become
    /// readable, so the watch must end soon, and the next one relists.
    pub fn is_partial(&self) -> bool {
        self.synced && self.has_placeholders
    }

    /// Starts a watch. Returns its query and the change to apply to the cache, if any. `asked` is
    /// the number of relists requested so far.
    pub fn begin(&mut self, asked: u64) -> (String, Option<Change>) {
        if self.has_placeholders {
            self.begin_anew();
        }

        // Resume only after a complete list.
        if self.synced {
            let from = self.revision.to_string();
            return (["resourceVersion=", &from, "&allowWatchBookmarks=true"].concat(), None);
        }
        (FROM_SCRATCH.to_string(), Some(Change::Restarted(asked)))
    }

    /// Converts a watch event to a cache change, if it has one.
    pub fn handle(&mut self, item: WatchItem) -> Option<Change> {
        let (revision, change) = match item {
            WatchItem::Object(change) => {
                let (Change::Put(ref object, revision) | Change::Deleted(ref object, revision)) =
                    change
                else {
                    return None;
                };
                self.has_placeholders |= !self.synced && is_placeholder(object);
                (revision, Some(change))
            }
            WatchItem::Bookmark { revision, initial_end } => {
                self.synced |= initial_end;
                (revision, initial_end.then_some(Change::Synced(revision)))
            }
        };

        self.revision = self.revision.max(revision);
        change
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn resumes(cursor: &mut Cursor) -> bool {
        cursor.begin(0).1.is_none()
    }

    #[test]
    fn list_with_a_placeholder_is_never_resumed() {
        let list = |cursor: &mut Cursor, metadata: &str| {
            let annotations = r#""annotations":{"knarr.io/unreadable":"true"}"#;
            let object = [r#"{"metadata":{"#, metadata, annotations, "}}"].concat();
            cursor.handle(WatchItem::Object(Change::Put(object.into(), 7)));
            cursor.handle(WatchItem::Bookmark { revision: 8, initial_end: true });
        };

        let mut cursor = Cursor::default();
        list(&mut cursor, r#""name":"a","#);
        assert!(cursor.is_partial() && !resumes(&mut cursor));
        list(&mut cursor, r#""name":"a","uid":"1","#);
        assert!(!cursor.is_partial() && resumes(&mut cursor));
    }

    #[test]
    fn watch_interrupted_during_its_initial_list_relists() {
        let mut cursor = Cursor::default();
        assert!(!resumes(&mut cursor));
        let put = Change::Put(Bytes::from_static(b"{}"), 7);
        assert!(matches!(cursor.handle(WatchItem::Object(put)), Some(Change::Put(_, 7))));
        assert!(!resumes(&mut cursor));
        let end = WatchItem::Bookmark { revision: 8, initial_end: true };
        assert!(matches!(cursor.handle(end), Some(Change::Synced(8))));
        assert!(cursor.begin(0).0.starts_with("resourceVersion=8&"));
        cursor.begin_anew();
        assert!(!resumes(&mut cursor));
    }
}
