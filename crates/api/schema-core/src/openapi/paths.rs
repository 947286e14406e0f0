//! Generates the OpenAPI `paths`: each kind's operations, request bodies and parameters.
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Map, Value, json};

use super::{ApiKind, ApiSubresource, META, Scope, gvk, reference};
use crate::table::{Field, Schema, Shape, TypeId};

const MEDIA_TYPES: [&str; 3] =
    ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];
const PATCH_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

/// An operation on a path: its HTTP method, request and response.
struct Verb {
    /// The RBAC verb.
    name: &'static str,
    method: &'static str,
    /// `x-kubernetes-action`
    action: &'static str,
    body: Body,
    answer: Answer,
    parameters: &'static [&'static str],
}

/// The status code of a successful response, with its description.
struct Code(&'static str, &'static str);

const OK: Code = Code("200", "OK");
const CREATED: Code = Code("201", "Created");
const ACCEPTED: Code = Code("202", "Accepted");

impl Verb {
    fn codes(&self) -> &'static [Code] {
        match self.name {
            "create" => &[OK, CREATED, ACCEPTED],
            "update" | "patch" => &[OK, CREATED],
            "delete" => &[OK, ACCEPTED],
            _ => &[OK],
        }
    }
}

#[derive(Clone, Copy)]
enum Body {
    None,
    Object,
    Patch,
    DeleteOptions,
}

#[derive(Clone, Copy)]
enum Answer {
    Object,
    List,
    Status,
    Event,
    /// A stream from a Pod, a Service or a node.
    Stream,
}

const PATCHING: &[&str] = &["dryRun", "fieldManager", "fieldValidation", "force"];
const WRITING: &[&str] = &["dryRun", "fieldManager", "fieldValidation"];
const LISTING: &[&str] = &[
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
    "watch",
];
const CLEARING: &[&str] = &[
    "continue",
    "dryRun",
    "fieldSelector",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "labelSelector",
    "limit",
    "orphanDependents",
    "propagationPolicy",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
];
const DELETING: &[&str] = &[
    "dryRun",
    "gracePeriodSeconds",
    "ignoreStoreReadErrorWithClusterBreakingPotential",
    "orphanDependents",
    "propagationPolicy",
];

const fn verb(
    [name, method, action]: [&'static str; 3],
    body: Body,
    answer: Answer,
    parameters: &'static [&'static str],
) -> Verb {
    Verb { name, method, action, body, answer, parameters }
}

static LIST: Verb = verb(["list", "get", "list"], Body::None, Answer::List, LISTING);
static CREATE: Verb = verb(["create", "post", "post"], Body::Object, Answer::Object, WRITING);
static CLEAR: Verb = verb(
    ["deletecollection", "delete", "deletecollection"],
    Body::DeleteOptions,
    Answer::Status,
    CLEARING,
);
static GET: Verb = verb(["get", "get", "get"], Body::None, Answer::Object, &[]);
static UPDATE: Verb = verb(["update", "put", "put"], Body::Object, Answer::Object, WRITING);
static PATCH: Verb = verb(["patch", "patch", "patch"], Body::Patch, Answer::Object, PATCHING);
static DELETE: Verb =
    verb(["delete", "delete", "delete"], Body::DeleteOptions, Answer::Status, DELETING);

static WATCH_LIST: Verb = verb(["watch", "get", "watchlist"], Body::None, Answer::Event, LISTING);
static WATCH: Verb = verb(["watch", "get", "watch"], Body::None, Answer::Event, LISTING);
static LOG: Verb = verb(["get", "get", "get"], Body::None, Answer::Stream, &[]);

const fn connect(name: &'static str, method: &'static str) -> Verb {
    verb([name, method, "connect"], Body::None, Answer::Stream, &[])
}
/// The connect operations. All streaming subresources have the first two, and proxies also the
/// rest.
static CONNECT: [Verb; 7] = [
    connect("get", "get"),
    connect("create", "post"),
    connect("get", "head"),
    connect("get", "options"),
    connect("update", "put"),
    connect("patch", "patch"),
    connect("delete", "delete"),
];

static COLLECTION: [&Verb; 3] = [&LIST, &CREATE, &CLEAR];
static ITEM: [&Verb; 4] = [&GET, &UPDATE, &PATCH, &DELETE];
static SUBRESOURCE: [&Verb; 5] = [&GET, &UPDATE, &PATCH, &DELETE, &CREATE];

/// Where a kind is served, and how its operations are named.
struct Served<'a> {
    schema: &'a Schema,
    group: &'a str,
    version: &'a str,
    kind: &'a ApiKind,
}

/// One path: its parameters and the body of its operations.
#[derive(Clone)]
struct Target<'a> {
    path: String,
    /// Placeholders in the path.
    names: &'a [&'a str],
    gvk: (&'a str, &'a str, &'a str),
    subresource: &'a str,
    /// The options type whose fields are a stream's query parameters.
    options: Option<TypeId>,
}

/// Adds every path of a kind.
pub(super) fn add(schema: &Schema, group: &str, version: &str, kind: &ApiKind, paths: &mut Map) {
    let root = match group {
        "" => format!("/api/{version}"),
        _ => format!("/apis/{group}/{version}"),
    };
    let (scope_path, collection_names, item_names): (_, &[&str], &[&str]) = match kind.scope {
        Scope::Namespaced => ("/namespaces/{namespace}", &["namespace"], &["name", "namespace"]),
        Scope::Cluster => ("", &[], &["name"]),
    };

    let served = Served { schema, group, version, kind };
    let collection = format!("{scope_path}/{}", kind.plural);
    let item = format!("{collection}/{{name}}");
    let kind_gvk = (group, version, kind.kind.as_str());
    let target = |path: &str, names| Target {
        path: format!("{root}{path}"),
        names,
        gvk: kind_gvk,
        subresource: "",
        options: None,
    };

    let verbs = &kind.verbs;
    served.add(&COLLECTION, verbs, target(&collection, collection_names), paths);
    served.add(&ITEM, verbs, target(&item, item_names), paths);
    served.add(
        &[&WATCH_LIST],
        verbs,
        target(&format!("/watch{collection}"), collection_names),
        paths,
    );
    served.add(&[&WATCH], verbs, target(&format!("/watch{item}"), item_names), paths);

    if kind.scope == Scope::Namespaced {
        let all_namespaces = format!("/{}", kind.plural);
        let list_only = &COLLECTION[..1];
        served.add(list_only, verbs, target(&all_namespaces, &[]), paths);
        served.add(&[&WATCH_LIST], verbs, target(&format!("/watch{all_namespaces}"), &[]), paths);
    }

    for subresource in &kind.subresources {
        served.add_subresource(subresource, target(&item, item_names), paths);
    }
}

impl<'a> Served<'a> {
    /// Adds the paths of a subresource of `item`.
    fn add_subresource(
        &self,
        ApiSubresource { name, gvk: (group, version, kind), verbs }: &'a ApiSubresource,
        item: Target<'a>,
        paths: &mut Map,
    ) {
        let path = format!("{}/{name}", item.path);
        let is_stream = kind.ends_with("Options");
        let options = match name.as_str() {
            "log" => self.schema.kind_type(group, version, "PodLogOptions"),
            _ if is_stream => self.schema.kind_type(group, version, kind),
            _ => None,
        };
        let target =
            Target { path, gvk: (group, version, kind), subresource: name, options, ..item };

        let connect: Vec<&Verb> = CONNECT.iter().collect();
        let get_and_post = &connect[..2];
        match name.as_str() {
            "log" => self.add(&[&LOG], verbs, target, paths),
            "proxy" => {
                let path = format!("{}/{{path}}", target.path);
                let names: &[&str] = match self.kind.scope {
                    Scope::Namespaced => &["name", "namespace", "path"],
                    Scope::Cluster => &["name", "path"],
                };
                self.add(&connect, verbs, Target { path, names, ..target.clone() }, paths);
                self.add(&connect, verbs, target, paths);
            }
            _ if is_stream => self.add(get_and_post, verbs, target, paths),
            _ => self.add(&SUBRESOURCE, verbs, target, paths),
        }
    }

    /// Adds one path with the operations that are served.
    fn add(&self, verbs: &[&Verb], served: &[String], target: Target<'_>, paths: &mut Map) {
        let mut item = Map::new();
        for verb in verbs.iter().filter(|verb| served.iter().any(|s| s == verb.name)) {
            item.insert(verb.method.to_string(), self.operation(verb, &target));
        }
        if item.is_empty() {
            return;
        }
        let mut parameters: Vec<Value> = target.names.iter().map(|name| path_name(name)).collect();
        parameters.extend((verbs[0].action != "connect").then(|| query("pretty")));
        item.insert("parameters".to_string(), parameters.into());
        paths.insert(target.path, item.into());
    }

    fn operation(&self, verb: &Verb, target: &Target<'_>) -> Value {
        let (group, version, kind) = target.gvk;
        let mut out = json!({
            "operationId": self.operation_id(verb, target),
            "tags": [format!("{}_{}", self.group_word(), self.version)],
            "responses": self.responses(verb, target),
            "x-kubernetes-action": verb.action,
            "x-kubernetes-group-version-kind": gvk(group, version, kind),
        });

        let mut parameters: Vec<Value> = verb.parameters.iter().map(|name| query(name)).collect();
        parameters.extend(target.options.into_iter().flat_map(|id| self.fields(id)));
        // Go omits an empty list, so a document with one would not survive a round trip.
        if !parameters.is_empty() {
            out["parameters"] = parameters.into();
        }

        if let Some(body) = self.request_content(verb, target) {
            out["requestBody"] = json!({"content": body});
        }
        out
    }

    fn responses(&self, verb: &Verb, target: &Target<'_>) -> Map {
        let returns_deleted = verb.name == "delete" && self.kind.returns_deleted;
        let response_type = match verb.answer {
            _ if returns_deleted => self.component(target.gvk, ""),
            Answer::Object => self.component(target.gvk, ""),
            Answer::List => self.component(target.gvk, "List"),
            Answer::Status => format!("{META}.Status"),
            Answer::Event => format!("{META}.WatchEvent"),
            Answer::Stream => String::new(),
        };
        let response_content = match (verb.answer, target.subresource) {
            (Answer::Stream, "log") => json!({"text/plain": {"schema": {"type": "string"}}}),
            (Answer::Stream, _) => json!({"*/*": {"schema": {"type": "string"}}}),
            _ => content(&MEDIA_TYPES, &response_type),
        };

        let response = |&Code(code, description): &Code| {
            (code.to_string(), json!({"description": description, "content": response_content}))
        };
        let mut responses: Map = verb.codes().iter().map(response).collect();
        responses.insert("401", json!({"description": "Unauthorized"}));
        responses
    }

    fn request_content(&self, verb: &Verb, target: &Target<'_>) -> Option<Value> {
        Some(match verb.body {
            Body::None => return None,
            Body::Object => content(&["*/*"], &self.component(target.gvk, "")),
            Body::DeleteOptions => content(&["*/*"], &format!("{META}.DeleteOptions")),
            Body::Patch => {
                let mut types = PATCH_TYPES.to_vec();
                // Custom resources have no strategic merge patch.
                if self.kind.custom.is_some() {
                    types.retain(|media| !media.contains("strategic-merge"));
                }
                content(&types, &format!("{META}.Patch"))
            }
        })
    }

    /// The fields of options, as parameters.
    fn fields(&self, options: TypeId) -> Vec<Value> {
        let fields = self.schema.get(options).fields.iter();
        let fields = fields.filter(|field| !["kind", "apiVersion"].contains(&&*field.name));
        fields.map(field_parameter).collect()
    }

    /// Name of the component of a kind, or of its list.
    fn component(&self, (group, version, kind): (&str, &str, &str), suffix: &str) -> String {
        let id = self.schema.kind_type(group, version, kind);
        let name = id.map(|id| self.schema.get(id).name.as_str());
        format!("{}{suffix}", name.unwrap_or(kind))
    }

    /// The group's part of an operation id: `apps`, `rbacAuthorization`, `core`.
    fn group_word(&self) -> String {
        let mut labels = self.group.trim_end_matches(".k8s.io").split('.');
        let first = labels.next().filter(|first| !first.is_empty()).unwrap_or("core");
        labels.fold(first.to_string(), |word, label| word + &capital(label))
    }

    /// An operation id, such as `patchAppsV1NamespacedDeploymentStatus`.
    fn operation_id(&self, verb: &Verb, target: &Target<'_>) -> String {
        let (action, qualifier) = match (verb.action, verb.name) {
            ("connect", _) => ("connect", capital(verb.method)),
            ("deletecollection", _) => ("delete", "Collection".into()),
            (_, "get") => ("read", String::new()),
            (_, "update") => ("replace", String::new()),
            (_, other) => (other, String::new()),
        };

        let is_all_namespaces = target.names.is_empty() && self.kind.scope == Scope::Namespaced;
        let namespaced = match self.kind.scope {
            Scope::Namespaced if !is_all_namespaces => "Namespaced",
            _ => "",
        };
        let list = if verb.action == "watchlist" { "List" } else { "" };
        let suffix = match is_all_namespaces {
            true => "ForAllNamespaces",
            false if target.names.contains(&"path") => "WithPath",
            false => "",
        };

        let group = capital(&self.group_word());
        let version = capital(self.version);
        let kind = &self.kind.kind;
        let sub = capital(target.subresource);
        format!("{action}{group}{version}{qualifier}{namespaced}{kind}{sub}{list}{suffix}")
    }
}

fn field_parameter(field: &Field) -> Value {
    let element = match &field.shape {
        Shape::List(element) => element,
        shape => shape,
    };
    let kind = match element {
        Shape::Bool => "boolean",
        Shape::Int32 | Shape::Int64 => "integer",
        _ => "string",
    };
    query_of(&field.name, kind)
}

fn capital(word: &str) -> String {
    let mut chars = word.chars();
    let first = chars.next().map(|c| c.to_ascii_uppercase());
    first.into_iter().chain(chars).collect()
}

fn content(media_types: &[&str], component: &str) -> Value {
    let entry = |media: &&str| (media.to_string(), json!({"schema": reference(component)}));
    Value::Object(media_types.iter().map(entry).collect())
}

fn path_name(name: &str) -> Value {
    json!({
        "name": name, "in": "path", "required": true,
        "schema": {"type": "string", "uniqueItems": true},
    })
}

fn query(name: &str) -> Value {
    let kind = match name {
        "limit" | "timeoutSeconds" | "gracePeriodSeconds" => "integer",
        "allowWatchBookmarks"
        | "force"
        | "ignoreStoreReadErrorWithClusterBreakingPotential"
        | "orphanDependents"
        | "sendInitialEvents"
        | "watch" => "boolean",
        _ => "string",
    };
    query_of(name, kind)
}

fn query_of(name: &str, kind: &str) -> Value {
    json!({"name": name, "in": "query", "schema": {"type": kind, "uniqueItems": true}})
}
