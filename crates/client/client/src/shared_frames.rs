//! Decodes a compressed frame once for all watches of a process that receive it. Only simulated
//! nodes need this: a real one has no two identical watches.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use knarr_os::sync::lock;

use crate::stream::Lines;
use crate::{StreamItem, WatchError, compression};

/// Each holds at most [`compression::MAX_EXPANDED`] bytes of events, which makes 128 MiB in all.
const MAX_FRAMES: usize = 512;

/// The events of the latest frames, newest first. See
/// [`WatchStream::share_frames`](crate::WatchStream::share_frames).
#[derive(Default)]
pub struct SharedFrames(Mutex<VecDeque<Arc<Decoded>>>);

pub(crate) struct Decoded {
    frame: Vec<u8>,
    pub(crate) expanded: usize,
    pub(crate) items: Vec<StreamItem>,
}

impl SharedFrames {
    pub(crate) fn decode(&self, frame: &Bytes) -> Result<Arc<Decoded>, WatchError> {
        if let Some(known) = lock(&self.0).iter().find(|known| known.frame == *frame) {
            return Ok(known.clone());
        }

        let events = compression::expand(frame).map_err(WatchError::Garbled)?;
        let expanded = events.len();
        let items = Lines::all_items(events)?;
        let decoded = Arc::new(Decoded { frame: frame.to_vec(), expanded, items });

        let mut latest = lock(&self.0);
        latest.push_front(decoded.clone());
        latest.truncate(MAX_FRAMES);
        Ok(decoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(revisions: &[u64], end: &str) -> Bytes {
        let line = |revision| {
            format!(
                r#"{{"type":"ADDED","object":{{"metadata":{{"resourceVersion":"{revision}"}}}}}}"#
            )
        };
        let lines = Vec::from_iter(revisions.iter().map(line));
        compression::compress((lines.join("\n") + end).as_bytes()).unwrap()
    }

    #[test]
    fn only_an_equal_frame_shares_its_events() {
        let frames = SharedFrames::default();
        let [first, other, again] =
            [[1, 2], [1, 3], [1, 2]].map(|it| frames.decode(&frame(&it, "\n")).unwrap());

        assert!(Arc::ptr_eq(&first, &again));
        assert!(matches!(first.items[..], [_, StreamItem::Event { revision: 2, .. }]));
        assert!(matches!(other.items[..], [_, StreamItem::Event { revision: 3, .. }]));
        assert!(frames.decode(&frame(&[1, 2], "")).is_err(), "the last event is incomplete");
    }
}
