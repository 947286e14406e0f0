//! Cases beyond the recorded calls of `get`: other commands, files, limits and helpers.

use knarr_api_core::IoError;
use knarr_json_core::{Value, json};
use knarr_printers_core::{
    Error, GetOutput, MissingKeys, OutputFlags, Printer, SortBy, TabWriter, cells, terminal,
};

fn read(path: &str) -> Result<String, IoError> {
    match path {
        "columns" => Ok("KIND  NAME\n.kind metadata.name\n".to_owned()),
        "path" => Ok("{.kind}".to_owned()),
        _ => Err(IoError(format!("open {path}: no such file or directory"))),
    }
}

fn output(format: &str) -> OutputFlags<'_> {
    OutputFlags { output: Some(format), ..OutputFlags::default() }
}

fn object() -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "binary": "/wCAw6k="})
}

fn print(mut printer: Printer) -> Result<Vec<u8>, Error> {
    let mut out = Vec::new();
    printer.print(object(), &mut out)?;
    printer.flush(&mut out);
    Ok(out)
}

/// The output or the error of a command that creates an object.
fn create(flags: OutputFlags<'_>) -> String {
    match flags.for_command("created", &read).and_then(print) {
        Ok(out) => String::from_utf8(out).unwrap(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn operation_is_printed_unless_an_output_format_is_chosen() {
    assert_eq!(create(OutputFlags::default()), "deployment.apps/web created\n");
    assert_eq!(create(output("name")), "deployment.apps/web\n");
    let flags = OutputFlags { default_output: "yaml", ..OutputFlags::default() };
    assert!(create(flags).starts_with("apiVersion: apps/v1\n"));
    assert_eq!(create(OutputFlags { template: "{{.kind}}", ..flags }), "Deployment");
    assert_eq!(create(OutputFlags { template: "{.kind}", ..output("jsonpath") }), "Deployment");
}

#[test]
fn wide_output_is_rejected_outside_get() {
    assert_eq!(
        create(OutputFlags { no_kyaml: true, ..output("wide") }),
        "unable to match a printer suitable for the output format \"wide\", allowed formats are: \
         go-template,go-template-file,json,jsonpath,jsonpath-as-json,jsonpath-file,name,template,\
         templatefile,yaml"
    );
}

#[test]
fn templates_are_read_from_files() {
    assert_eq!(create(output("jsonpath-file=path")), "Deployment");
    assert_eq!(
        create(output("go-template-file=x")),
        "error reading --template x, open x: no such file or directory"
    );
    let Ok(GetOutput::Objects(printer)) = output("custom-columns-file=columns").for_get(&read)
    else {
        panic!("custom columns print objects");
    };
    assert_eq!(print(printer).unwrap(), b"KIND         NAME\nDeployment   web\n");
}

#[test]
fn base64decode_prints_bytes_that_are_not_utf8() {
    let printer = output("go-template={{base64decode .binary}}").for_command("", &read).unwrap();
    assert_eq!(print(printer).unwrap(), b"\xff\x00\x80\xc3\xa9");
}

#[test]
fn go_template_can_reject_missing_keys() {
    let flags = OutputFlags { missing_keys: MissingKeys::Error, ..output("go-template={{.x}}") };
    assert!(create(flags).ends_with("map has no entry for key \"x\""));
}

#[test]
fn go_template_nesting_is_limited() {
    let recursive = r#"{{define "a"}}{{template "a"}}{{end}}{{template "a"}}"#;
    let error = create(OutputFlags { template: recursive, ..OutputFlags::default() });
    assert!(error.starts_with("error executing template"), "{error}");
    let nested = "{{if 1}}".repeat(5000) + &"{{end}}".repeat(5000);
    let error = create(OutputFlags { template: &nested, ..OutputFlags::default() });
    assert!(error.starts_with("error parsing template"));
}

#[test]
fn list_items_are_printed_before_the_list_ends() {
    for format in ["json", "yaml", "kyaml", "name"] {
        let mut printer = output(format).for_command("", &read).unwrap();
        let mut out = Vec::new();
        printer.print_item(object(), &mut out).unwrap();
        assert!(String::from_utf8(out).unwrap().contains("web"), "{format}");
    }
}

#[test]
fn sorting_by_a_map_field_is_an_error() {
    let sorted = SortBy::parse("metadata").unwrap().sort_objects(&mut vec![object(), object()]);
    assert!(sorted.unwrap_err().to_string().ends_with("unsortable type: map[string]interface {}"));
}

#[test]
fn tab_writer_ends_a_column_at_a_line_without_the_cell() {
    let mut writer = TabWriter::for_descriptions();
    writer.write("a\tb\tc\nlonger\td\né\te\tf\n\nx\ty\x0cwide\tz");
    assert_eq!(writer.flush(), "a       b  c\nlonger  d\né       e  f\n\nx  y\nwide  z");
}

#[test]
fn durations_lose_precision_as_they_grow() {
    let seconds = [-2, -1, 119, 120, 599, 600, 10_860, 28_800, 176_400, 691_200, 63_158_400];
    let expected = "<invalid> 0s 119s 2m 9m59s 10m 3h1m 8h 2d1h 8d 2y1d";
    assert_eq!(seconds.map(cells::duration).join(" "), expected);
}

#[test]
fn control_characters_are_escaped() {
    let text = "a\x1b[2J\r\x08\u{9b}\t\n";
    assert_eq!(terminal::escape(text), "a^[[2J\\r\x08\u{9b}\t\n");
    assert_eq!(terminal::escape_all(text), "a^[[2J\\r\\b\\u009b\t\n");
}

#[test]
fn one_wide_cell_does_not_pad_without_limit() {
    let mut writer = knarr_printers_core::TabWriter::for_descriptions();
    writer.write(&format!("{}\t\n{}", "a".repeat(10_000), "\t\n".repeat(10_000)));
    assert!(writer.flush().len() < 20 << 20);
}

#[test]
fn terminal_gets_the_control_characters_of_the_template_but_not_of_the_object() {
    let object = json!({"text": "\u{1b}", "encoded": "Gw==", "map": {"\u{10fec2}\u{10fe9b}": 1}});
    for (format, expected) in [
        (r#"jsonpath={.text}{"\r\n"}"#, "^[\r\n"),
        (r#"go-template={{"\033[1m"}}{{.text}}{{base64decode .encoded}}"#, "\x1b[1m^[^["),
        ("go-template=\x07{{range $k, $v := .map}}{{$k}}{{end}}", "\x07\u{10fec2}\u{10fe9b}"),
    ] {
        let mut printer = output(format).for_command("", &read).unwrap().for_terminal();
        let mut out = Vec::new();
        printer.print(object.clone(), &mut out).unwrap();
        assert!(printer.escapes_objects());
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    let plain = output(r#"jsonpath={.text}{"\n"}"#).for_command("", &read).unwrap();
    assert!(!plain.for_terminal().escapes_objects());
}
