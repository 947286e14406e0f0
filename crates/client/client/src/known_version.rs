//! Reopens the watch of a single object without receiving the object again.

use crate::{EventType, StreamItem};

/// The resourceVersion of the object that successive streaming lists of one name have delivered.
///
/// If the object still has it, knarr's API server replaces the initial event and its closing
/// bookmark with a plain bookmark. Other servers ignore the parameter and send both.
#[derive(Debug, Default)]
pub struct KnownVersion {
    revision: Option<u64>,
    /// Whether the current watch has had an event.
    has_event: bool,
}

impl KnownVersion {
    /// Starts a watch. Returns the text to append to its query.
    pub fn begin(&mut self) -> String {
        self.has_event = false;
        self.revision.map(|it| format!("&knarr.io/known-version={it}")).unwrap_or_default()
    }

    /// Records an item of the current watch.
    pub fn observe(&mut self, item: &StreamItem) {
        match item {
            StreamItem::Event { event, revision, .. } => {
                self.has_event = true;
                self.revision = (*event != EventType::Deleted).then_some(*revision);
            }
            StreamItem::Bookmark { initial_end: true, .. } if !self.has_event => {
                self.revision = None;
            }
            StreamItem::Bookmark { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_known_until_the_object_is_deleted_or_missing() {
        let event = |event, revision| StreamItem::Event { event, object: "{}".into(), revision };
        let bookmark = |initial_end| StreamItem::Bookmark { revision: 99, initial_end };
        let mut known = KnownVersion::default();

        for (items, expected) in [
            (vec![event(EventType::Added, 7), bookmark(true)], "7"),
            (vec![bookmark(false)], "7"),
            (vec![bookmark(true)], ""),
            (vec![event(EventType::Added, 8), event(EventType::Modified, 9)], "9"),
            (vec![event(EventType::Deleted, 10)], ""),
        ] {
            items.iter().for_each(|item| known.observe(item));
            assert_eq!(known.begin().rsplit('=').next(), Some(expected));
        }
    }
}
