//! Escapes field names as CEL identifiers, like upstream's `Escape`.

use alloc::format;
use alloc::string::String;

use crate::parser::RESERVED;

/// Whether a word is reserved and cannot be an identifier.
pub fn is_reserved(word: &str) -> bool {
    RESERVED.contains(&word) || ["true", "false", "null", "in"].contains(&word)
}

/// Escapes a field name: `a-b` becomes `a__dash__b`. `None` if it cannot be escaped.
pub fn escape(name: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) || !name.chars().all(fits)
    {
        return None;
    }
    if is_reserved(name) {
        return Some(format!("__{name}__"));
    }
    let escapes =
        [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];
    Some(escapes.iter().fold(name.into(), |name: String, (from, to)| name.replace(from, to)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_names_are_escaped_to_cel_identifiers() {
        for (name, escaped) in [
            ("a", Some("a")),
            ("namespace", Some("__namespace__")),
            ("a-b.c/d", Some("a__dash__b__dot__c__slash__d")),
            ("a__b", Some("a__underscores__b")),
            ("1a", None),
            ("a b", None),
            ("", None),
        ] {
            assert_eq!(escape(name).as_deref(), escaped, "{name}");
        }
    }
}
