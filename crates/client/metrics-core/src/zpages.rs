//! The z-pages of the Kubernetes components, `/statusz` and `/flagz`, in upstream's formats.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Feature, Features};
use knarr_json_core::{Value, json};

const GROUP: &str = "config.k8s.io";
const TEXT: &str = "text/plain; charset=utf-8";
const PAGES: [(&str, Feature); 2] =
    [("/flagz", Feature::ComponentFlagz), ("/statusz", Feature::ComponentStatusz)];

/// A component that serves z-pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Component {
    /// The subcommand that runs it alone.
    pub command: &'static str,
    /// Upstream's name on the pages.
    name: &'static str,
    /// Its other paths for debugging, separated by spaces.
    paths: &'static str,
}

impl Component {
    /// The API server.
    pub const API_SERVER: Self = Self {
        command: "kube-apiserver",
        name: "apiserver",
        paths: "/healthz /livez /metrics /readyz /version",
    };
    /// The kubelet.
    pub const KUBELET: Self =
        Self::named("kubelet", "/configz /healthz /logs /metrics /pods /runningpods /stats");
    /// kube-proxy.
    pub const PROXY: Self = Self::named("kube-proxy", "/metrics /proxyMode");
    /// Every component.
    pub const ALL: [Self; 5] = [
        Self::API_SERVER,
        Self::elected("kube-controller-manager"),
        Self::elected("kube-scheduler"),
        Self::KUBELET,
        Self::PROXY,
    ];

    /// The controller manager or the scheduler.
    #[must_use]
    pub const fn elected(name: &'static str) -> Self {
        Self::named(name, "/healthz /livez /metrics /readyz")
    }

    const fn named(name: &'static str, paths: &'static str) -> Self {
        Self { command: name, name, paths }
    }
}

/// Values by flag name.
pub type Flags = BTreeMap<String, String>;

/// The details of a process that the z-pages show.
#[derive(Debug)]
pub struct Process {
    /// When it started.
    pub started: Timestamp,
    /// Its feature gates, which enable the pages.
    pub features: Features,
    /// The flags of each component, with secrets removed.
    pub flags: BTreeMap<Component, Flags>,
}

/// A response.
#[derive(Debug, PartialEq, Eq)]
pub struct ZPage {
    /// The HTTP status code.
    pub code: u16,
    /// The `Content-Type`.
    pub content_type: &'static str,
    /// The body.
    pub body: String,
}

/// A negotiated format. The structured ones have an API version.
enum Format<'a> {
    Text,
    Json(&'a str),
    Yaml(&'a str),
}

impl Process {
    /// The response to a request with the header `accept`; `None` if `path` is not an enabled page.
    #[must_use]
    pub fn page(
        &self,
        component: Component,
        path: &str,
        accept: &str,
        now: Timestamp,
    ) -> Option<ZPage> {
        if !self.enabled().any(|page| page == path) {
            return None;
        }

        let (kind, (text, mut object)) = match path {
            "/flagz" => ("Flagz", self.flagz(component)),
            _ => ("Statusz", self.statusz(component, now)),
        };

        let mut versioned_object = |version: &str| {
            object["kind"] = kind.into();
            object["apiVersion"] = format!("{GROUP}/{version}").into();
            object["metadata"] = json!({"name": component.name});
            object.take()
        };

        let (code, content_type, body) = match negotiate(accept, kind) {
            Some(Format::Text) => {
                let warning = "This page is for debugging, and its format may change.";
                (
                    200,
                    TEXT,
                    format!("\n{} {}\nWarning: {warning}\n{text}", component.name, &path[1..]),
                )
            }
            Some(Format::Json(version)) => {
                (200, "application/json", versioned_object(version).to_string())
            }
            Some(Format::Yaml(version)) => {
                (200, "application/yaml", knarr_yaml_core::to_string(&versioned_object(version)))
            }
            None => {
                let structured = format!("application/json;g={GROUP};v=v1beta1;as={kind}");
                (406, TEXT, format!("not acceptable: accept text/plain or {structured}\n"))
            }
        };
        Some(ZPage { code, content_type, body })
    }

    fn enabled(&self) -> impl Iterator<Item = &'static str> {
        PAGES.into_iter().filter(|(_, gate)| self.features.has(*gate)).map(|(path, _)| path)
    }

    fn flagz(&self, of: Component) -> (String, Value) {
        let flags = self.flags.get(&of).cloned().unwrap_or_default();
        let lines: Vec<_> = flags.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        (lines.concat(), json!({"flags": flags}))
    }

    fn statusz(&self, component: Component, now: Timestamp) -> (String, Value) {
        let started = self.started.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let uptime = now.duration_since(self.started).as_secs().max(0);
        let binary = self.features.version().release().trim_start_matches('v');
        let emulated = self.features.version().to_string();

        let flagz = self.enabled().filter(|path| *path == "/flagz");
        let mut paths: Vec<&str> = component.paths.split(' ').chain(flagz).collect();
        paths.sort_unstable();

        let text = format!(
            "\nStarted: {started}\nUp: {} hr {:02} min {:02} sec\nBinary version: {binary}\n\
             Emulation version: {emulated}\nPaths: {}\n",
            uptime / 3600,
            uptime / 60 % 60,
            uptime % 60,
            paths.join(" ")
        );
        let object = json!({"startTime": started, "uptimeSeconds": uptime, "goVersion": "",
            "binaryVersion": binary, "emulationVersion": emulated, "paths": paths});
        (text, object)
    }
}

/// The first format of an `Accept` header that is served. JSON and YAML must name the kind.
fn negotiate<'a>(accept: &'a str, kind: &str) -> Option<Format<'a>> {
    accept.split(',').find_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media = parts.next()?;
        let parameter = |name| parts.clone().find_map(|part| part.strip_prefix(name));
        let is_kind = parameter("g=") == Some(GROUP) && parameter("as=") == Some(kind);
        let version = match parameter("v=") {
            Some(version @ ("v1alpha1" | "v1beta1")) if is_kind => Some(version),
            _ => None,
        };

        match media {
            "" | "*/*" | "text/*" | "text/plain" => Some(Format::Text),
            "application/json" => version.map(Format::Json),
            "application/yaml" => version.map(Format::Yaml),
            _ => None,
        }
    })
}
