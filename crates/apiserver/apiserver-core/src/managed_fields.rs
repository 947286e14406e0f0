//! Managed fields in the pipeline: passes each write to its [`FieldManager`] and turns its errors
//! into API responses.

use alloc::borrow::{Cow, ToOwned};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Cause, Kind, Reason, Status};
use knarr_apiserver_context_core::convert::{convert, is_stored_version};
use knarr_apiserver_context_core::object::{remove, set};
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{Context, Exchange, custom, metadata};
use knarr_fieldmanager_core::{
    self as fieldmanager, FieldManager, Mode, Refusal, ResetFields, Versions,
};
use knarr_json_core::{Value, json};
use knarr_schema_core::TypeId;
use spin::Mutex;

use crate::subresource::{Subresource, replicas_path};

const MANAGED_FIELDS: [&str; 2] = ["metadata", "managedFields"];
/// The maximum length of a manager's name, in bytes.
const MAX_NAME: usize = 128;
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";

/// Resources whose reset fields differ from the usual `status` on the object and `spec` on its
/// status (upstream's `GetResetFields`).
static RESET_FIELDS: &[(&str, &str, &str, ResetFields)] = &[
    ("certificates.k8s.io", "certificatesigningrequests", "", except(&["spec", "status"])),
    (
        "certificates.k8s.io",
        "certificatesigningrequests",
        "status",
        except(&["spec", "status.conditions"]),
    ),
    (
        "certificates.k8s.io",
        "certificatesigningrequests",
        "approval",
        except(&["spec", "status.certificate"]),
    ),
    ("", "namespaces", "finalize", except(&["status"])),
    (
        "",
        "pods",
        "status",
        except(&["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"]),
    ),
    ("", "pods", "ephemeralcontainers", ResetFields::Only(&["spec.ephemeralContainers"])),
    (
        "",
        "pods",
        "resize",
        ResetFields::Only(&[
            "spec.containers.*.resources",
            "spec.containers.*.resizePolicy",
            "spec.initContainers.*.resources",
            "spec.initContainers.*.resizePolicy",
        ]),
    ),
    ("apps", "deployments", "status", except(&["spec", "metadata.labels"])),
    ("admissionregistration.k8s.io", "validatingadmissionpolicies", "status", STATUS_ALONE),
    ("apiregistration.k8s.io", "apiservices", "status", STATUS_ALONE),
    (FLOW_CONTROL, "flowschemas", "status", STATUS_ALONE),
    (FLOW_CONTROL, "prioritylevelconfigurations", "status", STATUS_ALONE),
    ("networking.k8s.io", "servicecidrs", "status", STATUS_ALONE),
    ("resource.k8s.io", "devicetaintrules", "status", STATUS_ALONE),
    ("resource.k8s.io", "resourceclaims", "status", STATUS_ALONE),
    ("storage.k8s.io", "csinodes", "status", STATUS_ALONE),
    ("storage.k8s.io", "volumeattachments", "status", STATUS_ALONE),
    ("storagemigration.k8s.io", "storageversionmigrations", "status", STATUS_ALONE),
];
/// The field manager of preinstalled objects, as a prefix of conflict messages.
const PREINSTALLED: &str = "\"kube-apiserver\" using ";
const STATUS_ALONE: ResetFields = except(&["spec", "metadata"]);

const fn except(paths: &'static [&'static str]) -> ResetFields {
    ResetFields::Except(paths)
}

fn reset_fields(kind: &Kind, subresource: Subresource) -> ResetFields {
    let place = (kind.group.as_str(), kind.plural.as_str(), subresource.name());
    let special = RESET_FIELDS.iter().filter(|_| !kind.custom);
    let special =
        special.into_iter().find(|(group, plural, sub, _)| (*group, *plural, *sub) == place);
    match (special, subresource) {
        (Some((.., fields)), _) => *fields,
        (None, Subresource::Object) if kind.has_status() => except(&["status"]),
        (None, Subresource::Status) if kind.custom => STATUS_ALONE,
        (None, Subresource::Status) => except(&["spec"]),
        _ => except(&[]),
    }
}

/// The field manager's name: `fieldManager`, or else `User-Agent` up to the `/`.
pub(crate) fn manager(request: &Request, info: &RequestInfo) -> String {
    let named = info.query.get("fieldManager");
    if !named.is_empty() {
        return named.to_owned();
    }
    let agent = request.user_agent.split('/').next().unwrap_or_default();
    let mut name: String = agent.chars().filter(|letter| is_print(*letter)).collect();
    name.truncate(name.floor_char_boundary(MAX_NAME));
    name
}

/// Validates the `fieldManager` and `force` options.
pub(crate) fn check_options(info: &RequestInfo, is_apply: bool) -> Vec<Cause> {
    let name = info.query.get("fieldManager");
    let mut causes = Vec::new();
    if is_apply && name.is_empty() {
        causes.push(Cause::required("fieldManager", "is required for apply patch"));
    }
    if !is_apply && info.verb == "patch" && info.query.has("force") {
        causes.push(Cause::forbidden("force", "may not be specified for non-apply patch"));
    }

    if name.len() > MAX_NAME {
        causes.push(Cause::too_long("fieldManager", MAX_NAME));
    }
    for (position, letter) in name.char_indices().filter(|(_, letter)| !is_print(*letter)) {
        let detail =
            format!("invalid character U+{:04X} (at position {position})", u32::from(letter));
        causes.push(Cause::invalid("fieldManager", &name.into(), &detail));
    }
    causes
}

/// Approximates Go's `unicode.IsPrint`: the only printable whitespace is the space.
fn is_print(letter: char) -> bool {
    letter == ' ' || !(letter.is_control() || letter.is_whitespace())
}

/// Webhook conversions for the field manager, which is synchronous. Missing conversions are
/// fetched, and it then runs again.
#[derive(Default)]
pub(crate) struct Conversions {
    /// Each input, its target version and the result.
    known: Vec<(Value, String, Value)>,
    missing: Mutex<Option<(Value, Arc<Kind>)>>,
    /// The webhook failed, so managed fields are dropped.
    failed: bool,
}

impl Conversions {
    fn convert(&self, object: &Value, to: &Arc<Kind>) -> Value {
        let version = to.api_version();
        let known = self.known.iter().find(|(from, at, _)| *at == version && from == object);
        if let Some((.., converted)) = known {
            return converted.clone();
        }
        self.missing.lock().get_or_insert_with(|| (object.clone(), to.clone()));
        object.clone()
    }

    /// Fetches the missing conversion, and returns whether there was one. A failure of the webhook
    /// fails only an apply.
    pub(crate) async fn complete(
        &mut self,
        exchange: &Exchange,
        is_apply: bool,
    ) -> Result<bool, Status> {
        let Some((object, kind)) = self.missing.get_mut().take() else { return Ok(false) };
        if self.failed {
            return Ok(false);
        }

        match custom::converted(exchange, &kind, [object.clone()].into()).await {
            Ok(mut converted) => {
                let converted = converted.pop().unwrap_or_default();
                self.known.push((object, kind.api_version(), converted));
            }
            Err(status) if is_apply => return Err(status),
            Err(_) => self.failed = true,
        }
        Ok(true)
    }
}

/// Tracks field ownership for a write.
pub(crate) struct ManagedFields<'a> {
    pub(crate) ctx: &'a Context,
    pub(crate) kind: &'a Arc<Kind>,
    pub(crate) subresource: Subresource,
    /// The writer's manager name.
    pub(crate) manager: &'a str,
    pub(crate) conversions: &'a Conversions,
}

impl ManagedFields<'_> {
    fn with<T>(&self, act: impl FnOnce(&FieldManager<'_>) -> T) -> T {
        let (api_version, kind) = self.subresource.shows(self.kind);
        act(&FieldManager {
            schema: self.ctx.schema(),
            versions: &self.served(self.subresource),
            api_version: &api_version,
            kind: &kind,
            subresource: self.subresource.name(),
            reset: reset_fields(self.kind, self.subresource),
            now: &metadata::seconds(self.ctx.now),
        })
    }

    fn served(&self, of: Subresource) -> Served<'_> {
        let Self { ctx, kind, conversions, .. } = *self;
        Served { ctx, kind, of, conversions }
    }

    fn scale<T>(&self, act: impl FnOnce(&fieldmanager::Scale<'_>) -> T) -> T {
        let versions = &self.served(Subresource::Object);
        act(&fieldmanager::Scale {
            versions,
            api_version: &self.kind.api_version(),
            replicas_path: &|version| replicas_path(versions.kind_in(version)?),
        })
    }

    /// The subresource's view of the object, such as its Scale.
    pub(crate) fn shown<'v>(&self, object: &'v Value) -> Cow<'v, Value> {
        if !self.subresource.projects() {
            return Cow::Borrowed(object);
        }
        let mut shown = self.subresource.read(self.kind, object);
        let managed = self.scale(|scale| scale.of_object(&object["metadata"]["managedFields"]));
        set(&mut shown, &MANAGED_FIELDS, managed);
        Cow::Owned(shown)
    }

    /// Updates `new`'s managed fields; `given` are those that the client sent.
    pub(crate) fn update(&self, live: Option<&Value>, new: &mut Value, given: Option<Value>) {
        self.with(|fields| fields.update(live, new, given, self.manager));
        if self.conversions.failed {
            take(new);
        }
    }

    /// Applies a configuration to the live object.
    pub(crate) fn apply(
        &self,
        live: Option<&Value>,
        config: &Value,
        mode: Mode,
    ) -> Result<Value, Status> {
        let apply = |mode| self.with(|fields| fields.apply(live, config, self.manager, mode));
        let applied = match apply(mode) {
            // Upstream does not have these objects, so installers do not expect these conflicts.
            Err(Refusal::Conflicts(conflicts))
                if is_replaceable(self.kind, config)
                    && conflicts.iter().all(|it| it.manager.starts_with(PREINSTALLED)) =>
            {
                apply(Mode::Force)
            }
            applied => applied,
        };
        applied.map_err(refusal_status)
    }

    /// Copies the managed fields of a subresource's body to the object.
    pub(crate) fn copy_from_subresource(
        &self,
        live: &Value,
        sent: Option<Value>,
        object: &mut Value,
    ) {
        let of_object = &live["metadata"]["managedFields"];
        let mut entries = sent.unwrap_or_default();
        if self.subresource.projects() {
            entries = self.scale(|scale| scale.to_object(of_object, &entries));
        }

        if entries.as_array().is_some_and(|entries| !entries.is_empty()) {
            set(object, &MANAGED_FIELDS, entries);
        } else {
            take(object);
        }
    }
}

/// Whether knarr may have preinstalled an object under a name that belongs to another project.
fn is_replaceable(kind: &Kind, object: &Value) -> bool {
    let name = &object["metadata"]["name"];
    match kind.kind.as_str() {
        _ if kind.custom => false,
        "CustomResourceDefinition" => true,
        "StorageClass" => name == "local-path",
        // Releases before 0.4 created metrics-server's role. It stays, because it may be bound.
        "ClusterRole" => name == "system:aggregated-metrics-reader",
        _ => false,
    }
}

pub(crate) fn take(object: &mut Value) -> Option<Value> {
    remove(object, &MANAGED_FIELDS)
}

fn refusal_status(refusal: Refusal) -> Status {
    let message = refusal.message();
    match refusal {
        Refusal::BadRequest(_) => Status::bad_request(message),
        Refusal::Internal(_) => Status::new(Reason::Unknown, message),
        Refusal::Conflicts(conflicts) => {
            let causes = conflicts.iter().map(|conflict| {
                json!({"reason": "FieldManagerConflict", "field": conflict.field,
                    "message": format!("conflict with {}", conflict.manager)})
            });
            let mut status = Status::new(Reason::Conflict, message);
            status.details = Some(json!({"causes": causes.collect::<Vec<_>>()}));
            status
        }
    }
}

struct Served<'a> {
    ctx: &'a Context,
    kind: &'a Arc<Kind>,
    of: Subresource,
    conversions: &'a Conversions,
}

impl Served<'_> {
    /// The same resource in another API version.
    fn kind_in(&self, api_version: &str) -> Option<&Arc<Kind>> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        if self.kind.group == group && self.kind.version == version {
            return Some(self.kind);
        }
        let kind = self.ctx.catalog().kind(api_version, &self.kind.kind)?;
        (kind.prefix() == self.kind.prefix()).then_some(kind)
    }
}

impl Versions for Served<'_> {
    fn kind_type(&self, api_version: &str) -> Option<TypeId> {
        let schema = self.ctx.schema();
        if self.of.projects() {
            let (shown, kind) = self.of.shows(self.kind);
            let (group, version) = shown.split_once('/')?;
            return schema.kind_type(group, version, &kind).filter(|_| shown == api_version);
        }

        // Managers of a beta storage version keep their fields after it is no longer served.
        if is_stored_version(self.kind, api_version) {
            let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
            return schema.kind_type(group, version, &self.kind.kind);
        }

        let kind = self.kind_in(api_version)?;
        schema.kind_type(&kind.group, &kind.version, &kind.kind)
    }

    fn convert(&self, object: &Value, from: &str, to: &str) -> Value {
        let mut object = object.clone();
        if let (Some(from), Some(to)) = (self.kind_in(from), self.kind_in(to)) {
            if to.definition.has_webhook && from != to {
                return self.conversions.convert(&object, to);
            }
            convert(from, to, &mut object);
        }
        object
    }
}
