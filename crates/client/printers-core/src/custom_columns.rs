//! `-o custom-columns` and `-o custom-columns-file`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_jsonpath_core::{JsonPath, complete, go_format};

use crate::{Error, TabWriter, terminal};

pub(crate) struct CustomColumns {
    /// The headers; `None` once they are written.
    headers: Option<Vec<String>>,
    paths: Vec<JsonPath>,
    writer: TabWriter,
}

impl CustomColumns {
    /// Parses `HEADER:PATH,HEADER:PATH`.
    pub(crate) fn from_flag(spec: &str) -> Result<Self, Error> {
        let mut columns = Vec::new();
        for part in spec.split(',') {
            columns.push(part.split_once(':').ok_or_else(|| {
                let expected = "expected <header>:<json-path-expr>";
                Error::Usage(format!("unexpected custom-columns spec: {part}, {expected}"))
            })?);
        }
        Self::new(&columns)
    }

    /// Parses a line of headers and a line of paths.
    pub(crate) fn from_file(text: &str) -> Result<Self, Error> {
        let missing = |line: &str| {
            Error::Usage(format!(
                "invalid template, missing {line} line. Expected format is one line of space \
                 separated headers, one line of space separated column specs."
            ))
        };

        let mut lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let headers = lines.next().ok_or_else(|| missing("header"))?;
        let paths = lines.next().ok_or_else(|| missing("spec"))?;
        if headers.len() != paths.len() {
            let header_count = headers.len();
            let path_count = paths.len();
            return Err(Error::Usage(format!(
                "number of headers ({header_count}) and field specifications ({path_count}) don't \
                 match"
            )));
        }

        Self::new(&headers.into_iter().zip(paths).collect::<Vec<_>>())
    }

    fn new(columns: &[(&str, &str)]) -> Result<Self, Error> {
        let paths = columns.iter().map(|column| JsonPath::parse(&complete(column.1)?));
        let paths: Result<Vec<_>, _> = paths.collect();
        Ok(Self {
            headers: Some(columns.iter().map(|column| column.0.to_owned()).collect()),
            paths: paths.map_err(|error| Error::Usage(error.to_string()))?,
            writer: TabWriter::for_tables(),
        })
    }

    pub(crate) fn omit_headers(&mut self) {
        self.headers = None;
    }

    /// Writes the headers once.
    pub(crate) fn start(&mut self) {
        if let Some(headers) = self.headers.take() {
            self.writer.write_row(&headers);
        }
    }

    pub(crate) fn row(&mut self, object: &Value) -> Result<(), Error> {
        self.start();
        let cells: Result<Vec<_>, _> = self.paths.iter().map(|path| cell(path, object)).collect();
        self.writer.write_row(&cells?);
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> String {
        self.writer.flush()
    }
}

fn cell(path: &JsonPath, object: &Value) -> Result<String, Error> {
    let values = path.find(object).map_err(|error| Error::Print(error.to_string()))?.concat();
    if values.is_empty() {
        return Ok("<none>".to_owned());
    }
    let texts: Vec<String> = values.into_iter().map(go_format::display).collect();
    Ok(terminal::escape(&texts.join(",")).into_owned())
}
