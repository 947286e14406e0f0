//! Parses `hosts.toml`. Messages have a line and quote no value: headers hold credentials.
//!
//! As in containerd, an unknown key does not make the file invalid. It gets a warning.

use std::ops::Range;

use knarr_yaml_core::{Error, Position, decode_text};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const HOST_KEYS: [&str; 7] = [
    "capabilities",
    "ca",
    "client",
    "skip_verify",
    "override_path",
    "forward_credentials",
    "header",
];
const TOP_KEYS: [&str; 2] = ["server", "host"];
const CAPABILITIES: [&str; 4] = ["pull", "resolve", "push", "referrers"];
const MAX_WARNINGS: usize = 20;

type Value<'a> = Spanned<DeValue<'a>>;

/// The settings of the registry or of a mirror. Paths are relative to the file.
#[derive(Debug, Default)]
pub(super) struct Settings {
    /// The capabilities, in lower case. Empty means all.
    capabilities: Vec<String>,
    pub(super) ca: Vec<String>,
    /// A certificate and its key.
    pub(super) client: Option<(String, String)>,
    pub(super) skip_verify: bool,
    pub(super) override_path: bool,
    pub(super) forward_credentials: bool,
    pub(super) headers: Vec<(String, String)>,
}

impl Settings {
    pub(super) fn has_capability(&self, capability: &str) -> bool {
        self.capabilities.is_empty() || self.capabilities.iter().any(|listed| listed == capability)
    }
}

/// A parsed file.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) server: Option<String>,
    pub(super) server_settings: Settings,
    /// The mirrors by URL, in the file's order.
    pub(super) mirrors: Vec<(String, Settings)>,
    /// Warnings about keys that have no effect.
    pub(super) warnings: Vec<Error>,
}

/// Parses UTF-8 or UTF-16. Other bytes, such as Latin-1 in a comment, are replaced.
pub(super) fn parse(bytes: &[u8]) -> Result<File, Error> {
    let text = decode_text(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes));
    let mut reader = Reader { text: &text, warnings: Vec::new() };
    let root = DeTable::parse(&text).map_err(|error| {
        Error::new(reader.position(error.span().unwrap_or_default()), error.message())
    })?;
    let root = root.get_ref();

    let mut file = File { server_settings: reader.settings(root, &TOP_KEYS)?, ..File::default() };
    file.server = root.get("server").map(|value| reader.string(value)).transpose()?;

    let mirrors = root.get("host").map(|value| reader.table(value)).transpose()?;
    for (url, value) in mirrors.into_iter().flatten() {
        let settings = reader.settings(reader.table(value)?, &[])?;
        file.mirrors.push((url.get_ref().to_string(), settings));
    }
    Ok(File { warnings: reader.warnings, ..file })
}

struct Reader<'a> {
    text: &'a str,
    warnings: Vec<Error>,
}

impl Reader<'_> {
    /// Parses a host's settings. `others` are the keys that the caller handles.
    fn settings(&mut self, table: &DeTable<'_>, others: &[&str]) -> Result<Settings, Error> {
        let mut settings = Settings::default();
        for (key, value) in table {
            match &**key.get_ref() {
                "capabilities" => settings.capabilities = self.capabilities(value)?,
                "ca" => settings.ca = self.strings(value)?,
                "client" => settings.client = self.client(value),
                "skip_verify" => settings.skip_verify = self.boolean(value)?,
                "override_path" => settings.override_path = self.boolean(value)?,
                "forward_credentials" => settings.forward_credentials = self.boolean(value)?,
                "header" => settings.headers = self.headers(value)?,
                name if others.contains(&name) => {}
                name => self.warn(key.span(), |at| {
                    Error::unknown_key(at, name, HOST_KEYS.iter().chain(others).copied())
                }),
            }
        }
        Ok(settings)
    }

    fn capabilities(&mut self, value: &Value<'_>) -> Result<Vec<String>, Error> {
        let capabilities: Vec<_> =
            self.strings(value)?.iter().map(|it| it.to_lowercase()).collect();
        if !capabilities.iter().all(|it| CAPABILITIES.contains(&it.as_str())) {
            let message = "unknown capability; use pull, resolve or push";
            self.warn(value.span(), |at| Error::new(at, message));
        }
        Ok(capabilities)
    }

    fn client(&mut self, value: &Value<'_>) -> Option<(String, String)> {
        let client = pair(value);
        if client.is_none() {
            let why = r#"expected "both.pem" or [["client.crt", "client.key"]]"#;
            self.warn(value.span(), |at| Error::new(at, why));
        }
        client
    }

    fn headers(&mut self, value: &Value<'_>) -> Result<Vec<(String, String)>, Error> {
        let mut headers = Vec::new();
        for (name, value) in self.table(value)? {
            match one_or_many(value).first().and_then(|first| first.get_ref().as_str()) {
                Some(text) => headers.push((name.get_ref().to_string(), text.to_owned())),
                None => self.warn(value.span(), |at| Error::new(at, "expected a quoted string")),
            }
        }
        Ok(headers)
    }

    fn strings(&self, value: &Value<'_>) -> Result<Vec<String>, Error> {
        one_or_many(value).iter().map(|value| self.string(value)).collect()
    }

    fn string(&self, value: &Value<'_>) -> Result<String, Error> {
        let text = value.get_ref().as_str().map(str::to_owned);
        text.ok_or_else(|| self.expected(value, "a quoted string"))
    }

    fn boolean(&self, value: &Value<'_>) -> Result<bool, Error> {
        value.get_ref().as_bool().ok_or_else(|| self.expected(value, "true or false"))
    }

    fn table<'v, 'i>(&self, value: &'v Value<'i>) -> Result<&'v DeTable<'i>, Error> {
        value.get_ref().as_table().ok_or_else(|| self.expected(value, "a table"))
    }

    fn expected(&self, value: &Value<'_>, what: &str) -> Error {
        let found = value.get_ref().type_str();
        Error::new(self.position(value.span()), format!("expected {what}, found a TOML {found}"))
    }

    fn warn(&mut self, span: Range<usize>, warning: impl FnOnce(Position) -> Error) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(warning(self.position(span)));
        }
    }

    fn position(&self, span: Range<usize>) -> Position {
        Position::after(self.text.get(..span.start).unwrap_or(self.text))
    }
}

fn one_or_many<'v, 'i>(value: &'v Value<'i>) -> &'v [Value<'i>] {
    value.get_ref().as_array().map_or(std::slice::from_ref(value), |items| items)
}

/// Parses `client`: `"both.pem"`, `["cert.pem", "key.pem"]`, or a list whose first element is one
/// of these.
fn pair(client: &Value<'_>) -> Option<(String, String)> {
    let (first, rest) = one_or_many(client).split_first()?;
    if first.get_ref().is_array() {
        return pair(first);
    }
    let cert = first.get_ref().as_str()?;
    let key = rest.first().and_then(|key| key.get_ref().as_str()).filter(|key| !key.is_empty());
    Some((cert.to_owned(), key.unwrap_or(cert).to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn utf_16_and_latin_1_comments_are_read() {
        let text = "\u{feff}[host.'https://a']\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [&utf16[..], text.as_bytes(), b"# B\xfcro\n[host.'https://a']"] {
            assert_eq!(parse(bytes).unwrap().mirrors[0].0, "https://a");
        }
    }

    /// containerd ignores the case of a capability, and takes an empty list for all.
    #[test]
    fn capabilities_are_read_as_in_containerd() {
        for (list, expected) in [("'Pull'", [true, false]), ("", [true; 2]), ("'push'", [false; 2])]
        {
            let file = parse(format!("capabilities = [{list}]").as_bytes()).unwrap();
            assert_eq!(
                ["pull", "resolve"].map(|it| file.server_settings.has_capability(it)),
                expected,
                "{list}"
            );
            assert_eq!(file.warnings, []);
        }
    }

    #[test]
    fn ineffective_hosts_toml_settings_produce_warnings() {
        let text = "client = 1\n[hosts.'https://a']\n[host.b]\nskip-verify = true\n\
                    capabilities = ['pul']\nheader.a = 1";
        let expected = [
            r#"line 1, column 10: expected "both.pem" or [["client.crt", "client.key"]]"#,
            "line 2, column 2: unknown field `hosts`; did you mean `host`?",
            "line 4, column 1: unknown field `skip-verify`; did you mean `skip_verify`?",
            "line 5, column 16: unknown capability; use pull, resolve or push",
            "line 6, column 12: expected a quoted string",
        ];
        let warnings = parse(text.as_bytes()).unwrap().warnings;
        assert_eq!(warnings.iter().map(Error::to_string).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn hosts_toml_errors_have_a_line_number() {
        let error = |text: &str| parse(text.as_bytes()).unwrap_err().to_string();
        let expected = "line 2, column 10: expected a table, found a TOML string";
        assert_eq!(error("[host.a]\nheader = 'hunter2'"), expected);
        assert!(error("\n\nserver = https://a").starts_with("line 3, column 10: "));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default()
        })]

        #[test]
        fn hosts_toml_messages_never_quote_a_value(
            text in "((ca|client|header|header.a|host|server|capabilities|skip_verify) = \
                     (\\[|\\]|,|1|é|\\{a = |\\}|'hunter2'|\"hunter2){0,4}\n){1,3}"
        ) {
            let parsed = parse(text.as_bytes());
            for message in parsed.map_or_else(|error| vec![error], |file| file.warnings) {
                prop_assert!(!message.message.contains("hunter2"), "{}", message);
            }
        }
    }
}
