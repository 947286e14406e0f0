//! Chooses a printer from `-o`, `--template` and the flags that go with them.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::IoError;
use knarr_jsonpath_core::{JsonPath, MissingKeys, go_format};

use crate::custom_columns::CustomColumns;
use crate::go_template::GoTemplate;
use crate::printer::{Encoding, Format};
use crate::{Error, Printer};

const JSON_PATH_FORMATS: [&str; 3] = ["jsonpath", "jsonpath-as-json", "jsonpath-file"];
const TEMPLATE_FORMATS: [&str; 4] = ["go-template", "go-template-file", "template", "templatefile"];
const COLUMN_FORMATS: [&str; 2] = ["custom-columns", "custom-columns-file"];

/// Reads the file of a `-file` format. Its error is shown as is: `open PATH: no such file…`.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<String, IoError>;

/// The flags that choose an output format.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutputFlags<'a> {
    /// `--output`, if it was given.
    pub output: Option<&'a str>,
    /// The command's format without `--output` and `--template`, such as `yaml` for `config view`.
    pub default_output: &'a str,
    /// `--template`.
    pub template: &'a str,
    /// `--allow-missing-template-keys`.
    pub missing_keys: MissingKeys,
    /// `--show-managed-fields`.
    pub show_managed_fields: bool,
    /// `--no-headers`.
    pub no_headers: bool,
    /// `KUBECTL_KYAML=false`.
    pub no_kyaml: bool,
}

/// The output format of `get`.
pub enum GetOutput {
    /// The server's Tables.
    Table {
        /// `-o wide`.
        wide: bool,
    },
    /// The objects themselves.
    Objects(Printer),
}

impl<'a> OutputFlags<'a> {
    /// The output of `get`, which also has tables and custom columns.
    ///
    /// # Errors
    /// The format is unknown, or its template is missing, unreadable or malformed.
    pub fn for_get(&self, read: ReadFile<'_>) -> Result<GetOutput, Error> {
        let output = self.resolve(self.output.filter(|output| !output.is_empty()));
        if matches!(output, "" | "wide") {
            return Ok(GetOutput::Table { wide: output == "wide" });
        }
        let format = match self.split(output, &COLUMN_FORMATS) {
            Some((name, argument)) => Some(self.custom_columns(name, argument, read)?),
            None => self.common_format(output, read)?,
        };
        let others = [COLUMN_FORMATS[0], COLUMN_FORMATS[1], "wide"];
        let format = format.ok_or_else(|| self.unknown_format(output, &others))?;
        Ok(GetOutput::Objects(Printer::new(format)))
    }

    /// The printer of any other command. By default it prints each name and the operation.
    ///
    /// # Errors
    /// As [`Self::for_get`].
    pub fn for_command(&self, operation: &str, read: ReadFile<'_>) -> Result<Printer, Error> {
        let output = self.resolve(self.output);
        if output.is_empty() {
            return Ok(Printer::names(operation));
        }
        let format = self.common_format(output, read)?;
        format.map(Printer::new).ok_or_else(|| self.unknown_format(output, &[]))
    }

    fn resolve(&self, output: Option<&'a str>) -> &'a str {
        output.unwrap_or(if self.template.is_empty() { self.default_output } else { "go-template" })
    }

    /// The name and argument of one of these formats. With `--template`, `NAME=…` is not a format.
    fn split(&self, output: &'a str, names: &[&'a str]) -> Option<(&'a str, &'a str)> {
        let inline = output.split_once('=').filter(|_| self.template.is_empty());
        let (name, argument) = inline.unwrap_or((output, self.template));
        names.contains(&name).then_some((name, argument))
    }

    fn common_format(&self, output: &'a str, read: ReadFile<'_>) -> Result<Option<Format>, Error> {
        if let Some((name, argument)) = self.split(output, &JSON_PATH_FORMATS) {
            let source = template_source(name, argument, read)?;
            let path = JsonPath::parse(&source)
                .map_err(|error| Error::Usage(format!("error parsing jsonpath {source}, {error}")))?
                .with_missing_keys(self.missing_keys);
            return Ok(Some(Format::JsonPath { source, path, as_json: name.ends_with("as-json") }));
        }

        if let Some((name, argument)) = self.split(output, &TEMPLATE_FORMATS) {
            let source = template_source(name, argument, read)?;
            return Ok(Some(Format::GoTemplate(GoTemplate::parse(&source, self.missing_keys)?)));
        }

        let encoding = match output.to_lowercase().as_str() {
            "json" => Encoding::Json,
            "yaml" => Encoding::Yaml,
            "kyaml" if !self.no_kyaml => Encoding::Kyaml,
            "name" => return Ok(Some(Format::Name { operation: String::new() })),
            _ => return Ok(None),
        };
        Ok(Some(Format::Encoded { encoding, show_managed_fields: self.show_managed_fields }))
    }

    fn custom_columns(&self, name: &str, spec: &str, read: ReadFile<'_>) -> Result<Format, Error> {
        if spec.is_empty() {
            let message = "custom-columns format specified but no custom columns given";
            return Err(Error::Usage(message.to_owned()));
        }

        if name.ends_with("file") {
            let text = read(spec)
                .map_err(|error| Error::Usage(format!("error reading template {spec}, {error}")))?;
            // As upstream, this form ignores `--no-headers`.
            return CustomColumns::from_file(&text).map(Format::CustomColumns);
        }

        let mut columns = CustomColumns::from_flag(spec)?;
        if self.no_headers {
            columns.omit_headers();
        }
        Ok(Format::CustomColumns(columns))
    }

    fn unknown_format(&self, output: &str, others: &[&str]) -> Error {
        let mut allowed: Vec<&str> = Vec::from(["json", "name", "yaml"]);
        allowed.extend_from_slice(&JSON_PATH_FORMATS);
        allowed.extend_from_slice(&TEMPLATE_FORMATS);
        allowed.extend_from_slice(others);
        if !self.no_kyaml {
            allowed.push("kyaml");
        }
        allowed.sort_unstable();

        Error::Usage(format!(
            "unable to match a printer suitable for the output format {}, allowed formats are: {}",
            go_format::quote(output),
            allowed.join(","),
        ))
    }
}

fn template_source(name: &str, argument: &str, read: ReadFile<'_>) -> Result<String, Error> {
    if argument.is_empty() {
        Err(Error::Usage("template format specified but no template given".to_owned()))
    } else if name.ends_with("file") {
        read(argument)
            .map_err(|error| Error::Usage(format!("error reading --template {argument}, {error}")))
    } else {
        Ok(argument.to_owned())
    }
}
