//! Deletes a namespace's objects in aggregated APIs. They are found by requests, because such an
//! API need not support watches.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::encoded;
use knarr_json_core::Value;
use knarr_reconcile_core::{
    API_SERVICES, Ask, Ctx, InformerCache, aggregated_version, error_message, resources_with,
};

use crate::fields::{items, text};

/// Objects of one resource that are deleted at a time.
const BATCH: usize = 100;

/// A namespace's remaining content in aggregated APIs.
#[derive(Default)]
pub(crate) struct Content {
    /// The API requests behind this result. The next round must repeat them.
    pub(crate) asks: Vec<Ask>,
    /// Whether a deletion has just succeeded.
    pub(crate) has_deleted: bool,
    /// Discovery requests that failed.
    pub(crate) undiscovered: Vec<String>,
    /// Lists and deletions that failed.
    pub(crate) failures: Vec<String>,
    /// `plural.group` and the finalizers of each object that was found.
    pub(crate) objects: Vec<(String, Vec<String>)>,
}

impl Content {
    pub(crate) fn is_empty(&self) -> bool {
        self.undiscovered.is_empty() && self.failures.is_empty() && self.objects.is_empty()
    }

    /// Records a request and returns its response, which is null until it has been sent.
    fn ask<'a>(&mut self, ctx: &Ctx<'a>, ask: Ask) -> &'a Value {
        let answer = ctx.answer(&ask);
        self.asks.push(ask);
        answer.unwrap_or(&Value::Null)
    }

    fn delete_all(&mut self, ctx: &Ctx<'_>, name: &str, path: &str) {
        let list = self.ask(ctx, Ask::Path(path.into()));
        self.failures.extend(failure(name, list).filter(|_| list["code"] != 404));
        for object in items(list, "/items") {
            let finalizers = items(object, "/metadata/finalizers").filter_map(Value::as_str);
            self.objects.push((name.into(), finalizers.map(String::from).collect()));
        }
        let is_ours = |target: &String| target.rsplit_once('/').is_some_and(|it| it.0 == path);
        let deletions = ctx.answers.iter().filter(|it| matches!(&it.0, Ask::Delete(_)));
        let mut is_done = false;
        for (ask, answer) in deletions {
            is_done = true;
            if matches!(ask, Ask::Delete(target) if is_ours(target)) {
                let failed = failure(name, answer).filter(|_| answer["code"] != 404);
                self.has_deleted |= failure(name, answer).is_none();
                self.failures.extend(failed);
            }
        }
        // Delete one batch per reconcile.
        let live = items(list, "/items").filter(|it| it["metadata"]["deletionTimestamp"].is_null());
        let names = live.take(if is_done { 0 } else { BATCH }).map(|it| text(it, "/metadata/name"));
        self.asks.extend(names.map(|name| Ask::Delete(format!("{path}/{}", encoded(name)))));
    }
}

/// The `group/version` of each aggregated API that stores objects.
pub(crate) fn aggregated_versions(view: &InformerCache) -> Vec<String> {
    view.all(API_SERVICES).filter_map(|row| aggregated_version(&row.tree())).collect()
}

/// Discovers, lists and deletes. Returns the requests to make while any is unanswered.
pub(crate) fn delete_content(
    versions: &[String],
    namespace: &str,
    ctx: &Ctx<'_>,
) -> Result<Content, Vec<Ask>> {
    let mut content = Content::default();
    for version in versions {
        let list = content.ask(ctx, Ask::Path(format!("/apis/{version}")));
        content.undiscovered.extend(failure(version, list));
        let group = version.split('/').next().unwrap_or_default();
        for resource in resources_with(list, &["list", "delete"]) {
            if resource["namespaced"] == true {
                let plural = text(resource, "/name");
                let path = format!("/apis/{version}/namespaces/{namespace}/{plural}");
                content.delete_all(ctx, &format!("{plural}.{group}"), &path);
            }
        }
    }
    match ctx.answers_to(&content.asks) {
        Some(_) => Ok(content),
        None => Err(content.asks),
    }
}

fn failure(subject: &str, answer: &Value) -> Option<String> {
    error_message(answer).map(|error| format!("{subject}: {error}"))
}
