//! Reads the server's table of a kind, page by page.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use knarr_api_core::encoded;
use knarr_api_core::json::{items, text};
use knarr_diagnosis_core::{Snapshot, TABLE};
use knarr_json_core::{Value, json};

use crate::problem::{Problem, read};

pub(crate) struct Column<'a> {
    pub(crate) name: &'a str,
    /// Whether kubectl shows it only with `-o wide`.
    pub(crate) is_wide: bool,
}

pub(crate) struct Row<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) cells: Vec<String>,
}

#[derive(Default)]
pub(crate) struct Table<'a> {
    pub(crate) columns: Vec<Column<'a>>,
    pub(crate) rows: Vec<Row<'a>>,
    /// The continue token of the next page; empty after the last.
    pub(crate) next: &'a str,
}

/// A continue token that starts at the same key, but at the latest revision and without expiry.
/// `None` unless the token has upstream's format; an aggregated API may use another one.
pub(crate) fn unpinned(token: &str) -> Option<String> {
    let token: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()?;
    let latest = json!({"v": token["v"], "rv": -1, "start": token["start"].as_str()?});
    (token["v"] == "meta.k8s.io/v1").then(|| URL_SAFE_NO_PAD.encode(latest.to_string()))
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.to_string(),
        other => other.to_string(),
    }
}

impl<'a> Row<'a> {
    fn new(metadata: &'a Value, cells: Vec<String>) -> Self {
        Self { namespace: text(metadata, "/namespace"), name: text(metadata, "/name"), cells }
    }

    /// The cell in a column; empty if there is none.
    pub(crate) fn cell(&self, column: Option<usize>) -> &str {
        column.and_then(|column| self.cells.get(column)).map_or("", String::as_str)
    }
}

impl<'a> Table<'a> {
    /// Appends the page at [`Self::next`]. `target` is a path with a query that has a limit.
    pub(crate) fn read_page(&mut self, target: &str, cluster: &'a Snapshot) -> Result<(), Problem> {
        let next = encoded(unpinned(self.next).as_deref().unwrap_or(self.next));
        let page = read(cluster, &format!("{TABLE}{target}&continue={next}"))?;

        let columns = items(page, "/columnDefinitions").map(|it| Column {
            name: text(it, "/name"),
            is_wide: it["priority"].as_u64().unwrap_or(0) > 0,
        });
        self.columns = columns.collect();

        self.rows.extend(items(page, "/rows").map(|row| {
            Row::new(&row["object"]["metadata"], items(row, "/cells").map(cell).collect())
        }));
        // An aggregated API may answer with a plain list.
        self.rows.extend(items(page, "/items").map(|it| Row::new(&it["metadata"], Vec::new())));
        self.next = text(page, "/metadata/continue");
        Ok(())
    }

    pub(crate) fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn continue_token_is_reset_to_the_latest_revision_only_in_upstream_format() {
        let unpin = |token: Value| {
            let token = unpinned(&URL_SAFE_NO_PAD.encode(token.to_string()))?;
            serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()
        };
        let token = |version, revision| json!({"v": version, "rv": revision, "start": "a/b\0"});
        assert_eq!(unpin(token("meta.k8s.io/v1", 7)), Some(token("meta.k8s.io/v1", -1)));
        assert_eq!(unpin(token("meta.k8s.io/v2", 7)), None);
        assert_eq!(unpin(json!({"v": "meta.k8s.io/v1", "rv": 7})), None);
        assert_eq!(unpin(json!([])), None);
        assert_eq!(unpinned("offset=100"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn unpinning_keeps_the_start_key(start: String, revision: u32) {
            let token = json!({"v": "meta.k8s.io/v1", "rv": revision, "start": start});
            let token = unpinned(&URL_SAFE_NO_PAD.encode(token.to_string())).unwrap();
            let token = URL_SAFE_NO_PAD.decode(token).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&token).unwrap()["start"], start);
        }
    }
}
