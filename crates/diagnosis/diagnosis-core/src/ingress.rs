//! Explains why an Ingress is not served, or its requests do not reach working backends.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;
use knarr_gateway_core::{ResponseFault, SHARED_HOSTS, SharedHosts};
use knarr_ingress_annotations_core::{
    CLASS, CONFIG_MAP, CONFIG_MAP_NAMESPACES, DEFAULT_CERTIFICATE, INGRESS_CLASSES, INGRESSES,
    RESTRICTED_AUTHOR, Review, UnhonouredSetting, class, effective_class, is_served, missing_class,
    unhonoured_settings,
};
use knarr_views_core::{HTTPIngressPath, IngressClass};

use crate::credentials::{covers, key_pair};
use crate::demand::is_canary;
use crate::finding::{abbreviated_list, quoted};
use crate::ingress_backends::{self, MAX_ROUTES, NGINX, Proxy, routes};
use crate::object::{metadata, pairs};
use crate::references::{dangling, missing};
use crate::{
    Answer, CONFIG_MAPS, Code, Finding, NAMESPACES, Object, SECRETS, SERVICES, Snapshot, events,
    gateway_service, owners, responses,
};

/// The reasons of Events whose causes are checked directly.
const CHECKED: &[&str] = &[
    "IngressClassNotFound",
    "NotServed",
    "AnnotationsIgnored",
    "SelfSignedCertificate",
    "RequestTooLarge",
    "BackendTimeout",
    knarr_acme_core::NOT_ISSUED,
];

/// The controller of an Ingress.
enum Controller {
    Knarr,
    Other,
    /// No controller serves the Ingress, for this reason.
    Missing(Finding),
}

pub(crate) fn explain(ingress: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let controller = controller(ingress, cluster)?;
    let proxy = if matches!(controller, Controller::Knarr) { Proxy::Knarr } else { Proxy::Other };
    let mut causes = ingress_backends::backend_problems(ingress, proxy, cluster);
    causes.extend(secrets(ingress, cluster));

    match controller {
        Controller::Other => {
            ingress.finding(Code::RequestsNotServed, "has problems").because(causes).if_caused()
        }
        Controller::Missing(cause) => {
            let refusal = Review::of(ingress.tree).refusal().map(|reason| {
                let message = format!("knarr's gateway would reject it: {reason}");
                Finding::new(Code::InvalidAnnotation, message)
            });
            let finding = ingress.finding(Code::RequestsNotServed, "is not served by knarr");
            Some(finding.because([cause]).because(refusal).because(causes))
        }
        Controller::Knarr => {
            causes.extend(gateway_problems(ingress, cluster));
            summarize(ingress, causes, cluster)
        }
    }
}

/// The checks that apply only to an Ingress of knarr's gateway.
fn gateway_problems(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let mut causes = Vec::new();
    causes.extend(gateway_service::outages(cluster));
    causes.extend(crate::acme::problem(ingress, cluster));
    causes.extend(taken_hosts(ingress, cluster));
    causes.extend(paths(ingress, cluster));
    causes.extend(ingress_backends::mismatches(ingress, cluster));

    let mut checked = CHECKED.to_vec();
    checked.extend(ResponseFault::ALL.map(ResponseFault::reason));
    let warnings = events::current_warnings(ingress, &checked, cluster).into_iter();
    causes.extend(warnings.filter(|it| !is_outdated_refusal(it, ingress, cluster)));
    causes.extend(ingress_backends::reached_limits(ingress, cluster));
    causes.extend(responses::with_causes(ingress, cluster));
    causes.extend(self_signed(ingress, cluster));
    causes
}

/// Says how much of an Ingress knarr's gateway serves, given its annotations and other `causes`.
fn summarize(
    ingress: &Object<'_>,
    mut causes: Vec<Finding>,
    cluster: &Snapshot,
) -> Option<Finding> {
    let review = Review::of(ingress.tree);
    let settings = nginx_settings(ingress, cluster);
    let metadata = ingress.metadata();
    let lost_restriction =
        settings.iter().find_map(|it| it.refusal(|key| metadata.annotation(key)));
    let refusal = lost_restriction.as_deref().or(gateway_refusal(ingress, cluster));
    // The review's own refusal is added below.
    let refusal = refusal.filter(|_| !review.is_refused());
    causes.extend(refusal.map(|it| Finding::new(Code::InvalidAnnotation, it)));

    let is_unexplained = causes.iter().all(|it| it.is_suspicion) && !review.is_refused();
    if is_unexplained && !has_address(ingress) {
        let message = "the gateway has not given it an address";
        let remedy = "check that the gateway is enabled, and that ports 80 and 443 are free";
        causes.push(Finding::new(Code::AddressPending, message).remedy(remedy));
    }

    // The gateway's HSTS policy is the stricter one.
    let lost = settings.iter().filter(|it| !it.limits_hsts() && !it.restricts_access());
    let lost = Vec::from_iter(lost.map(|it| Finding::new(Code::SettingIgnored, it.message())));
    let summary = if review.is_refused() || refusal.is_some() {
        "is not served"
    } else if !causes.is_empty() {
        "does not serve all of its requests"
    } else if !lost.is_empty() {
        "is served without some protections"
    } else {
        "is served without some of its annotations"
    };

    let refused = review.refusal().map(|it| Finding::new(Code::InvalidAnnotation, it));
    let ignored = review.warning().map(|it| Finding::new(Code::InvalidAnnotation, it).suspicion());
    ingress
        .finding(Code::RequestsNotServed, summary)
        .because(refused)
        .because(ignored)
        .because(causes)
        .because(lost)
        .if_caused()
}

/// The gateway's Event about a rejected `auth-url`, Middleware or ConfigMap, which only the gateway
/// can detect. The Event applies until the Ingress gets an address.
fn gateway_refusal<'a>(ingress: &Object<'_>, cluster: &'a Snapshot) -> Option<&'a str> {
    let why = events::newest(ingress, &["NotServed"], cluster)?.strip_prefix("Not served: ")?;
    // An Event has no field for the cause besides its message.
    let is_unchecked = ["auth-url: ", "router.middlewares: ", "it relies on "]
        .iter()
        .any(|it| why.starts_with(it));
    (is_unchecked && !has_address(ingress)).then_some(why)
}

/// The gateway's Event about a self-signed certificate, while the Ingress has that host, no
/// Ingress names a Secret for it, and no default exists. Named Secrets are checked directly.
fn self_signed(ingress: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let message = events::newest(ingress, &["SelfSignedCertificate"], cluster)?;
    let host = message.strip_prefix("Self-signed certificate: ")?.split(' ').next()?;

    let has_host =
        |it: &Object<'_>| it.as_ingress().spec().rules().any(|it| covers(it.host(), host));

    let mut with_host = cluster.objects(INGRESSES, ingress.namespace()).filter(has_host);
    let gateway = cluster.object(SERVICES, &ObjectKey::new("kube-system", "gateway"));
    let has_default =
        gateway.is_some_and(|it| metadata(it).annotation(DEFAULT_CERTIFICATE) == Some("true"));
    if !has_host(ingress) || has_default || with_host.any(|it| names_tls_secret(&it, host)) {
        return None;
    }
    Some(Finding::new(Code::SelfSignedCertificate, message))
}

fn names_tls_secret(ingress: &Object<'_>, host: &str) -> bool {
    ingress.as_ingress().spec().tls().any(|tls| {
        let mut hosts = tls.hosts().peekable();
        let covers_host = hosts.peek().is_none() || hosts.any(|name| covers(name, host));
        covers_host && !tls.secret_name().is_empty()
    })
}

/// The settings in ingress-nginx's ConfigMap that would protect an Ingress of its class.
fn nginx_settings(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<UnhonouredSetting> {
    let namespaces = CONFIG_MAP_NAMESPACES.into_iter();
    let namespaces = namespaces.filter(|_| class_name(ingress, cluster) == "nginx");
    let maps = namespaces.filter_map(|namespace| cluster.find(CONFIG_MAPS, namespace, CONFIG_MAP));
    maps.flat_map(|map| unhonoured_settings(map.tree)).collect()
}

pub(crate) fn has_address(ingress: &Object<'_>) -> bool {
    !ingress.as_ingress().status().load_balancer().ingress().is_empty()
}

/// Whether an Ingress has an address that does not lead to knarr's gateway.
fn has_foreign_address(ingress: &Object<'_>, cluster: &Snapshot) -> bool {
    let mut entries = ingress.as_ingress().status().load_balancer().ingress();
    entries.any(|entry| !gateway_service::is_own_address(entry.ip(), cluster))
}

/// Whether another controller than knarr's serves an Ingress.
pub(crate) fn is_foreign(ingress: &Object<'_>, cluster: &Snapshot) -> bool {
    matches!(controller(ingress, cluster), Some(Controller::Other))
}

/// The name of an Ingress's class, or else of the default class; empty if neither is known.
fn class_name<'a>(ingress: &Object<'a>, cluster: &'a Snapshot) -> &'a str {
    match class(ingress.tree) {
        // The classes are listed only if they are needed.
        "" => effective_class(ingress.tree, cluster.list(INGRESS_CLASSES, "")),
        name => name,
    }
}

/// `None` until the class has been read.
fn controller(ingress: &Object<'_>, cluster: &Snapshot) -> Option<Controller> {
    let name = class_name(ingress, cluster);
    let answer = match name {
        "" => match cluster.read(&INGRESS_CLASSES.path(""))? {
            refused @ Answer::Refused(_) => refused,
            Answer::Found(_) | Answer::Absent => &Answer::Absent,
        },
        _ => cluster.get(INGRESS_CLASSES, &ObjectKey::new("", name))?,
    };

    let cause = match answer {
        Answer::Absent => return Some(Controller::Missing(absent_class(ingress, name, cluster))),
        Answer::Found(class) if is_served(class) => return Some(Controller::Knarr),
        // Users of one namespace usually cannot read classes.
        Answer::Refused(_) if name == "knarr" => return Some(Controller::Knarr),
        Answer::Found(default)
            if class(ingress.tree).is_empty() && !has_foreign_address(ingress, cluster) =>
        {
            let other = IngressClass(default).spec().controller();
            let message = format!(
                "it has no class, and the default class {name} belongs to another controller, \
                 {other}, which has not given it an address"
            );
            Finding::new(Code::ControllerMissing, message)
        }
        _ if has_address(ingress) => return Some(Controller::Other),
        Answer::Found(class) => {
            let other = IngressClass(class).spec().controller();
            let message =
                format!("the controller of its class, {other}, has not given it an address");
            Finding::new(Code::ControllerMissing, message)
        }
        Answer::Refused(error) => {
            let message = format!("it has no address, and its class is unknown: {error}");
            Finding::new(Code::AddressPending, message)
        }
    };
    Some(Controller::Missing(cause.remedy(class_remedy(ingress))))
}

/// Explains an Ingress whose class `name` is empty or does not exist.
fn absent_class(ingress: &Object<'_>, name: &str, cluster: &Snapshot) -> Finding {
    let hints = missing(INGRESS_CLASSES, "", name, cluster).unwrap_or_default();
    let finding = Finding { code: Code::ObjectNotFound, ..hints };
    if name.is_empty() {
        let remedy = "set spec.ingressClassName to knarr, or to another controller's class";
        return Finding { text: missing_class(name), ..finding }.remedy(remedy);
    }

    let text = format!("IngressClass {name:?} does not exist");
    let name = quoted(name);
    let remedy =
        format!("to serve this class with knarr, start the servers with --ingress-classes {name}");
    Finding { text, ..finding }.remedy(class_remedy(ingress)).remedy(remedy)
}

fn class_remedy(ingress: &Object<'_>) -> String {
    let field = if ingress.metadata().annotation(CLASS).is_some() {
        format!("the annotation {CLASS}")
    } else {
        "spec.ingressClassName".into()
    };
    format!("run a controller for its class, or set {field} to knarr")
}

/// Problems with the Secrets for TLS and authentication.
fn secrets(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let namespace = ingress.namespace();
    let spec = ingress.as_ingress().spec();
    let served: BTreeSet<&str> = spec.rules().map(|it| it.host()).collect();

    let mut causes = Vec::new();
    for tls in spec.tls() {
        let name = tls.secret_name();
        let hosts = tls.hosts().collect::<Vec<_>>();
        if let Some(secret) = cluster.find(SECRETS, namespace, name) {
            causes.extend(key_pair(&secret, &hosts, cluster));
        } else if let Some(missing) = dangling("spec.tls", SECRETS, namespace, name, cluster) {
            let unissued = crate::acme::unissued(ingress.metadata().annotations(), name);
            causes.push(
                unissued.unwrap_or_else(|| owners::with_issuers(missing, ingress, name, cluster)),
            );
        }

        causes.extend(tls_host_mismatch(&hosts, &served));
    }

    causes.extend(missing_auth_secrets(ingress, cluster));
    causes
}

/// Reports an entry of `spec.tls` whose `hosts` match none of those that the rules serve.
fn tls_host_mismatch(hosts: &[&str], served: &BTreeSet<&str>) -> Option<Finding> {
    let is_used = |name: &&str| served.iter().any(|it| covers(name, it) || covers(it, name));
    let serves_any_host = served.is_empty() || served.contains("");
    if hosts.is_empty() || serves_any_host || hosts.iter().any(is_used) {
        return None;
    }

    let hosts = abbreviated_list(hosts.iter());
    let served = abbreviated_list(served.iter());
    let message = format!("spec.tls is for {hosts}, but the rules are for {served}");
    let remedy = "list the hosts of the rules in spec.tls";
    Some(Finding::new(Code::TlsHostMismatch, message).remedy(remedy))
}

/// Checks the annotations that name a Secret as `[NAMESPACE/]NAME`, in the Ingress's namespace.
fn missing_auth_secrets(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let namespace = ingress.namespace();
    let mut findings = Vec::new();
    for key in ["auth-secret", "auth-tls-secret"].map(|name| format!("{NGINX}/{name}")) {
        let value = ingress.metadata().annotation(&key).unwrap_or_default();
        let (secret_namespace, name) = value.split_once('/').unwrap_or((namespace, value));
        if secret_namespace == namespace {
            findings.extend(dangling(&key, SECRETS, namespace, name, cluster));
        }
    }
    findings
}

/// Hosts that belong to another namespace, by the gateway's record of claims.
fn taken_hosts(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let hosts: BTreeSet<&str> = ingress.as_ingress().spec().rules().map(|it| it.host()).collect();
    let hosts = hosts.into_iter().filter(|host| !host.is_empty());
    hosts.filter_map(|host| foreign_claim(host, ingress, cluster)).collect()
}

fn foreign_claim(host: &str, ingress: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let namespace = ingress.namespace();
    let record = cluster.find(CONFIG_MAPS, "kube-system", "gateway-hostnames")?;
    let mut claims = record.as_config_map().data()["claims"]
        .as_str()
        .unwrap_or_default()
        .lines()
        .filter_map(|it| it.split_once(' '));
    // A wildcard for a top-level domain, such as `*.com`, claims no host.
    let is_wildcard_match = |name: &str| {
        name.strip_prefix('*').is_some_and(|it| it.matches('.').count() > 1 && host.ends_with(it))
    };

    let (_, claim) = claims.find(|(name, _)| *name == host || is_wildcard_match(name))?;
    let (owner, held_until) = claim.split_once(' ').unwrap_or((claim, ""));
    if owner == namespace || shared_hosts(cluster).namespaces(host, owner).contains(namespace) {
        return None;
    }

    if !held_until.is_empty() {
        let message = format!("host {host} is held for namespace {owner} until {held_until}");
        let remedy = format!("an administrator can remove the annotation {RESTRICTED_AUTHOR}");
        let is_waiting = ingress.metadata().annotation(RESTRICTED_AUTHOR).is_some();
        return is_waiting.then(|| Finding::new(Code::HostClaimed, message).remedy(remedy));
    }

    let message = format!("host {host} belongs to namespace {owner}, which claimed it first");
    let finding = Finding::new(Code::HostClaimed, message)
        .remedy("use another host, or move the Ingress to that namespace");
    Some(finding.remedy(format!(
        "to share the host, add {host}={owner},{namespace} to the annotation {SHARED_HOSTS} of \
         namespace kube-system"
    )))
}

fn shared_hosts(cluster: &Snapshot) -> SharedHosts {
    let namespace = cluster.find(NAMESPACES, "", "kube-system");
    let text = namespace.and_then(|it| it.metadata().annotation(SHARED_HOSTS));
    SharedHosts::parse(text.unwrap_or_default())
}

/// Whether an Event is about a host of another namespace that has since been shared.
fn is_outdated_refusal(event: &Finding, ingress: &Object<'_>, cluster: &Snapshot) -> bool {
    let refusal = event.text.split_once(" is not served: another namespace owns it");
    let host = refusal.and_then(|(start, _)| start.rsplit(' ').next());
    host.is_some_and(|host| !shared_hosts(cluster).namespaces(host, ingress.namespace()).is_empty())
}

/// Paths that another Ingress also has, or that are written as patterns but matched literally.
fn paths(ingress: &Object<'_>, cluster: &Snapshot) -> Vec<Finding> {
    let others = cluster
        .objects(INGRESSES, ingress.namespace())
        .filter(|other| other.name() != ingress.name() && class(other.tree) == class(ingress.tree));
    let others: Vec<Object<'_>> = others.collect();
    let has_patterns = others.iter().chain([ingress]).any(enables_regex_paths);

    let mut findings = Vec::new();
    for (host, path) in routes(ingress).take(MAX_ROUTES) {
        if let Some(duplicate) = duplicate_path(ingress, host, path, &others) {
            findings.push(duplicate);
        } else if !has_patterns {
            findings.extend(literal_pattern(path));
        }
    }
    findings
}

fn enables_regex_paths(ingress: &Object<'_>) -> bool {
    let mut annotations = pairs(ingress.metadata().annotations());
    annotations.any(|(key, _)| key.ends_with("/use-regex") || key.ends_with("/rewrite-target"))
}

/// An older Ingress that sends the same host and path to another backend.
fn duplicate_path(
    ingress: &Object<'_>,
    host: &str,
    path: HTTPIngressPath<'_>,
    others: &[Object<'_>],
) -> Option<Finding> {
    let rank = |it: &Object<'_>| (it.metadata().creation_timestamp(), String::from(it.name()));
    let conflicts = |(other_host, other): (&str, HTTPIngressPath<'_>)| {
        other_host == host
            && other.path() == path.path()
            && other.path_type() == path.path_type()
            && other.backend().json() != path.backend().json()
    };

    let mut candidates = others.iter().filter(|it| !is_canary(it) && !is_canary(ingress));
    let older = candidates.find(|it| rank(it) < rank(ingress) && routes(it).any(conflicts))?;

    let path = path.path();
    let message = format!("has the same host and path {host}{path}, and takes precedence");
    Some(older.finding(Code::DuplicatePath, &message).remedy("remove the path from one of them"))
}

fn literal_pattern(path: HTTPIngressPath<'_>) -> Option<Finding> {
    let path = path.path();
    if !path.contains(['*', '(', '$']) {
        return None;
    }

    let message = format!("path {path} is matched literally, not as a pattern");
    let remedy = format!("use a plain path with pathType: Prefix, or set {NGINX}/use-regex");
    Some(Finding::new(Code::LiteralPath, message).remedy(remedy))
}

/// Reports an IngressClass of another controller whose Ingresses get no address.
pub(crate) fn ingress_class(object: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let controller =
        (!is_served(object.tree)).then(|| object.as_ingress_class().spec().controller())?;
    let ingresses =
        cluster.objects(INGRESSES, "").filter(|it| class_name(it, cluster) == object.name());
    let waiting = abbreviated_list(ingresses.filter(|it| !has_address(it)).map(|it| it.id()));
    if waiting.is_empty() {
        return None;
    }

    let message = format!("its controller {controller} has given no address to {waiting}");
    let remedy = "run that controller, or delete the class and use --ingress-classes";
    let cause = Finding::new(Code::ControllerMissing, message).remedy(remedy);
    Some(object.finding(Code::RequestsNotServed, "is not served").because([cause]))
}
