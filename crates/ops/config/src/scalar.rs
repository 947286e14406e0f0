//! Converts YAML scalars to flag values. A scalar reaches its flag as typed: `01` is not a number
//! until the flag's parser makes it one.

use clap::{Arg, Command};
use knarr_json_core::Number;
use knarr_yaml_core::Node;
use knarr_yaml_core::resolve::{Resolved, parse_bool_ignoring_case, resolve};

/// One value of a flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scalar {
    /// The value as typed.
    pub text: String,
    /// The boolean or number that release 0.1 parsed from an unquoted value, if that differs from
    /// `text`.
    pub former: Option<String>,
}

impl From<String> for Scalar {
    fn from(text: String) -> Self {
        Self { text, former: None }
    }
}

impl Scalar {
    /// The values of a scalar or a list of scalars; none for null.
    pub fn all(node: &Node) -> Option<Vec<Self>> {
        match node.items() {
            Some(items) => items.iter().map(Self::one).collect(),
            None if node.is_null() => Some(Vec::new()),
            None => Some(vec![Self::one(node)?]),
        }
    }

    fn one(node: &Node) -> Option<Self> {
        if let Some([item]) = node.items() {
            return Self::one(item);
        }
        let text = node.text().filter(|_| !node.is_null())?;
        let former = node.plain_text().and_then(former).filter(|former| former != text);
        Some(Self { text: text.to_owned(), former })
    }

    /// The text as typed, unless the flag accepts only its YAML meaning: `yes` for a boolean,
    /// `1_000` for a number.
    pub fn for_flag(&self, flag: &Arg) -> &str {
        match &self.former {
            Some(former) if !accepts(flag, &self.text) && accepts(flag, former) => former,
            _ => &self.text,
        }
    }
}

fn accepts(flag: &Arg, value: &str) -> bool {
    let probe = Arg::new("value").value_parser(flag.get_value_parser().clone());
    Command::new("").arg(probe).try_get_matches_from(["", "--", value]).is_ok()
}

/// Release 0.1 had no octal numbers with a leading zero, and read those as floats.
fn former(text: &str) -> Option<String> {
    let digits = text.trim_start_matches(['+', '-']).as_bytes();
    match (parse_bool_ignoring_case(text), resolve(text)) {
        (Some(value), _) => Some(value.to_string()),
        (_, Resolved::Int(number)) if !matches!(digits, [b'0', b'0'..=b'9' | b'_', ..]) => {
            Some(number.to_string())
        }
        _ => Number::from_f64(text.parse().ok()?).map(|number| number.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use knarr_json_core::Value;
    use knarr_yaml_core::Document;

    use super::*;

    /// Release 0.1 read files with this library.
    #[test]
    fn former_scalar_value_matches_the_parser_of_release_0_1() {
        let parts = ["", "0", "1", "8", "10", ".", "e", "x", "o", "b"];
        let pairs = || parts.iter().flat_map(|a| parts.map(|b| format!("{a}{b}")));
        let short = pairs().flat_map(|a| pairs().map(move |b| format!("{a}{b}")));
        let more = ["n", "yes", "oFF", "True", "1_000", "0_1", "+5", "-01", "1e-7", "inf", "'01'"];

        for text in short.chain(more.map(String::from)).filter(|text| !text.is_empty()) {
            let Ok(earlier) = serde_saphyr::from_str::<Value>(&format!("a: {text}")) else {
                continue;
            };
            let earlier = earlier["a"].as_str().map_or(earlier["a"].to_string(), str::to_owned);

            let document = Document::strict(format!("- {text}").as_bytes()).unwrap();
            let scalar = Scalar::all(&document.root).unwrap().remove(0);
            assert_eq!(scalar.text, text.trim_matches('\''));
            if earlier != ".inf" {
                assert_eq!(scalar.former.unwrap_or(scalar.text), earlier, "{text}");
            }
        }
    }
}
