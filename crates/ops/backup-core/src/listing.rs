//! Collects the pages of an S3 listing (ListObjectsV2).
//!
//! Retention deletes by a listing. So a key counts once however often it is listed, and a listing
//! that cannot be read to its end is an error.

use alloc::collections::BTreeSet;
use alloc::string::String;

use crate::xml::{element, is_complete, unescape};

/// Ends the listing of a server that never runs out of continuation tokens.
const MAX_PAGES: usize = 10_000;

/// Why a listing is unusable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListingError {
    /// A page is not a whole listing.
    #[error("the server's response is cut off or is not a listing")]
    Malformed,
    /// A truncated page does not lead to a new one.
    #[error("the listing is truncated, but the server sent no new continuation token")]
    NoContinuation,
    /// The listing does not end.
    #[error("the listing has more than {MAX_PAGES} pages")]
    TooLong,
}

/// The keys of the pages so far.
#[derive(Debug, Default)]
pub struct Listing {
    keys: BTreeSet<String>,
    tokens: BTreeSet<String>,
}

impl Listing {
    /// Adds a page. Returns the continuation token of the next one, or `None` after the last.
    pub fn add_page(&mut self, page: &str) -> Result<Option<String>, ListingError> {
        // Servers differ in how the name of the root element goes on.
        if !page.contains("<List") || !is_complete(page) {
            return Err(ListingError::Malformed);
        }
        let keys = page.split("<Contents>").skip(1).filter_map(|entry| element(entry, "Key"));
        self.keys.extend(keys.map(unescape));

        // Some servers send a token, empty or not, with the last page too.
        let token = element(page, "NextContinuationToken").filter(|token| !token.is_empty());
        let is_truncated = match element(page, "IsTruncated") {
            Some(text) => !text.trim().eq_ignore_ascii_case("false"),
            None => token.is_some(),
        };
        if !is_truncated {
            return Ok(None);
        }

        let token = token.map(unescape).ok_or(ListingError::NoContinuation)?;
        if !self.tokens.insert(token.clone()) {
            return Err(ListingError::NoContinuation);
        }
        if self.tokens.len() >= MAX_PAGES {
            return Err(ListingError::TooLong);
        }
        Ok(Some(token))
    }

    /// The keys of all pages.
    pub fn into_keys(self) -> BTreeSet<String> {
        self.keys
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec::Vec;

    use knarr_random_core::Random;
    use knarr_test_runner::seeds;

    use super::*;

    fn page(keys: &[String], is_truncated: bool, token: &str) -> String {
        let entry = |key: &String| {
            let key = key.replace('&', "&amp;").replace('<', "&lt;");
            format!("<Contents><Key>{key}</Key></Contents>")
        };
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{}\
             <NextContinuationToken>{token}</NextContinuationToken></ListBucketResult>",
            keys.iter().map(entry).collect::<String>()
        )
    }

    #[test]
    fn listing_ends_with_the_page_that_is_not_truncated() {
        for token in ["", "more"] {
            assert_eq!(Listing::default().add_page(&page(&[], false, token)), Ok(None));
        }
    }

    #[test]
    fn token_decides_if_a_page_does_not_say_whether_it_is_truncated() {
        for (token, next) in [("", None), ("a&amp;b", Some("a&b".into()))] {
            let page = page(&[], true, token).replace("<IsTruncated>true</IsTruncated>", "");
            assert_eq!(Listing::default().add_page(&page), Ok(next));
        }
    }

    #[test]
    fn listing_that_cannot_be_read_to_its_end_is_an_error() {
        let add = |listing: &mut Listing, token: &str| listing.add_page(&page(&[], true, token));
        let mut listing = Listing::default();
        assert_eq!(add(&mut listing, ""), Err(ListingError::NoContinuation));
        assert_eq!(listing.add_page("<html>Sign in</html>"), Err(ListingError::Malformed));

        add(&mut listing, "a").unwrap();
        add(&mut listing, "b").unwrap();
        assert_eq!(add(&mut listing, "a"), Err(ListingError::NoContinuation));

        let endless = (0..MAX_PAGES).find_map(|it| add(&mut listing, &format!("{it}")).err());
        assert_eq!(endless, Some(ListingError::TooLong));
    }

    #[test]
    fn overlapping_pages_yield_each_key_once_and_cut_pages_are_refused() {
        const PIECES: [&str; 7] = ["a", "&", "<Key>", "&lt;", "ü", " ", "<IsTruncated>false</"];

        seeds::for_each(200, |seed| {
            let mut random = Random(seed);
            let mut below = |limit: usize| random.index(limit);
            let keys: Vec<String> =
                (0..8).map(|_| (0..3).map(|_| PIECES[below(PIECES.len())]).collect()).collect();
            let second_start = below(8);
            let first = page(&keys[..second_start + below(8 - second_start)], true, "next");

            let mut listing = Listing::default();
            assert_eq!(listing.add_page(&first), Ok(Some("next".into())));
            assert_eq!(listing.add_page(&page(&keys[second_start..], false, "")), Ok(None));
            assert_eq!(listing.into_keys(), BTreeSet::from_iter(keys));

            let cut = &first[..first.floor_char_boundary(below(first.len()))];
            assert_eq!(Listing::default().add_page(cut), Err(ListingError::Malformed));
        });
    }
}
