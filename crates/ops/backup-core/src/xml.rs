//! Reads the few XML elements that the S3 client needs.

use alloc::borrow::ToOwned as _;
use alloc::format;
use alloc::string::String;

/// The text of the first element of this name.
pub fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}

/// Whether the root element is closed. HTTP cannot detect truncation of a response that has
/// neither a length nor chunks.
pub fn is_complete(xml: &str) -> bool {
    let root = xml.split('<').skip(1).find(|tag| !tag.starts_with(['?', '!']));
    root.is_some_and(|tag| {
        let name = tag.split(|sign: char| sign == '>' || sign.is_whitespace()).next();
        tag.trim_end().ends_with("/>") || name.is_some_and(|it| xml.contains(&format!("</{it}>")))
    })
}

/// Replaces XML's predefined entities and character references.
pub fn unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(';').and_then(|(name, rest)| Some((entity(name)?, rest))) {
            Some((character, rest)) => plain.extend([character].into_iter().chain(rest.chars())),
            None => plain.extend(["&", part]),
        }
    }
    plain
}

fn entity(name: &str) -> Option<char> {
    let predefined = [("lt", '<'), ("gt", '>'), ("quot", '"'), ("apos", '\''), ("amp", '&')];
    match (name.strip_prefix("#x"), name.strip_prefix('#')) {
        (Some(digits), _) => char::from_u32(u32::from_str_radix(digits, 16).ok()?),
        (_, Some(digits)) => char::from_u32(digits.parse().ok()?),
        _ => predefined.iter().find(|(entity, _)| *entity == name).map(|(_, character)| *character),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_complete_only_with_the_end_of_its_root_element() {
        let whole = "<?xml version=\"1.0\"?>\n <Result xmlns=\"x\"><ETag>a</ETag></Result>";
        assert!(is_complete(whole));
        assert!(is_complete("<Result/>\n"));
        for length in 0..whole.len() {
            assert!(!is_complete(&whole[..length]), "{length}");
        }
    }

    #[test]
    fn character_references_are_decoded_once() {
        assert_eq!(unescape("a&#39;b&#x9;&quot;&amp;lt;&c;&"), "a'b\t\"&lt;&c;&");
    }
}
