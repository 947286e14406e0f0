//! Describes an object of any kind as an indented tree with readable labels.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_jsonpath_core::go_format;

use crate::Outcome;
use crate::fields::members;
use crate::page::{NAME, NAMESPACE, Page};

/// The members of `metadata` that the tree leaves out.
const SKIPPED: [&str; 5] = ["annotations", "labels", "managedFields", "name", "namespace"];
const ACRONYMS: [&str; 4] = ["API", "GUID", "UID", "URL"];

pub(crate) fn object(page: &mut Page<'_>, object: &Value) -> Outcome {
    page.header(object, &[NAME, NAMESPACE]);
    for (name, value) in members(object) {
        let skipped: &[&str] = if name == "metadata" { &SKIPPED } else { &[] };
        write_member(page, "", name, value, skipped);
    }
    Ok(())
}

fn write_member(page: &mut Page<'_>, indent: &str, name: &str, value: &Value, skipped: &[&str]) {
    let label = label(name);
    let children = match value {
        Value::Array(elements) => elements.as_slice(),
        Value::Object(_) => core::slice::from_ref(value),
        scalar => return page.line(format!("{indent}{label}:\t{}", go_format::display(scalar))),
    };

    page.line(format!("{indent}{label}:"));
    let indent = format!("{indent}  ");
    for child in children {
        if !child.is_object() {
            page.line(format!("{indent}{}", go_format::display(child)));
        }
        for (name, value) in members(child).filter(|(name, _)| !skipped.contains(&name.as_str())) {
            write_member(page, &indent, name, value, &[]);
        }
    }
}

/// `apiVersion` becomes `API Version`. A name with other characters than letters and `-` stays.
fn label(name: &str) -> String {
    if name.contains(|c: char| !c.is_alphabetic() && c != '-') {
        return name.to_owned();
    }

    let mut words = words(name).into_iter().peekable();
    let mut labels = Vec::new();
    while let Some(mut word) = words.next() {
        // An acronym absorbs the next word: `CID` and `Rs` become `CIDRs`.
        if word.len() >= 2 && word.chars().all(|c| c == '-' || c.is_uppercase()) {
            word.extend(words.next_if(|next| next.starts_with(|c: char| c.is_ascii_uppercase())));
        }
        let upper = word.to_uppercase();
        labels.push(if ACRONYMS.contains(&upper.as_str()) { upper } else { capitalize(&word) });
    }
    labels.join(" ")
}

/// Splits a camel-case name into words. The last of several capitals starts the next word.
fn words(name: &str) -> Vec<String> {
    let case_of = |c: char| (c.is_lowercase(), c.is_uppercase());
    let letters: Vec<char> = name.chars().collect();

    let mut words: Vec<String> = Vec::new();
    for (index, &c) in letters.iter().enumerate() {
        let is_before_lowercase = letters.get(index + 1).is_some_and(|next| next.is_lowercase());
        let is_initial = c.is_uppercase() && is_before_lowercase;
        let continues_word = match letters[..index].last() {
            None => false,
            Some(previous) if previous.is_uppercase() && c.is_lowercase() => true,
            Some(previous) => case_of(*previous) == case_of(c) && !is_initial,
        };

        match words.last_mut() {
            Some(word) if continues_word => word.push(c),
            _ => words.push(String::from(c)),
        }
    }
    words
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    let first = letters.next();
    first.into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}
