//! `kubectl create`, `expose` and `autoscale`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::edit::record_change_cause;
use knarr_kubectl_core::patch::with_last_applied;
use knarr_kubectl_core::resource::{Manifest, NoName};
use knarr_kubectl_core::{Error, Result, tree};
use knarr_pki::Signed;

use crate::api::Request;
use crate::console;
use crate::context::Context;
use crate::output::Output;
use crate::selection::{Fetch, NO_MAPPER};
use crate::writer::{self, Writer};

pub(super) fn from_files<'a>(cx: &'a Context<'a>) -> Result<()> {
    super::require_files(cx)?;
    if cx.flags.has("raw") {
        return writer::send_raw(cx, Method::POST);
    }

    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;
    cx.select(&[], NoName::NeedsAllFlag)?.visit_some(Fetch::Nothing, &mut |info| {
        if cx.flags.is_on("edit") {
            return super::editor::create(cx, info);
        }

        let mut object = annotated(cx, info.object);
        if !writer.is_local() {
            let created = writer.create(&info.target, &object);
            object = created.map_err(|error| error.with_source("creating", &info.source))?;
        }
        output.print(object, "created")
    })
}

/// Adds the annotations of `--save-config` and `--record`.
pub(super) fn annotated(cx: &Context<'_>, mut object: Value) -> Value {
    if cx.flags.is_on("save-config") {
        object = with_last_applied(&object);
    }
    record_change_cause(cx.flags, &mut object);
    object
}

/// Creates a generated object, unless the run is a client-side dry run.
pub(super) fn submit(writer: &Writer<'_>, object: Value) -> Result<Value> {
    if writer.is_local() {
        return Ok(object);
    }
    let info = writer.cx.locate(Manifest { source: String::new(), object })?;
    writer.create(&info.target, &info.object)
}

pub(super) fn create_generated<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let generator = cx.generator()?;
    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;

    let object = match flags.command.name() {
        "role" | "clusterrole" if !flags.list("resource").is_empty() => {
            cx.resolve(|mapper, warnings| generator.create(mapper, warnings))?
        }
        "job" if flags.has("from") && !flags.has("image") => {
            generator.job_from(&cx.get(&cx.target(flags.text("from"))?)?)?
        }
        _ => {
            let mut warnings = Vec::new();
            let object = generator.create(&NO_MAPPER, &mut warnings);
            console::notes(warnings);
            object?
        }
    };

    if flags.command.name() == "tls" {
        // Read the pair from the object: the files may be pipes that the generator has already
        // drained.
        let entry = |key: &str| {
            let bytes = STANDARD.decode(object["data"][key].as_str().unwrap_or_default());
            String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
        };
        let pair = Signed { certificate: entry("tls.crt"), key: entry("tls.key") };
        knarr_pki::check_key_pair(&pair).map_err(|error| format!("tls: {error}"))?;
    }

    let created =
        submit(&writer, object).map_err(|error| match failure_context(flags.command.path) {
            Some(add_context) => add_context(error),
            None => error,
        })?;
    output.print(created, "created")
}

/// The error wrapper for a `create` subcommand. Upstream's differ in how they report a server
/// error.
fn failure_context(path: &'static str) -> Option<impl Fn(Error) -> Error + Copy> {
    let words: Vec<_> = path.split(' ').skip(1).collect();
    let subject = match words[..] {
        ["namespace" | "role" | "clusterrole"] => return None,
        ["secret", _] => "secret",
        ["service", "clusterip"] => "ClusterIP service:",
        ["service", "externalname"] => "ExternalName service:",
        ["service", "loadbalancer"] => "LoadBalancer service:",
        ["service", _] => "NodePort service:",
        ["poddisruptionbudget"] => "poddisruptionbudgets",
        _ => words.first()?,
    };

    let colon = if subject == "secret" || subject.ends_with(':') { "" } else { ":" };
    Some(move |error: Error| format!("failed to create {subject}{colon} {}", error.text()).into())
}

pub(super) fn token<'a>(cx: &'a Context<'a>) -> Result<()> {
    let mut output = Output::new(cx.flags)?;
    let request = cx.generator()?.create(&NO_MAPPER, &mut Vec::new())?;
    let account = cx.target(&format!("serviceaccounts/{}", cx.flags.args[0]))?;

    let response = cx.api()?.json(Request::post(format!("{}/token", account.path()?), &request));
    let response = response.map_err(|error| error.context("failed to create token"))?;
    if cx.flags.has("output") || output.shows_objects() {
        return output.print(response, "created");
    }

    let token = text(&response, "/status/token");
    Error::when(token.is_empty(), "failed to create token: no token in server response")?;
    let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stdout());
    console::print(&format!("{token}{}", if is_terminal { "\n" } else { "" }));
    Ok(())
}

/// Implements `expose` and `autoscale`, which create an object for each selected one.
pub(super) fn for_objects<'a>(cx: &'a Context<'a>) -> Result<()> {
    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;
    let generator = cx.generator()?;
    let is_expose = cx.flags.command.path == "expose";

    cx.select(&cx.flags.args, NoName::NeedsAllFlag)?.visit_some(Fetch::Named, &mut |info| {
        let (mut object, operation) = match is_expose {
            true => (generator.expose(&info.object)?, "exposed"),
            false => (generator.autoscale(&info.target)?, "autoscaled"),
        };
        if !writer.is_local() && !info.target.namespace.is_empty() {
            tree::map_at(&mut object, "/metadata")
                .insert("namespace", info.target.namespace.into());
        }
        output.print(submit(&writer, object)?, operation)
    })
}
