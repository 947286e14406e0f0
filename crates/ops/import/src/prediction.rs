//! Predicts the result of an import: starts an API server on a copy of the planned store in memory,
//! and asks it, the manifests controller, the kubelet's admission and the gateway.
//!
//! Nothing listens, and no admission webhook, aggregated API server or audit backend is called.

use std::path::Path;
use std::sync::Arc;

use clap::Command;
use knarr_api_core::json::text;
use knarr_api_core::{Kind, KubernetesVersion};
use knarr_apiserver::{AuthenticationConfig, Credentials, Server, ServerConfig};
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_client::{Client, discovery};
use knarr_components::control_plane::client_of;
use knarr_config::gateway::GatewaySettings;
use knarr_controllers_core::helm;
use knarr_gateway::{Effect, PredictionSettings};
use knarr_json_core::Value;
use knarr_k3s_core::objects::describe;
use knarr_k3s_core::workloads::unforwarded_ports;
use knarr_manifests_core::State;
use knarr_process::fatal::Fatal;
use knarr_store::sim::SimDisk;
use knarr_store::{Store, StoreConfig, SystemClock};
use tracing::subscriber::{NoSubscriber, with_default};

use super::datastore::Datastore;
use super::files::Plan;
use super::findings::{Findings, Section};
use super::pods;
use super::start::{self, Loaded, Stage};

/// The keys that the copy lacks. Most would cause requests to Pods, and a quota counts the Pod that
/// a new one replaces.
const OMITTED: [&str; 4] = [
    "/registry/apiregistration.k8s.io/",
    "/registry/mutatingwebhookconfigurations/",
    "/registry/resourcequotas/",
    "/registry/validatingwebhookconfigurations/",
];
/// The same for manifests.
const OMITTED_KINDS: [&str; 4] = [
    "APIService",
    "MutatingWebhookConfiguration",
    "ResourceQuota",
    "ValidatingWebhookConfiguration",
];
/// The groups whose objects are evaluated.
const GROUPS: [&str; 9] = [
    "",
    "apps",
    "batch",
    "gateway.networking.k8s.io",
    "helm.cattle.io",
    "networking.k8s.io",
    "node.k8s.io",
    "traefik.containo.us",
    "traefik.io",
];
const CUSTOM_DNS: &str = "ConfigMap kube-system/coredns-custom";

/// Adds the predictions to `findings`. A failure is one of them, and does not stop the import.
pub(super) fn predict(
    root: &Command,
    plan: &Plan<'_>,
    datastore: &Datastore,
    version: KubernetesVersion,
    findings: &mut Findings,
) {
    // The components would log as if they were starting.
    let result = with_default(NoSubscriber::new(), || {
        let stage = Stage::new(plan)?;
        let (loaded, errors) = start::check(root, plan, &stage, version);
        findings.add(Section::StopsStart, errors);
        let loaded = loaded.ok_or_else(|| Fatal("the server does not start".to_owned()))?;

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(evaluate(loaded, datastore, &stage, findings));
        result.map_err(|Fatal(error)| Fatal(stage.unstaged(&error)))
    });

    let failed = |error| format!("Ingresses, Pods and manifests: {error}");
    findings.add(Section::NotEvaluated, result.err().map(failed));
}

async fn evaluate(
    Loaded { flags, credentials, apiserver, kubelet, gateway, reserved }: Loaded,
    datastore: &Datastore,
    stage: &Stage,
    findings: &mut Findings,
) -> Result<(), Fatal> {
    let server = start_server(store(datastore)?, credentials, apiserver).await;
    let server =
        server.inspect_err(|it| findings.add(Section::StopsStart, [stage.unstaged(&it.0)]))?;
    let client = client_of(server.clone());

    let runs = |add_on| !flags.server.add_ons.disabled().contains(&add_on);
    if runs(AddOn::Gateway) {
        knarr_gateway::install(client.clone()).await;
    }
    if let Some(dir) = flags.server.host_tasks(Some(&flags.node.root_dir))?.manifests {
        let failed = manifests(&dir, &client).await?;
        findings.add(Section::NotApplied, failed.iter().map(|line| stage.unstaged(line)));
    }

    let objects = list(&server, &client, findings).await;
    findings.add(Section::Refused, pods::refusals(&objects, &client, &kubelet).await);

    let helm = flags.server.controllers().controllers.helm;
    for object in &objects {
        let problems = match (text(object, "/kind"), &*describe(object)) {
            ("HelmChart", _) if runs(AddOn::Helm) => chart_problems(object, &helm.namespaces),
            (_, CUSTOM_DNS) if runs(AddOn::Dns) => knarr_corefile_core::unsupported(object),
            _ => Vec::new(),
        };
        findings.add(Section::NotApplied, about(object, problems));
        let ports = unforwarded_ports(object, &reserved, runs(AddOn::LoadBalancer));
        findings.add(Section::PartlyServed, about(object, ports));
    }

    if runs(AddOn::Gateway) {
        predict_ingresses(&objects, gateway, findings);
    }
    Ok(())
}

/// `namespaces` is the value of `--helm-namespaces`; k3s installs the charts of all.
fn chart_problems(chart: &Value, namespaces: &[String]) -> Vec<String> {
    let namespace = text(chart, "/metadata/namespace");
    let is_allowed = namespaces.iter().any(|it| it == "*" || it == namespace);
    let why = format!("its release is not upgraded unless `helm-namespaces` has {namespace}");
    helm::chart_problems(chart).into_iter().chain((!is_allowed).then_some(why)).collect()
}

fn about(object: &Value, messages: Vec<String>) -> impl Iterator<Item = String> {
    messages.into_iter().map(|message| format!("{}: {message}", describe(object)))
}

fn store(datastore: &Datastore) -> Result<Store, Fatal> {
    let disk = Arc::new(SimDisk::default());
    let config = StoreConfig::default();
    knarr_store::restore(disk.clone(), &config, datastore.items(&OMITTED)?)?;
    Ok(Store::open(disk, Arc::new(SystemClock::default()), config)?)
}

async fn start_server(
    store: Store,
    credentials: Credentials,
    config: ServerConfig,
) -> Result<Arc<Server>, Fatal> {
    let config =
        ServerConfig { audit: None, authentication: AuthenticationConfig::default(), ..config };
    let server = Server::new(store, credentials, config).await?;
    server.bootstrap().await?;
    Ok(server)
}

/// Applies the manifests, and returns a line for each file that fails.
async fn manifests(dir: &Path, client: &Client) -> Result<Vec<String>, Fatal> {
    let statuses =
        knarr_manifests::apply_once(dir.to_owned(), client.clone(), &OMITTED_KINDS).await?;
    let failed = statuses.iter().filter(|status| status.state == State::Failed);
    Ok(failed.map(|it| format!("{}: {}", dir.join(&it.file).display(), it.message)).collect())
}

/// The objects of [`GROUPS`] as the server serves them, and so decrypted.
async fn list(server: &Server, client: &Client, findings: &mut Findings) -> Vec<Value> {
    let views = server.views();
    let mut objects = Vec::new();
    let is_evaluated = |kind: &&Arc<Kind>| {
        let preferred = views.catalog.preferred(kind.group_resource());
        GROUPS.contains(&&*kind.group)
            && kind.serves("watch")
            && preferred.is_some_and(|it| it.version == kind.version)
    };

    for kind in views.catalog.kinds().filter(is_evaluated) {
        let root = if kind.group.is_empty() { "api" } else { "apis" };
        let version = kind.api_version();
        let mut list =
            match discovery::get(client, &format!("/{root}/{version}/{}", kind.plural)).await {
                Ok(list) => list,
                Err(error) => {
                    findings.add(Section::NotEvaluated, [format!("{}: {error}", kind.plural)]);
                    continue;
                }
            };

        for object in list["items"].as_array_mut().into_iter().flatten() {
            object["apiVersion"] = (*version).into();
            object["kind"] = (*kind.kind).into();
            objects.push(object.take());
        }
    }
    objects
}

fn predict_ingresses(objects: &[Value], gateway: GatewaySettings, findings: &mut Findings) {
    let settings = PredictionSettings {
        config: gateway.gateway.config,
        ingress_classes: gateway.classes,
        read_key_pair: knarr_gateway::read_key_pair,
        has_certificate: knarr_gateway::has_certificate,
    };

    for problem in knarr_gateway::predict(&Vec::from_iter(objects), &settings) {
        let section = match problem.effect {
            Effect::LosesProtection => Section::Unprotected,
            Effect::NotServed => Section::NotServed,
            Effect::PartlyServed => Section::PartlyServed,
            Effect::SelfSignedCertificate => Section::SelfSigned,
            Effect::Warning => Section::Notes,
        };
        let knarr_gateway::Problem { kind, namespace, name, message, .. } = problem;
        findings.add(section, [format!("{kind} {namespace}/{name}: {message}")]);
    }
}
