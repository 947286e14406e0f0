//! Tracks a watch's progress, to decide how the next watch resumes.

use alloc::string::{String, ToString};

use crate::view::Change;

/// With everything there is, closed by a marked bookmark (KEP-3157).
const FROM_SCRATCH: &str =
    "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";

/// What a watch told.
#[derive(Clone, Debug)]
pub enum WatchItem {
    /// An object came, changed or went; never [`Change::Restarted`] or [`Change::Synced`].
    Object(Change),
    /// Everything up to this revision has been told; the marked one closes the first list.
    Bookmark {
        /// Up to where.
        revision: u64,
        /// Whether everything there was at the beginning has been told.
        initial_end: bool,
    },
}

/// The position of one resource's watches, the one after the other.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    revision: u64,
    /// Whether everything that was there at the beginning has been told.
    synced: bool,
}

impl Cursor {
    /// The next watch is to begin from scratch: the last one fell out of the history, or what it
    /// told may be wrong.
    pub fn begin_anew(&mut self) {
        *self = Self::default();
    }

    /// A watch begins. Its query, and what it means for the objects known so far; readings from
    /// scratch had been `asked` for so often.
    pub fn begin(&mut self, asked: u64) -> (String, Option<Change>) {
        // Only from where everything before is known.
        if self.synced {
            let from = self.revision.to_string();
            return (["resourceVersion=", &from, "&allowWatchBookmarks=true"].concat(), None);
        }
        (FROM_SCRATCH.to_string(), Some(Change::Restarted(asked)))
    }

    /// What an item says of the objects, if anything.
    pub fn handle(&mut self, item: WatchItem) -> Option<Change> {
        let (revision, change) = match item {
            WatchItem::Object(change) => {
                let (Change::Put(_, revision) | Change::Deleted(_, revision)) = change else {
                    return None;
                };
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
    fn a_watch_that_ends_within_its_first_list_begins_anew() {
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
