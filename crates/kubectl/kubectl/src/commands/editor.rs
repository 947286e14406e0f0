//! `kubectl edit`, `apply edit-last-applied` and `create --edit`: a loop around the user's editor.

use std::path::{Path, PathBuf};
use std::process::Command;

use knarr_kubeconfig::{Host, System};
use knarr_kubectl_core::patch::{DiffError, MergeRules, Patch};
use knarr_kubectl_core::resource::{Manifest, NoName};
use knarr_kubectl_core::tree::map_at;
use knarr_kubectl_core::{Error, Result, go_json};
use knarr_printers_core::{OutputFlags, Printer};

use super::{create, last_applied};
use crate::console;
use crate::context::{Context, SCHEMA};
use crate::files::{self, failed};
use crate::output::{Output, list_of, read_template};
use crate::selection::{Fetch, Info};
use crate::writer::Writer;

const HEADER: &str = "\
# Save and quit to apply your changes. Lines that start with '#' are ignored, and an empty
# file cancels the edit. If the changes are refused, this file is opened again with the reasons.
#
";

/// The write that saves an edited object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Patch,
    Annotate,
    Create,
}

struct Session<'a> {
    writer: Writer<'a>,
    output: Output<'a>,
    purpose: Purpose,
    originals: Vec<Info<'a>>,
    file: PathBuf,
    /// Whether the file has edits that would be lost if it were deleted.
    has_changes: bool,
}

pub(super) fn edit<'a>(cx: &'a Context<'a>) -> Result<()> {
    let infos = cx.select(&cx.flags.args, NoName::SelectsAll)?.all(Fetch::All)?;
    Error::when(infos.is_empty(), "edit cancelled, no objects found")?;
    Session::run(cx, Purpose::Patch, infos)
}

pub(super) fn edit_last_applied<'a>(cx: &'a Context<'a>) -> Result<()> {
    let mut infos = Vec::new();
    for info in cx.select(&cx.flags.args, NoName::SelectsAll)?.all(Fetch::All)? {
        infos.extend(
            last_applied::configuration(&info.object)?.map(|object| Info { object, ..info }),
        );
    }
    let remedy = "to create the annotation, use command `kubectl apply set-last-applied \
     --create-annotation`";
    Error::when(infos.is_empty(), &format!("{}s, {remedy}", last_applied::MISSING))?;
    Session::run(cx, Purpose::Annotate, infos)
}

pub(super) fn create<'a>(cx: &'a Context<'a>, info: Info<'a>) -> Result<()> {
    Session::run(cx, Purpose::Create, vec![info])
}

/// The lines that are neither blank nor comments.
fn lines(text: &str) -> Vec<&str> {
    let has_content = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    text.lines().filter(has_content).collect()
}

/// Whether two versions have the same content. Within a block scalar, every line is content.
fn is_unchanged(old: &str, new: &str) -> bool {
    let parse = |text: &str| Result::<Vec<_>>::from_iter(files::parse("", text.as_bytes()));
    match (parse(old), parse(new)) {
        (Ok(old), Ok(new)) => old == new,
        _ => lines(old) == lines(new),
    }
}

impl<'a> Session<'a> {
    fn run(cx: &'a Context<'a>, purpose: Purpose, mut originals: Vec<Info<'a>>) -> Result<()> {
        for info in &mut originals {
            map_at(&mut info.object, "/metadata").remove("managedFields");
        }

        let writer = Writer::new(cx)?;
        let output = Output::new(cx.flags)?;

        let suffix = if cx.flags.text("output") == "json" { ".json" } else { ".yaml" };
        let file = tempfile::Builder::new().prefix("kubectl-edit-").suffix(suffix).tempfile();
        let file = file
            .and_then(|file| Ok(file.keep()?.1))
            .map_err(failed("open", std::env::temp_dir()))?;

        let mut session = Self { writer, output, purpose, originals, file, has_changes: false };
        let outcome = session.edit_until_saved();
        if outcome.is_err() && session.has_changes {
            console::note(format!("A copy of your changes has been stored to {:?}", session.file));
        } else {
            _ = std::fs::remove_file(&session.file);
        }
        outcome
    }

    fn original_text(&self) -> Result<String> {
        let format =
            Some(self.writer.cx.flags.text("output")).filter(|it| matches!(*it, "json" | "kyaml"));
        let flags = OutputFlags { output: format.or(Some("yaml")), ..OutputFlags::default() };
        let mut printer: Printer = flags.for_command("", &read_template)?;
        let mut bytes = Vec::new();
        let mut objects: Vec<_> = self.originals.iter().map(|info| info.object.clone()).collect();
        printer.print(
            if objects.len() == 1 { objects.remove(0) } else { list_of(objects) },
            &mut bytes,
        )?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn edit_until_saved(&mut self) -> Result<()> {
        let original = self.original_text()?;
        let mut text = original.clone();
        let mut reasons = Vec::<String>::new();
        loop {
            self.write_file(&text, &reasons)?;

            let launched = launch(&self.file);
            let saved = std::fs::read_to_string(&self.file).map_err(failed("open", &self.file))?;
            let edited = saved.replace("\r\n", "\n");
            self.has_changes = !is_unchanged(&original, &edited);
            // Only now, so that the changes are kept if the editor has failed.
            launched?;

            let is_stuck = !reasons.is_empty() && is_unchanged(&text, &edited);
            Error::when(is_stuck, "Edit cancelled, no valid changes were saved.")?;
            if lines(&edited).is_empty() {
                console::note("Edit cancelled, saved file was empty.");
                return Ok(());
            } else if !self.has_changes {
                console::note("Edit cancelled, no changes made.");
                return Ok(());
            }

            reasons = self.save(&edited)?;
            if reasons.is_empty() {
                return Ok(());
            }
            // Drops the comment header, which the next round writes again.
            text = edited
                .lines()
                .skip_while(|line| line.starts_with('#'))
                .map(|it| format!("{it}\n"))
                .collect();
        }
    }

    /// Writes the file to edit. YAML gets a header with the reasons that the last save failed.
    fn write_file(&self, text: &str, reasons: &[String]) -> Result<()> {
        let flags = self.writer.cx.flags;
        let comments: String =
            reasons.iter().flat_map(|it| it.lines()).map(|it| format!("# {it}\n")).collect();
        let header = if flags.text("output") == "json" {
            String::new()
        } else {
            format!("{HEADER}{comments}")
        };

        let newline = if flags.is_on("windows-line-endings") { "\r\n" } else { "\n" };
        files::write(&self.file, format!("{header}{text}").replace('\n', newline).as_bytes())
    }

    /// Saves the edited objects. Returns the errors for which the editor is reopened.
    fn save(&mut self, text: &str) -> Result<Vec<String>> {
        let documents = files::parse("edited-file", text.as_bytes()).into_iter();
        let manifests: Result<Vec<_>> =
            documents.map(|it| Manifest::from_document(&SCHEMA, "edited-file", it?, "")).collect();
        let manifests = match manifests {
            Ok(manifests) => manifests.concat(),
            Err(error) => {
                return Ok(vec![format!("The edited file had a syntax error: {}", error.text())]);
            }
        };

        let mut reasons = Vec::new();
        let mut errors = Vec::new();
        for manifest in manifests {
            let info = self.writer.cx.locate(manifest)?;
            let subject =
                format!("{} {:?}", info.target.resource.qualified_name(), info.target.name);
            match self.submit(info) {
                Ok(()) => {}
                Err(Error::Server(refusal)) if matches!(refusal.code, 400 | 422) => {
                    console::note(format!("error: {subject} is invalid"));
                    let causes = Some(refusal.causes())
                        .filter(|it| !it.is_empty())
                        .unwrap_or(vec![refusal.message]);
                    reasons.push(format!("{subject} was not valid:\n* {}\n", causes.join("\n* ")));
                }
                Err(error) if error.is_not_found() => {
                    errors.push(format!("{subject} could not be found on the server").into())
                }
                Err(error @ Error::Server(_)) => {
                    errors.push(error.context(format!("{subject} could not be patched")))
                }
                Err(error) => return Err(error),
            }
        }

        Error::all(errors).map(|()| reasons)
    }

    fn submit(&mut self, Info { target, object, .. }: Info<'a>) -> Result<()> {
        let writer = &self.writer;
        let cx = self.writer.cx;
        let object = create::annotated(cx, object);
        if self.purpose == Purpose::Create {
            let created =
                if writer.is_local() { object } else { writer.create(&target, &object)? };
            return self.output.print(created, "created");
        }

        // With --subresource the kind may be another than the target's, such as Scale.
        let is_same = |it: &&Info<'_>| {
            let fields = ["/apiVersion", "/kind", "/metadata/name"];
            fields.iter().all(|field| it.object.pointer(field) == object.pointer(field))
                && it.target.namespace == target.namespace
        };
        let original = self
            .originals
            .iter()
            .find(is_same)
            .ok_or("At least one of apiVersion, kind and name was changed")?;
        if original.object == object {
            return self.output.print(object, "skipped");
        }

        let patch = match self.purpose {
            Purpose::Annotate => last_applied::annotation_patch(&object),
            _ => Patch::between(MergeRules::builtin(&SCHEMA, &object), &original.object, &object)
                .map_err(|error| match error {
                DiffError::Invalid(message) => message,
                DiffError::Conflict { .. } => "the changes conflict".to_owned(),
            })?,
        };
        if cx.flags.is_on("output-patch") {
            console::line(format!("Patch: {}", go_json::encode(&patch.body)));
        }

        let patched = writer.patch(&original.target, &patch)?;
        self.output.print(patched, "edited")
    }
}

fn launch(file: &Path) -> Result<()> {
    let editor = System.variable("KUBE_EDITOR").or_else(|| System.variable("EDITOR"));
    let editor = editor.unwrap_or_else(|| "vi".to_owned());
    let status =
        Command::new("/bin/sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file).status();
    match status.map(|status| status.code()) {
        Ok(Some(0)) => Ok(()),
        Ok(Some(127)) | Err(_) => Err(format!("unable to launch the editor {editor:?}").into()),
        Ok(_) => Err(format!("there was a problem with the editor {editor:?}").into()),
    }
}
