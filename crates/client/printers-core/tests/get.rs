//! Replays `kubectl get` calls that were recorded from kubectl 1.36.4 against a mock server.
//!
//! In `recorded/get.txt`, a line `$ NAME ["--flag", …]` is followed by the output and the error.
//! NAME selects the server's responses in `recorded/responses.json`.

use jiff::Timestamp;
use knarr_api_core::json::elements;
use knarr_json_core::Value;
use knarr_printers_core::{
    Error, GetOutput, MissingKeys, OutputFlags, Printer, SortBy, TableOptions, TablePrinter,
};
use knarr_test_runner::{golden, test_path};

struct Call<'a> {
    arguments: Vec<String>,
    response: Value,
    events: &'a Value,
}

impl Call<'_> {
    fn value(&self, flag: &str) -> Option<&str> {
        self.arguments.iter().find_map(|argument| argument.strip_prefix(flag)?.strip_prefix('='))
    }

    fn has(&self, flag: &str) -> bool {
        self.arguments.iter().any(|argument| argument == flag)
    }

    fn events(&self) -> impl Iterator<Item = (Option<&str>, &Value)> {
        let is_watch = self.has("--watch") || self.has("--watch-only");
        let has_type = self.has("--output-watch-events");
        let events = elements(self.events).filter(move |_| is_watch);
        events.map(move |event| (event["type"].as_str().filter(|_| has_type), &event["object"]))
    }

    fn run(&self, out: &mut Vec<u8>) -> Result<(), Error> {
        let is_strict = self.value("--allow-missing-template-keys") == Some("false");
        let flags = OutputFlags {
            output: self.value("-o"),
            template: self.value("--template").unwrap_or_default(),
            missing_keys: if is_strict { MissingKeys::Error } else { MissingKeys::Allow },
            show_managed_fields: self.has("--show-managed-fields"),
            no_headers: self.has("--no-headers"),
            ..OutputFlags::default()
        };

        let sort_by = self.value("--sort-by").map(SortBy::parse).transpose()?;
        match flags.for_get(&|path: &str| Err(path.into()))? {
            GetOutput::Table { wide } => self.tables(self.table_options(wide), sort_by, out),
            GetOutput::Objects(printer) if self.has("--watch") => self.watch(printer, out),
            GetOutput::Objects(printer) => self.objects(printer, sort_by, out),
        }
    }

    fn table_options(&self, wide: bool) -> TableOptions {
        let keys = self.value("--label-columns").into_iter().flat_map(|keys| keys.split(','));
        TableOptions {
            wide,
            no_headers: self.has("--no-headers"),
            with_namespace: self.has("--all-namespaces"),
            kind: self.has("--show-kind").then(|| "Widget.example.com".to_owned()),
            show_labels: self.has("--show-labels"),
            label_columns: keys.map(str::to_owned).collect(),
        }
    }

    fn tables(
        &self,
        options: TableOptions,
        sort_by: Option<SortBy>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let now: Timestamp = "2026-12-26T00:00:00Z".parse().unwrap();
        let mut printer = TablePrinter::new(options);
        let mut table = self.response.clone();
        if let Some(sort_by) = sort_by {
            sort_by.sort_table(&mut table)?;
        }

        if self.has("--watch-only") {
            printer.learn_columns(&table);
        } else {
            printer.print(&table, self.has("--output-watch-events").then_some("ADDED"), now);
        }
        out.extend(printer.flush().into_bytes());

        for (event_type, object) in self.events() {
            printer.print(object, event_type, now);
            out.extend(printer.flush().into_bytes());
        }
        Ok(())
    }

    fn watch(&self, mut printer: Printer, out: &mut Vec<u8>) -> Result<(), Error> {
        for (event_type, object) in self.events() {
            match event_type {
                Some(event_type) => printer.print_event(event_type, object.clone(), out)?,
                None => printer.print(object.clone(), out)?,
            }
            printer.flush(out);
        }
        Ok(())
    }

    fn objects(
        &self,
        mut printer: Printer,
        sort_by: Option<SortBy>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let Some(mut items) = self.response["items"].as_array().cloned() else {
            return printer.print(self.response.clone(), out);
        };
        if let Some(sort_by) = sort_by {
            sort_by.sort_objects(&mut items)?;
        }

        for item in items {
            printer.print_item(item, out)?;
        }
        printer.end_list(out)?;
        printer.flush(out);
        Ok(())
    }
}

fn replay(script: &str) -> String {
    let responses: Value = serde_json::from_str(include_str!("recorded/responses.json")).unwrap();
    let mut transcript = String::new();
    for line in script.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let (name, arguments) = line.split_once(' ').unwrap();
        let call = Call {
            arguments: serde_json::from_str(arguments).unwrap(),
            response: responses["get"][name].clone(),
            events: &responses["watch"][name],
        };

        let mut out = Vec::new();
        let result = call.run(&mut out);

        transcript += &format!("$ {line}\n{}", String::from_utf8(out).unwrap());
        if !transcript.ends_with('\n') {
            transcript += "(no newline)\n";
        }
        if let Err(error) = result {
            let message = error.to_string();
            transcript += &format!("error: {}\n", message.strip_suffix('\n').unwrap_or(&message));
        }
    }
    transcript
}

#[test]
fn get_output_and_errors_match_kubectl() {
    golden::check_recorded_script(&test_path!("recorded/get.txt"), replay);
}
