//! `create service` and `create ingress`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::names;
use knarr_json_core::{Map, Value, json};

use super::{Generator, object};
use crate::{Error, Result};

impl Generator<'_> {
    pub(super) fn service(&self, name: &str, kind: &str) -> Result<Value> {
        let cluster_ip = self.flags.text("clusterip");
        let host = self.flags.text("external-name");
        if kind == "ExternalName" {
            let problem = format!("invalid service external name {host}");
            Error::when(names::dns1123_subdomain(host).is_err(), &problem)?;
        } else if cluster_ip != "None" && self.flags.list("tcp").is_empty() {
            return Err("at least one tcp port specifier must be provided".into());
        }

        let ports = self.flags.list("tcp").iter().map(|spec| self.service_port(spec));
        let labels = json!({"app": name});
        let spec = json!({
            "type": kind, "selector": labels, "ports": ports.collect::<Result<Vec<_>>>()?,
            "clusterIP": cluster_ip, "externalName": host,
        });
        Ok(object("v1", "Service", name, json!({"metadata": {"labels": labels}, "spec": spec})))
    }

    /// `PORT[:TARGET_PORT]`.
    fn service_port(&self, spec: &str) -> Result<Value> {
        let (port, target) = match spec.split_once(':') {
            Some((port, target)) => (port, Some(target)),
            None => (spec, None),
        };
        let number = port.parse::<u16>().map_err(|_| {
            let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
            let cause = if is_number { "value out of range" } else { "invalid syntax" };
            format!("strconv.ParseUint: parsing {port:?}: {cause}")
        })?;

        let target: Value = match target.map(|target| (target, target.parse::<i64>())) {
            None => number.into(),
            Some((_, Ok(target @ 1..=65535))) => target.into(),
            Some((_, Ok(_))) => return Err("must be between 1 and 65535, inclusive".into()),
            Some((name, Err(_))) => {
                let problems = names::port_name_problems(name).collect::<Vec<_>>().join(",");
                Error::when(!problems.is_empty(), &problems)?;
                name.into()
            }
        };

        Ok(json!({
            "name": spec.replace(':', "-"), "port": number, "targetPort": target,
            "protocol": "TCP", "nodePort": self.flags.integer("node-port"),
        }))
    }

    pub(super) fn ingress(&self, name: &str) -> Result<Value> {
        let flags = self.flags;
        Error::when(
            !flags.has("default-backend") && flags.list("rule").is_empty(),
            "not enough information provided: every ingress has to either specify a \
             default-backend (which catches all traffic) or a list of rules (which catch specific \
             paths)",
        )?;

        let rules = flags.list("rule").iter().map(|rule| Rule::parse(rule));
        let rules = rules.collect::<Result<Vec<_>>>()?;

        let mut annotations = Map::new();
        for pair in flags.list("annotation") {
            let problem =
                || format!("annotation {pair} is invalid and should be in format key=[value]");
            let (key, value) = pair.split_once('=').ok_or_else(problem)?;
            annotations.insert(key.to_string(), value.into());
        }

        let mut spec = json!({"rules": host_rules(&rules), "tls": tls_entries(&rules)});
        if flags.has("class") {
            spec["ingressClassName"] = flags.text("class").into();
        }
        if flags.has("default-backend") {
            spec["defaultBackend"] = backend(flags.text("default-backend"))
                .ok_or("default-backend should be in format servicename:serviceport")?;
        }

        let fields = json!({"metadata": {"annotations": annotations}, "spec": spec});
        Ok(object("networking.k8s.io/v1", "Ingress", name, fields))
    }
}

/// `HOST/PATH=SERVICE:PORT[,tls[=SECRET]]`.
struct Rule<'a> {
    host: &'a str,
    /// An `HTTPIngressPath`.
    path: Value,
    /// The Secret, which is empty for the default certificate.
    tls: Option<&'a str>,
}

impl<'a> Rule<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        let format = "host/path=svcname:svcport[,tls[=secret]]";
        let invalid = || format!("rule {text} is invalid and should be in format {format}").into();
        Self::try_parse(text).ok_or_else(invalid)
    }

    fn try_parse(text: &'a str) -> Option<Self> {
        let (route, tls) = match text.split_once(',') {
            None => (text, None),
            Some((route, "tls")) => (route, Some("")),
            Some((route, tls)) => (route, Some(tls.strip_prefix("tls=")?)),
        };
        let (host, rest) = route.split_at(route.find('/')?);
        let (path, service) = rest.split_once('=')?;

        let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
        let is_valid = host.chars().all(|c| is_word(c) || matches!(c, '*' | '.'))
            && service.split(':').all(|part| part.starts_with(is_word));

        let (path, kind) = path.strip_suffix('*').map_or((path, "Exact"), |it| (it, "Prefix"));
        let path = json!({"path": path, "pathType": kind, "backend": backend(service)?});
        is_valid.then_some(Self { host, path, tls })
    }
}

/// `SERVICE:PORT`.
fn backend(text: &str) -> Option<Value> {
    let (name, port) = text.split_once(':').filter(|(_, port)| !port.contains(':'))?;
    let port =
        port.parse::<i32>().map_or_else(|_| json!({"name": port}), |it| json!({"number": it}));
    Some(json!({"service": {"name": name, "port": port}}))
}

/// Groups values by key, in the order in which the keys first occur.
fn grouped<'a, T>(pairs: impl Iterator<Item = (&'a str, T)>) -> Vec<(&'a str, Vec<T>)> {
    let mut groups: Vec<(&str, Vec<T>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|group| group.0 == key) {
            Some(group) => group.1.push(value),
            None => groups.push((key, alloc::vec![value])),
        }
    }
    groups
}

fn host_rules(rules: &[Rule<'_>]) -> Value {
    let hosts = grouped(rules.iter().map(|rule| (rule.host, &rule.path)));
    hosts.into_iter().map(|(host, paths)| json!({"host": host, "http": {"paths": paths}})).collect()
}

/// One entry per Secret. The first rule of a host that asks for TLS decides its Secret.
fn tls_entries(rules: &[Rule<'_>]) -> Value {
    let secrets = grouped(rules.iter().filter_map(|rule| Some((rule.host, rule.tls?))));
    let hosts = grouped(secrets.into_iter().map(|(host, secrets)| (secrets[0], host)));
    let entry = |(secret, hosts): (&str, Vec<&str>)| {
        let hosts: Vec<String> =
            hosts.into_iter().filter(|it| !it.is_empty()).map(String::from).collect();
        (!secret.is_empty() || !hosts.is_empty())
            .then(|| json!({"hosts": hosts, "secretName": secret}))
    };
    hosts.into_iter().filter_map(entry).collect()
}
