//! kubectl: the requests, files, terminals and programs behind each command.
//!
//! `knarr-kubectl-core` parses the command line and makes the decisions. Here [`main`] gives a
//! command a `Context`, which loads the kubeconfig, the connection and discovery when they are
//! first needed, so that local commands touch none of them.
//!
//! Commands are synchronous, and use threads where they do several things at once. The thread that
//! waits for a response drives the connections; only streams get a thread for that.

mod api;
mod archive;
mod commands;
mod connection_error;
mod console;
mod context;
mod discovery;
mod download;
mod files;
mod kustomize;
mod output;
mod plugin;
mod selection;
mod streams;
mod watch;
mod writer;

use std::ffi::OsString;
use std::process::ExitCode;

use knarr_kubeconfig::System;
use knarr_kubectl_core::Result;
use knarr_kubectl_core::cli::{Action, Table, dispatch};

use crate::context::Context;

/// Runs kubectl with the arguments after the program's name. `version` is the client's, such as
/// `v1.36.2`.
pub fn main(args: &[OsString], version: &'static str) -> ExitCode {
    let Err(error) = run(args, version) else { return ExitCode::SUCCESS };
    let text = error.to_string();
    if !text.is_empty() {
        console::note(text.strip_suffix('\n').unwrap_or(&text));
    }
    ExitCode::from(error.exit_code())
}

fn run(args: &[OsString], version: &'static str) -> Result<()> {
    let text = |arg: &OsString| {
        arg.clone().into_string().map_err(|arg| format!("argument {arg:?} is not valid UTF-8"))
    };
    let args = &args.iter().map(text).collect::<std::result::Result<Vec<_>, _>>()?;

    let table = Table::new(&System);
    let mut warnings = Vec::new();
    let action = dispatch(&table, &System, args, &mut warnings);
    console::notes(warnings);

    match action? {
        Action::Help(text) => console::print(&text),
        Action::Plugin { program, args } => return Err(plugin::exec(&program, &args)),
        Action::Complete(completion) => commands::complete(completion, version),
        Action::Run(flags) => {
            let cx = Context::new(&flags, version);
            commands::run(&cx, &table)?;
            return cx.check_warnings();
        }
    }
    Ok(())
}
