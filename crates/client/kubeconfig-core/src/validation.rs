//! Checks the selected cluster and user, with upstream's messages in upstream's order.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::Error;
use crate::host::Host;
use crate::model::{Cluster, Exec, User};
use crate::selection::Selection;

pub(crate) fn validate(host: &dyn Host, selection: &Selection) -> Result<(), Error> {
    let Selection { missing_context, context, cluster, user } = selection;
    let mut validator = Validator { host, name: &context.user, problems: Vec::new() };
    if let Some(name) = missing_context {
        validator.problems.push(format!("context was not found for specified context: {name}"));
    }

    validator.check_user(user);

    validator.name = &context.cluster;
    if *cluster != Cluster::default() {
        validator.check_cluster(cluster);
    } else if validator.problems.is_empty() {
        return Err(Error::Empty);
    } else {
        validator.problems.push("cluster has no server defined".into());
    }

    match validator.problems.len() {
        0 => Ok(()),
        1 if missing_context.is_some() => Err(Error::MissingContext(validator.problems.remove(0))),
        _ => Err(Error::Invalid(validator.problems)),
    }
}

struct Validator<'a> {
    host: &'a dyn Host,
    /// The name of the entry that is being checked.
    name: &'a str,
    problems: Vec<String>,
}

impl Validator<'_> {
    /// Records `problem` if `is_broken`. `{}` in it stands for the entry's name.
    fn report_if(&mut self, is_broken: bool, problem: &str) {
        if is_broken {
            self.problems.push(problem.replace("{}", self.name));
        }
    }

    /// Checks that a file exists without reading it: it may be a pipe, which can be read only once.
    fn check_file_exists(&mut self, what: &str, file: &str) {
        if !file.is_empty()
            && let Err(error) = self.host.kind(file)
        {
            let name = self.name;
            let why = error.reading(file);
            self.problems.push(format!("unable to read {what} {file} for {name} due to {why}"));
        }
    }

    fn check_cluster(&mut self, cluster: &Cluster) {
        let no_server = match self.name {
            "" => "default cluster has no server defined",
            _ => "no server found for cluster \"{}\"",
        };
        self.report_if(cluster.server.is_empty(), no_server);

        let url = &cluster.proxy_url;
        let name = self.name;
        if let Some(scheme) = cluster.unsupported_proxy_scheme() {
            let url = url.rsplit_once('@').map_or(url.clone(), |(_, host)| format!("***@{host}"));
            self.problems.push(format!(
                "invalid 'proxy-url' {url:?} for cluster {name:?}: unsupported scheme \
                 {scheme:?}, must be http, https, or socks5"
            ));
        }

        self.report_if(
            has_file_and_data(&cluster.certificate_authority, &cluster.certificate_authority_data),
            "certificate-authority-data and certificate-authority are both specified for {}. \
             certificate-authority-data will override.",
        );
        self.check_file_exists("certificate-authority", &cluster.certificate_authority);
    }

    fn check_user(&mut self, user: &User) {
        if user.has_certificate() {
            self.check_certificate(user);
        }
        if let Some(exec) = &user.exec {
            self.report_if(
                user.auth_provider.is_some(),
                "authProvider cannot be provided in combination with an exec plugin for {}",
            );
            self.check_exec(exec);
        }

        self.report_if(
            !user.token.is_empty() && user.has_basic_auth(),
            "more than one authentication method found for {}; found [token basicAuth], only one \
             is allowed",
        );
        self.report_if(
            user.impersonates_nobody(),
            "requesting uid, groups or user-extra for {} without impersonating a user",
        );
    }

    fn check_certificate(&mut self, user: &User) {
        self.report_if(
            has_file_and_data(&user.client_certificate, &user.client_certificate_data),
            "client-cert-data and client-cert are both specified for {}. client-cert-data will \
             override.",
        );
        self.report_if(
            has_file_and_data(&user.client_key, &user.client_key_data),
            "client-key-data and client-key are both specified for {}; client-key-data will \
             override",
        );
        self.report_if(
            !user.has_key(),
            "client-key-data or client-key must be specified for {} to use the clientCert \
             authentication method.",
        );

        self.check_file_exists("client-cert", &user.client_certificate);
        self.check_file_exists("client-key", &user.client_key);
    }

    fn check_exec(&mut self, exec: &Exec) {
        let has_unnamed_variable = exec.env.iter().flatten().any(|(name, _)| name.is_empty());
        for (is_missing, field) in [
            (exec.command.is_empty(), "command"),
            (exec.api_version.is_empty(), "apiVersion"),
            (has_unnamed_variable, "env variable name"),
            (exec.interactive_mode.is_empty(), "interactiveMode"),
        ] {
            let problem = "must be specified for {} to use exec authentication plugin";
            self.report_if(is_missing, &format!("{field} {problem}"));
        }

        let mode = exec.interactive_mode.as_str();
        if !matches!(mode, "" | "Never" | "IfAvailable" | "Always") {
            self.problems.push(format!("invalid interactiveMode for {}: {mode:?}", self.name));
        }
    }
}

fn has_file_and_data(file: &str, data: &[u8]) -> bool {
    !file.is_empty() && !data.is_empty()
}

impl Cluster {
    /// The scheme of `proxy-url`, if that is set and cannot be used.
    pub(crate) fn unsupported_proxy_scheme(&self) -> Option<String> {
        let scheme = self.proxy_url.split_once(':').map_or("", |(scheme, _)| scheme).to_lowercase();
        let is_supported = matches!(scheme.as_str(), "http" | "https" | "socks5");
        (!self.proxy_url.is_empty() && !is_supported).then_some(scheme)
    }
}
