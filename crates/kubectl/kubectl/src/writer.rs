//! Requests that change objects, with `--dry-run`, `--field-manager` and `--validate`.

use http::Method;
use knarr_json_core::{Value, json};
use knarr_kubectl_core::cli::{DryRun, Validation};
use knarr_kubectl_core::patch::Patch;
use knarr_kubectl_core::resource::Target;
use knarr_kubectl_core::tree::map_at;
use knarr_kubectl_core::{Error, Result};

use crate::api::{JSON, Request};
use crate::context::Context;
use crate::{console, files};

/// Whether server-side apply takes over the fields of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    Respect,
    Force,
}

/// Sends write requests. The caller handles `--dry-run=client`; if it does not, the server still
/// stores nothing.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) cx: &'a Context<'a>,
    pub(crate) dry_run: DryRun,
    pub(crate) manager: &'a str,
    validation: &'static str,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(cx: &'a Context<'a>) -> Result<Self> {
        let validation =
            match cx.flags.has("validate").then(|| cx.flags.validation()).transpose()? {
                None => "",
                Some(Validation::Strict) => "Strict",
                Some(Validation::Warn) => "Warn",
                Some(Validation::Ignore) => "Ignore",
            };

        Ok(Self {
            cx,
            dry_run: cx.flags.dry_run()?,
            manager: cx.flags.text("field-manager"),
            validation,
        })
    }

    /// Whether nothing is to be sent.
    pub(crate) fn is_local(&self) -> bool {
        self.dry_run == DryRun::Client || self.cx.flags.is_on("local")
    }

    pub(crate) fn send(&self, request: Request) -> Result<Value> {
        let request =
            request.param("dryRun", if self.dry_run == DryRun::None { "" } else { "All" });
        self.cx.api()?.json(
            request.param("fieldManager", self.manager).param("fieldValidation", self.validation),
        )
    }

    pub(crate) fn create(&self, target: &Target<'_>, object: &Value) -> Result<Value> {
        let mut object = object.clone();
        map_at(&mut object, "/metadata").remove("resourceVersion");
        self.send(Request::post(target.resource.path(&target.namespace), &object))
    }

    pub(crate) fn replace(&self, path: String, object: &Value) -> Result<Value> {
        self.send(Request::new(Method::PUT, path).json(JSON, object))
    }

    pub(crate) fn patch(&self, target: &Target<'_>, patch: &Patch) -> Result<Value> {
        self.patch_at(self.cx.path(target)?, patch)
    }

    pub(crate) fn patch_at(&self, path: String, patch: &Patch) -> Result<Value> {
        self.send(Request::new(Method::PATCH, path).json(patch.kind.media_type(), &patch.body))
    }

    pub(crate) fn apply(
        &self,
        target: &Target<'_>,
        object: &Value,
        ownership: Ownership,
    ) -> Result<Value> {
        let request = Request::new(Method::PATCH, self.cx.path(target)?);
        let force = if ownership == Ownership::Force { "true" } else { "false" };
        self.send(request.json("application/apply-patch+yaml", object).param("force", force))
    }

    /// The `DeleteOptions` of `--cascade`. A negative grace period is the object's own.
    pub(crate) fn delete_options(&self, grace_period: i64) -> Result<Value> {
        let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
        if grace_period >= 0 {
            options["gracePeriodSeconds"] = grace_period.into();
        }
        if self.dry_run != DryRun::None {
            options["dryRun"] = json!(["All"]);
        }

        let policy = match self.cx.flags.text("cascade") {
            "" => return Ok(options),
            "background" => "Background",
            "foreground" => "Foreground",
            "orphan" => "Orphan",
            old @ ("true" | "false") => {
                let (new, policy) =
                    if old == "true" { ("background", "Background") } else { ("orphan", "Orphan") };
                console::note(format!(
                    "warning: --cascade={old} is deprecated (boolean value) and can be replaced \
                     with --cascade={new}."
                ));
                policy
            }
            other => {
                let rule = "Must be \"background\", \"foreground\", or \"orphan\"";
                return Err(format!("invalid cascade value ({other}). {rule}").into());
            }
        };

        options["propagationPolicy"] = policy.into();
        Ok(options)
    }

    pub(crate) fn delete(&self, target: &Target<'_>, options: &Value) -> Result<Value> {
        self.cx.api()?.json(Request::new(Method::DELETE, target.path()?).json(JSON, options))
    }
}

/// Sends the one file of `-f`, if there is one, to the path of `--raw`, and prints the response.
pub(crate) fn send_raw(cx: &Context<'_>, method: Method) -> Result<()> {
    let flags = cx.flags;
    let path = cx.flags.text("raw");
    let files = flags.list("filename");
    let needs_file = method == Method::POST || method == Method::PUT;
    let is_url = |file: &String| file.starts_with("http://") || file.starts_with("https://");

    Error::first(&[
        (flags.is_on("edit"), "--raw and --edit are mutually exclusive"),
        (flags.is_on("interactive"), "--interactive can not be used with --raw"),
        (
            files.len() > 1 || needs_file && files.is_empty(),
            "--raw can only use a single local file or stdin",
        ),
        (files.iter().any(is_url), "--raw cannot read from a url"),
        (flags.is_on("recursive"), "--raw and --recursive are mutually exclusive"),
        (flags.has("selector"), "--raw and --selector (-l) are mutually exclusive"),
        (flags.has("output"), "--raw and --output are mutually exclusive"),
        // Upstream ignores the flag, and makes the change.
        (flags.dry_run()? != DryRun::None, "--raw and --dry-run are mutually exclusive"),
        (
            !path.starts_with('/'),
            &format!("--raw must be a valid URL path: parse {path:?}: invalid URI for request"),
        ),
    ])?;

    let body = match files.first().map(String::as_str) {
        None => Vec::new(),
        Some("-") => console::read_stdin()?,
        Some(file) => files::read(file)?,
    };
    cx.api()?.open(Request::new(method, path).body(body))?.copy_out()
}
