//! `kubectl debug`: an ephemeral container, a copy of a Pod, or a Pod on a node.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::PatchType;
use knarr_api_core::json::{elements, items, text};
use knarr_json_core::{Value, json};

use super::run::is_image_reference;
use super::{Generator, object};
use crate::patch::Patch;
use crate::pods::containers;
use crate::tree::{group_kind, group_version_kind, map_at, name, typed};
use crate::{Error, Result};

const PROFILES: [&str; 6] = ["general", "baseline", "restricted", "netadmin", "sysadmin", "legacy"];

/// The request for one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DebugRequest {
    /// A patch for the target's `ephemeralcontainers`.
    Ephemeral(Patch),
    /// A new Pod.
    Create(Value),
}

/// A debugging session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DebugPlan {
    /// The request.
    pub request: DebugRequest,
    /// The container to attach to; empty if only images change.
    pub container: String,
    /// Lines for standard output.
    pub notes: Vec<String>,
    /// Lines for standard error.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Ephemeral,
    Copy,
    Node,
}

impl Generator<'_> {
    /// Checks the command line of `debug`.
    pub fn check_debug(&self) -> Result<()> {
        let flags = self.flags;
        let profile = flags.text("profile");
        Error::when(!PROFILES.contains(&profile), &format!("unknown profile: {profile}"))?;

        let has_image = flags.has("image");
        let has_args = !flags.after_dash().is_empty();
        let is_copy = flags.has("copy-to");
        let sets_images = !flags.map("set-image").is_empty();
        let has_container = has_image || flags.has("container");
        let policy = flags.text("image-pull-policy");

        let rules: [(bool, &str); 12] = [
            (
                flags.is_on("attach") && !has_container,
                "you must specify --container or create a new container using --image in \
                 order to attach.",
            ),
            (
                is_copy && !has_image && !sets_images && !has_args,
                "you must specify --image, --set-image or command arguments.",
            ),
            (
                is_copy && has_args && !has_container,
                "you must specify an existing container or a new image when specifying args.",
            ),
            (!is_copy && flags.is_on("replace"), "--replace may only be used with --copy-to."),
            (!is_copy && flags.is_on("same-node"), "--same-node may only be used with --copy-to."),
            (!is_copy && sets_images, "--set-image may only be used with --copy-to."),
            (!is_copy && !has_image, "you must specify --image when not using --copy-to."),
            (
                has_image && !is_image_reference(flags.text("image")),
                &format!("invalid image name {:?}: invalid reference format", flags.text("image")),
            ),
            (
                flags.before_dash().is_empty() && !flags.has_files(),
                "NAME or filename is required for debug",
            ),
            (
                !matches!(policy, "" | "Always" | "IfNotPresent" | "Never"),
                &format!("invalid image pull policy: {policy}"),
            ),
            (
                is_copy && flags.has("target"),
                "--target is incompatible with --copy-to. Use --share-processes instead.",
            ),
            (
                flags.is_on("tty") && !flags.is_on("stdin"),
                "-i/--stdin is required for containers with -t/--tty=true",
            ),
        ];
        Error::first(&rules)?;

        for (name, image) in flags.map("set-image") {
            let problem = format!(
                "invalid image name {image:?} for container {name:?}: invalid reference format"
            );
            Error::when(!is_image_reference(image), &problem)?;
        }
        self.custom_profile().map(drop)
    }

    /// The plan for a Pod or a Node.
    pub fn debug(&self, target: &Value) -> Result<DebugPlan> {
        let mut notes = Vec::new();
        let (style, mut pod) = match group_kind(target) {
            ("", "Node") => (Style::Node, self.node_pod(name(target))),
            ("", "Pod") if self.flags.has("copy-to") => (Style::Copy, self.pod_copy(target)),
            ("", "Pod") => (Style::Ephemeral, target.clone()),
            _ => {
                return Err(
                    format!("{:?} not supported by debug", group_version_kind(target)).into()
                );
            }
        };

        let container = self.debug_container_name(style, &pod, &mut notes)?;
        let mut warnings = Vec::new();
        if !container.is_empty() {
            let runs_as = pod["spec"]["securityContext"]["runAsUser"].as_i64().unwrap_or_default();
            let slot = container_slot(&mut pod, style, &container);
            self.configure(slot, style)?;

            let context = &slot["securityContext"];
            let is_powerful =
                context["privileged"] == true || items(context, "/capabilities/add").len() > 0;
            if runs_as != 0 && is_powerful && context["runAsUser"] != 0 {
                warnings.push(NOT_ROOT.to_string());
            }
        }

        self.apply_pod_profile(&mut pod, style, &container);
        let pod = typed(self.schema, &pod)?;
        let request = match style {
            Style::Ephemeral => DebugRequest::Ephemeral(ephemeral_container_patch(&pod)),
            _ => DebugRequest::Create(pod),
        };
        if self.flags.is_on("quiet") {
            notes.clear();
        }
        Ok(DebugPlan { request, container, notes, warnings })
    }

    fn suffix(&self) -> String {
        const LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
        (0..5)
            .map(|place| char::from(LETTERS[(self.seed / 27u64.pow(place) % 27) as usize]))
            .collect()
    }

    fn debug_container_name(
        &self,
        style: Style,
        pod: &Value,
        notes: &mut Vec<String>,
    ) -> Result<String> {
        let flags = self.flags;
        let requested = self.flags.text("container");
        if style == Style::Node {
            let container = if requested.is_empty() { "debugger" } else { requested };
            let node = text(pod, "/spec/nodeName");
            let pod = name(pod);
            notes.push(format!(
                "Creating debugging pod {pod} with container {container} on node {node}."
            ));
            return Ok(container.to_string());
        }

        // With only `--set-image`, there is no debug container.
        if !flags.has("image") && !containers(pod).any(|it| it["name"] == requested) {
            let problem = "you must specify image when creating new container";
            Error::when(flags.map("set-image").is_empty(), problem)?;
            return Ok(String::new());
        }
        if !requested.is_empty() {
            return Ok(requested.to_string());
        }

        let container = format!("debugger-{}", self.suffix());
        notes.push(format!("Defaulting debug container name to {container}."));
        Ok(container)
    }

    fn node_pod(&self, node: &str) -> Value {
        let metadata = json!({"labels": {"app.kubernetes.io/managed-by": "kubectl-debug"}});
        let spec = json!({
            "nodeName": node, "restartPolicy": "Never", "tolerations": [{"operator": "Exists"}],
        });
        let name = format!("node-debugger-{node}-{}", self.suffix());
        object("v1", "Pod", &name, json!({"metadata": metadata, "spec": spec}))
    }

    fn pod_copy(&self, pod: &Value) -> Value {
        let flags = self.flags;
        let old = &pod["metadata"];
        let metadata = json!({
            "namespace": old["namespace"], "labels": old["labels"],
            "annotations": old["annotations"],
        });
        let mut copy = object(
            "v1",
            "Pod",
            flags.text("copy-to"),
            json!({"metadata": metadata, "spec": pod["spec"]}),
        );

        let spec = map_at(&mut copy, "/spec");
        spec.remove("ephemeralContainers");
        if flags.is_set("share-processes") {
            spec.insert("shareProcessNamespace", flags.is_on("share-processes").into());
        }
        if !flags.is_on("same-node") {
            spec.remove("nodeName");
        }

        let images = flags.map("set-image");
        for container in
            spec.get_mut("containers").and_then(Value::as_array_mut).into_iter().flatten()
        {
            if let Some(image) = images.get(text(container, "/name")).or(images.get("*")) {
                map_at(container, "").insert("image", image.as_str().into());
            }
        }
        copy
    }

    /// Applies the flags and the debug profile to the container.
    fn configure(&self, container: &mut Value, style: Style) -> Result<()> {
        let flags = self.flags;
        let args = self.flags.after_dash();

        if !args.is_empty() {
            container["args"] = Value::Null;
            container[if flags.is_on("arguments-only") { "args" } else { "command" }] = json!(args);
        }
        if !flags.map("env").is_empty() {
            let env =
                flags.map("env").iter().map(|(name, value)| json!({"name": name, "value": value}));
            container["env"] = env.collect();
        }

        for (flag, field) in [
            ("image", "image"),
            ("image-pull-policy", "imagePullPolicy"),
            ("target", "targetContainerName"),
        ] {
            if flags.has(flag) {
                container[field] = flags.text(flag).into();
            }
        }
        container["stdin"] = flags.is_on("stdin").into();
        container["tty"] = flags.is_on("tty").into();

        let profile = flags.text("profile");
        if style == Style::Node && matches!(profile, "legacy" | "general" | "sysadmin") {
            container["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
        }
        apply_security_profile(&mut container["securityContext"], profile, style);

        if let Some(custom) = self.custom_profile()? {
            let id =
                self.schema.type_id("io.k8s.api.core.v1.Container").ok_or("no Container type")?;
            crate::patch::remove_nulls(container);
            let merged = self.schema.strategic_merge(id, container.take(), custom);
            *container = merged.map_err(|error| format!("failed to apply --custom: {error}"))?;
        }
        Ok(())
    }

    /// Applies the debug profile to a Pod, unless it is a copy that only changes images.
    fn apply_pod_profile(&self, pod: &mut Value, style: Style, container: &str) {
        let profile = self.flags.text("profile");
        if style == Style::Node && !matches!(profile, "baseline" | "restricted") {
            for field in ["hostNetwork", "hostPID", "hostIPC"] {
                pod["spec"][field] = true.into();
            }
            if profile != "netadmin" {
                pod["spec"]["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
            }
        }

        if style == Style::Copy && !container.is_empty() {
            self.adapt_copy(pod, profile);
        }
    }

    /// Removes from a copied Pod what no `--keep-*` flag retains, and shares its process namespace.
    /// The legacy profile only removes the labels.
    fn adapt_copy(&self, pod: &mut Value, profile: &str) {
        let flags = self.flags;
        if profile == "legacy" || !flags.is_on("keep-labels") {
            map_at(pod, "/metadata").remove("labels");
        }
        if profile == "legacy" {
            return;
        }

        let metadata = map_at(pod, "/metadata");
        if !flags.is_on("keep-annotations") {
            metadata.remove("annotations");
        }

        let spec = map_at(pod, "/spec");
        if !flags.is_on("keep-init-containers") {
            spec.remove("initContainers");
        }
        spec.entry("shareProcessNamespace").or_insert(true.into());

        for container in
            spec.get_mut("containers").and_then(Value::as_array_mut).into_iter().flatten()
        {
            for probe in ["liveness", "readiness", "startup"] {
                if !flags.is_on(&format!("keep-{probe}")) {
                    map_at(container, "").remove(&format!("{probe}Probe"));
                }
            }
        }
    }

    fn custom_profile(&self) -> Result<Option<Value>> {
        let Some(file) = self.flags.given("custom").filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let bytes = self.host.read(file).map_err(|error| {
            format!(
                "must pass a container spec json file for custom profile: {}",
                error.reading(file)
            )
        })?;

        let invalid =
            |cause: String| format!("{file} does not contain a valid container spec: {cause}");
        let custom =
            knarr_yaml_core::to_json(&bytes).map_err(|error| invalid(String::from(error)))?;
        if !custom.is_object() {
            return Err(invalid("not a map".to_string()).into());
        }

        let immutable_fields = ["name", "command", "image", "lifecycle", "volumeDevices"];
        Error::when(
            immutable_fields.iter().any(|field| !custom[field].is_null()),
            "name, command, image, lifecycle and volume devices are not modifiable via \
             custom profile",
        )?;
        Ok(Some(custom))
    }
}

/// The patch that adds the last of the Pod's ephemeral containers.
fn ephemeral_container_patch(pod: &Value) -> Patch {
    let added = items(pod, "/spec/ephemeralContainers").next_back();
    let order = items(pod, "/spec/ephemeralContainers").map(|it| json!({"name": it["name"]}));
    let spec = json!({
        "$setElementOrder/ephemeralContainers": order.collect::<Vec<_>>(),
        "ephemeralContainers": [added],
    });
    Patch { kind: PatchType::Strategic, body: json!({"spec": spec}) }
}

const NOT_ROOT: &str = "Warning: Non-root user is configured for the entire target Pod, and some \
capabilities granted by debug profile may not work. Please consider using \"--custom\" with a \
custom profile that specifies \"securityContext.runAsUser: 0\".";

/// The container of this name in a Pod copy. It is added if it is missing.
fn container_slot<'a>(pod: &'a mut Value, style: Style, name: &str) -> &'a mut Value {
    let is_init = elements(&pod["spec"]["initContainers"]).any(|it| it["name"] == name);
    let field = match style {
        Style::Ephemeral => "ephemeralContainers",
        _ if is_init => "initContainers",
        _ => "containers",
    };

    let mut list: Vec<Value> = elements(&pod["spec"][field]).cloned().collect();
    let existing =
        if style == Style::Copy { list.iter().position(|it| it["name"] == name) } else { None };
    let index = existing.unwrap_or_else(|| {
        list.push(json!({"name": name, "terminationMessagePolicy": "File"}));
        list.len() - 1
    });

    map_at(pod, "/spec").insert(field.to_string(), list.into());
    &mut pod["spec"][field][index]
}

fn apply_security_profile(context: &mut Value, profile: &str, style: Style) {
    let mut add_capabilities = |capabilities: &[&str]| {
        let existing = items(context, "/capabilities/add").cloned();
        let combined = existing.chain(capabilities.iter().map(|it| Value::from(*it))).collect();
        map_at(context, "/capabilities").insert("add".to_string(), combined);
    };

    match profile {
        "general" if style != Style::Node => add_capabilities(&["SYS_PTRACE"]),
        "netadmin" => add_capabilities(&["NET_ADMIN", "NET_RAW"]),
        "sysadmin" => drop(map_at(context, "").insert("privileged".to_string(), true.into())),
        "baseline" => *context = Value::Null,
        "restricted" => {
            *context = json!({
                "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
                "allowPrivilegeEscalation": false, "seccompProfile": {"type": "RuntimeDefault"},
            });
        }
        _ => {}
    }
}
