//! `kubectl get`.

use http::Method;
use http::header::ACCEPT;
use knarr_json_core::Value;
use knarr_kubectl_core::report::secrets;
use knarr_kubectl_core::resource::{ApiResource, NoName, Targets};
use knarr_kubectl_core::tree::qualified;
use knarr_kubectl_core::{Error, Result};
use knarr_printers_core::{Change, GetOutput, Printer, SortBy, TableOptions, TablePrinter, colour};

use crate::api::Request;
use crate::context::Context;
use crate::output::{drain, for_stdout, output_flags, read_template};
use crate::selection::{Fetch, Selection, ignore_not_found, into_items};
use crate::watch::{self, Watch};
use crate::{console, writer};

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Bytes of output per write.
const BATCH: usize = 64 << 10;

struct Get<'a> {
    cx: &'a Context<'a>,
    selection: Selection<'a>,
    sort_by: Option<SortBy>,
}

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let is_watch = flags.is_on("watch") || flags.is_on("watch-only");
    if flags.has("raw") {
        Error::when(!flags.args.is_empty(), "arguments may not be passed when --raw is specified")?;
        let problem = "--raw may not be specified with other flags that filter the server request \
                       or alter the output";
        let is_filtered = ["all-kinds", "decode-secrets"].iter().any(|flag| flags.is_on(flag));
        Error::when(is_watch || is_filtered || flags.has("selector"), problem)?;
        return writer::send_raw(cx, Method::GET);
    }

    check_arguments(cx, is_watch)?;

    let sort_by = flags.has("sort-by").then(|| SortBy::parse(flags.text("sort-by"))).transpose()?;
    let get = Get { cx, selection: cx.select(&flags.args, NoName::SelectsAll)?, sort_by };
    match output_flags(flags).for_get(&read_template)? {
        output if is_watch => get.apply_ignore_not_found(get.watch(output)),
        GetOutput::Table { .. } if flags.is_on("decode-secrets") => {
            Err("--decode-secrets needs an output format such as -o yaml".into())
        }
        GetOutput::Table { .. } => get.print_tables(),
        GetOutput::Objects(printer) => get.print_objects(for_stdout(printer)),
    }
}

fn check_arguments(cx: &Context<'_>, is_watch: bool) -> Result<()> {
    let flags = cx.flags;
    if flags.args.is_empty() && !flags.has_files() && !is_watch && !flags.is_on("all-kinds") {
        console::note(super::missing_type("get"));
        return Err(flags.usage_error(
            "Required resource not specified.\nUse \"kubectl explain <resource>\" for a detailed \
             description of that resource (e.g. kubectl explain pods).",
        ));
    }

    let format = flags.text("output");
    Error::first(&[
        (is_watch && flags.is_on("decode-secrets"), "--decode-secrets cannot be used with --watch"),
        (
            flags.has("sort-by")
                && flags.text("namespace").contains(',')
                && matches!(format, "" | "wide"),
            "--sort-by cannot sort a table of several namespaces",
        ),
        (
            flags.is_on("show-labels") && !matches!(format, "" | "wide"),
            &format!("--show-labels option cannot be used with {format} printer"),
        ),
        (
            flags.is_on("output-watch-events") && !is_watch,
            "--output-watch-events option can only be used with --watch or --watch-only",
        ),
        (
            is_watch && flags.has("subresource"),
            "--subresource cannot be used with --watch or --watch-only",
        ),
    ])?;

    if format.starts_with("custom-columns") && !flags.list("label-columns").is_empty() {
        let problem = format!("--label-columns option cannot be used with {format} printer");
        Error::when(cx.has(Change::LabelColumnsError), &problem)?;
        console::note("Warning: --label-columns is ignored with custom columns");
    }
    Ok(())
}

impl<'a> Get<'a> {
    fn apply_ignore_not_found(&self, outcome: Result<()>) -> Result<()> {
        if self.cx.flags.is_on("ignore-not-found") { ignore_not_found(outcome) } else { outcome }
    }

    /// Prints the objects. Unless they are sorted, they are streamed and not kept in memory.
    fn print_objects(&self, mut printer: Printer) -> Result<()> {
        let mut out = Vec::new();
        let mut buffered = Vec::new();
        let mut count = 0;
        let is_single = self.selection.is_single();

        let outcome =
            self.apply_ignore_not_found(self.selection.visit(Fetch::All, &mut |mut info| {
                count += 1;
                if self.cx.flags.is_on("decode-secrets") {
                    secrets::decode(&mut info.object);
                }
                if is_single || self.sort_by.is_some() {
                    buffered.push(info.object);
                    return Ok(());
                }
                printer.print_item(info.object, &mut out)?;
                if out.len() > BATCH {
                    drain(&printer, &mut out);
                }
                Ok(())
            }));

        let is_ignored = count == 0 && self.cx.flags.is_on("ignore-not-found");
        if (is_single && outcome.is_err()) || is_ignored {
            return outcome;
        }

        if count > 1
            && let Some(sort_by) = &self.sort_by
        {
            sort_by.sort_objects(&mut buffered)?;
        }
        let printed = if is_single && count == 1 {
            printer.print(buffered.remove(0), &mut out)
        } else {
            let items = buffered.into_iter().try_for_each(|it| printer.print_item(it, &mut out));
            items.and_then(|()| printer.end_list(&mut out))
        };

        printer.flush(&mut out);
        drain(&printer, &mut out);
        Error::all(outcome.err().into_iter().chain(printed.err().map(Error::from)))
    }

    fn as_table(&self, request: Request) -> Request {
        if !self.cx.flags.is_on("server-print") {
            return request;
        }
        request
            .header(ACCEPT, TABLE)
            .param("includeObject", if self.sort_by.is_some() { "Object" } else { "" })
    }

    fn table_options(&self, resource: &ApiResource) -> TableOptions {
        let flags = self.cx.flags;
        TableOptions {
            wide: flags.text("output") == "wide",
            no_headers: flags.is_on("no-headers"),
            with_namespace: resource.is_namespaced
                && (flags.is_on("all-namespaces") || self.selection.namespaces.len() > 1),
            kind: flags.is_on("show-kind").then(|| qualified(&resource.kind, &resource.group)),
            show_labels: flags.is_on("show-labels"),
            label_columns: flags.list("label-columns").to_vec(),
        }
    }

    /// Sorts the rows of a Table, or the items of a list.
    fn sort(&self, response: &mut Value) -> Result<()> {
        let Some(sort_by) = &self.sort_by else { return Ok(()) };
        Ok(match response.get_mut("items").and_then(Value::as_array_mut) {
            Some(items) if items.len() < 2 => Ok(()),
            Some(items) => sort_by.sort_objects(items),
            None => sort_by.sort_table(response),
        }?)
    }

    /// Passes on the Tables of the selection.
    fn read_tables(
        &self,
        receive: &mut dyn FnMut(&'a ApiResource, Value) -> Result<()>,
    ) -> Result<()> {
        let Self { cx, selection, .. } = self;
        let Targets::Lists(resources) = &selection.targets else {
            return selection.visit(Fetch::Nothing, &mut |info| {
                let request = self.as_table(Request::get(cx.path(&info.target)?));
                receive(info.target.resource, cx.api()?.json(request)?)
            });
        };
        selection.read_lists(resources, &|request| self.as_table(request), receive)
    }

    fn print_tables(&self) -> Result<()> {
        let flags = self.cx.flags;
        let now = knarr_os::clock::now();
        // Only lists can be long, and it is known in advance whether they are of several kinds.
        let is_one_list =
            matches!(&self.selection.targets, Targets::Lists(lists) if lists.len() == 1);

        let mut printers = Vec::new();
        let mut buffered = Vec::new();
        let outcome = self.apply_ignore_not_found(self.read_tables(&mut |resource, mut table| {
            self.sort(&mut table)?;
            if is_one_list {
                let options = || self.table_options(resource);
                printer_for(&mut printers, resource, options).print(&table, None, now);
            } else {
                buffered.push((resource, table));
            }
            Ok(())
        }));

        let has_several_kinds = buffered.windows(2).any(|pair| pair[0].0 != pair[1].0);
        for (resource, table) in buffered {
            let mut options = self.table_options(resource);
            if has_several_kinds && options.kind.is_none() {
                options.kind = Some(qualified(&resource.kind, &resource.group));
            }
            printer_for(&mut printers, resource, || options).print(&table, None, now);
        }

        let texts = printers.iter_mut().map(|(_, printer)| printer.flush());
        let texts: Vec<_> = texts.filter(|text| !text.is_empty()).collect();
        let text = texts.join(if flags.is_on("no-headers") { "" } else { "\n" });
        console::print_coloured(&text, colour::table);

        if texts.is_empty() && outcome.is_ok() && !flags.is_on("ignore-not-found") {
            let is_namespaced = printers.iter().all(|(resource, _)| resource.is_namespaced);
            self.cx.note_nothing_found(if is_namespaced { &self.selection.namespace } else { "" });
        }
        outcome
    }

    /// The single collection to watch. A named object must exist.
    fn watched(&self) -> Result<(&'a ApiResource, Request)> {
        let problem = "you may only specify a single resource type";
        if let Targets::Lists(resources) = &self.selection.targets {
            let [resource] = resources[..] else { return Err(problem.into()) };
            let mut requests = self.selection.list_requests(resource);
            Error::when(requests.len() > 1, "watch supports one namespace or all")?;
            return Ok((resource, requests.remove(0)));
        }

        let infos = self.selection.all(Fetch::All)?;
        let is_mixed = infos.iter().any(|it| it.target.resource != infos[0].target.resource);
        Error::when(is_mixed && !self.cx.flags.has_files(), problem)?;
        match infos.as_slice() {
            [info] => Ok((info.target.resource, watch::only(&info.target))),
            others => Err(format!(
                "watch is only supported on individual resources and resource collections - {} \
                 resources were found",
                others.len()
            )
            .into()),
        }
    }

    fn watch(&self, output: GetOutput) -> Result<()> {
        let flags = self.cx.flags;
        if self.sort_by.is_some() {
            let warning = if flags.is_on("watch") {
                "warning: --watch requested, --sort-by will be ignored for watch events received"
            } else {
                "warning: --watch-only requested, --sort-by will be ignored"
            };
            console::note(warning);
        }

        let (resource, request) = self.watched()?;
        let (mut printer, request) = match output {
            GetOutput::Objects(printer) => (WatchPrinter::Objects(for_stdout(printer)), request),
            GetOutput::Table { .. } => (
                WatchPrinter::Table(TablePrinter::new(self.table_options(resource))),
                self.as_table(request),
            ),
        };

        let label = flags.is_on("output-watch-events").then_some("ADDED");
        let is_watch_only = flags.is_on("watch-only");
        let version = self.cx.for_each_chunk(&request, &mut |mut chunk| {
            match &mut printer {
                WatchPrinter::Table(table) if is_watch_only => {
                    table.learn_columns(&chunk);
                }
                WatchPrinter::Objects(_) if is_watch_only => {}
                WatchPrinter::Table(_) => {
                    self.sort(&mut chunk)?;
                    printer.print(chunk, label)?;
                }
                WatchPrinter::Objects(_) => {
                    for object in into_items(chunk) {
                        printer.print(object, label)?;
                    }
                }
            }
            Ok(())
        })?;
        printer.flush();

        let mut watch = Watch::start(self.cx.api()?, request, &version)?;
        while let Some((kind, object)) = watch.next()? {
            printer.print(object, flags.is_on("output-watch-events").then_some(&kind))?;
            printer.flush();
        }
        self.cx.api()?.log(4, || "Timeout or end of the watch".to_owned());
        Ok(())
    }
}

/// The last printer if it is that of `resource`, or else a new one.
fn printer_for<'p, 'a>(
    printers: &'p mut Vec<(&'a ApiResource, TablePrinter)>,
    resource: &'a ApiResource,
    options: impl FnOnce() -> TableOptions,
) -> &'p mut TablePrinter {
    if printers.last().is_none_or(|(previous, _)| *previous != resource) {
        printers.push((resource, TablePrinter::new(options())));
    }
    let (_, printer) = printers.last_mut().expect("one was added if there was none");
    printer
}

enum WatchPrinter {
    Table(TablePrinter),
    Objects(Printer),
}

impl WatchPrinter {
    fn print(&mut self, object: Value, event: Option<&str>) -> Result<()> {
        let printer = match self {
            Self::Table(table) => {
                table.print(&object, event, knarr_os::clock::now());
                return Ok(());
            }
            Self::Objects(printer) => printer,
        };

        let mut out = Vec::new();
        let printed = match event {
            Some(event) => printer.print_event(event, object, &mut out),
            None => printer.print(object, &mut out),
        };
        drain(printer, &mut out);
        Ok(printed?)
    }

    fn flush(&mut self) {
        match self {
            Self::Table(table) => console::print_coloured(&table.flush(), colour::table),
            Self::Objects(printer) => {
                let mut out = Vec::new();
                printer.flush(&mut out);
                drain(printer, &mut out);
            }
        }
    }
}
