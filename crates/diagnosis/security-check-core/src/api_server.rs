//! The checks of the API server's authentication, authorization, admission and encryption.

use alloc::format;
use alloc::vec::Vec;

use knarr_auth_core::{Anonymous, Authorizer};

use crate::Status::{Fail, Manual, Pass};
use crate::facts::{Cipher, Readable, Server};
use crate::{Check, Outcome, Status, Test};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "api-anonymous",
        controls: "1.2.1",
        title: "The API server rejects anonymous requests",
        remedy: "Set `anonymous-auth: false`, or `anonymous` in --authentication-config.",
        test: Test::Server(anonymous),
    },
    Check {
        id: "api-users",
        controls: "3.1.1 3.1.2",
        title: "People sign in through an identity provider",
        remedy: "Use --authentication-config or --oidc-issuer-url. Keep admin.kubeconfig for \
                 emergencies, and ServiceAccount tokens for programs.",
        test: Test::Server(|server| {
            Ok(Manual.because(match server.access.as_ref()?.has_other_tokens {
                true => "An identity provider is configured. Its use cannot be checked.",
                false => "Neither OIDC nor a token webhook is configured.",
            }))
        }),
    },
    Check {
        id: "api-authorizers",
        controls: "1.2.6 1.2.7 1.2.8",
        title: "Requests are authorized by Node and RBAC",
        remedy: "Set `authorization-mode: [Node, RBAC]`, or list both in --authorization-config.",
        test: Test::Server(authorizers),
    },
    Check {
        id: "api-token-lifetime",
        controls: "1.2.30",
        title: "The tokens of Pods are short-lived",
        remedy: "Set `service-account-extend-token-expiration: false`. Clients must then reload \
                 their token file.",
        test: Test::Server(|server| {
            let met = "Their lifetime is not extended.";
            let unmet = "They stay valid for a year.";
            Ok(Fail.unless(!server.extends_token_expiration, met, unmet))
        }),
    },
    Check {
        id: "api-encryption",
        controls: "1.2.27 1.2.28",
        title: "Secrets are encrypted when they are stored",
        remedy: "Set `secrets-encryption: true`, then rewrite the existing Secrets and purge the \
                 history.",
        test: Test::Server(encryption),
    },
    Check {
        id: "admission-defaults",
        controls: "1.2.12 1.2.13 1.2.14",
        title: "The admission plugins that confine nodes, tokens and namespaces are enabled",
        remedy: "Remove them from `disable-admission-plugins`.",
        test: Test::Server(|server| {
            plugins(server, &["NamespaceLifecycle", "NodeRestriction", "ServiceAccount"], Fail)
        }),
    },
    Check {
        id: "admission-external-ips",
        controls: "1.2.3",
        title: "Services cannot claim external IPs",
        remedy: "Add DenyServiceExternalIPs to `enable-admission-plugins`.",
        test: Test::Server(|server| plugins(server, &["DenyServiceExternalIPs"], Fail)),
    },
    Check {
        id: "admission-image-pulls",
        controls: "1.2.11",
        title: "Each Pod must be able to pull its images",
        remedy: "If tenants have private images, add AlwaysPullImages to \
                 `enable-admission-plugins`. Imported images then no longer run.",
        test: Test::Server(|server| plugins(server, &["AlwaysPullImages"], Manual)),
    },
    Check {
        id: "admission-event-rate",
        controls: "1.2.9",
        title: "Clients cannot flood the API server with Events",
        remedy: "Give Events a small priority level with a FlowSchema.",
        test: Test::Review("knarr lacks the plugin EventRateLimit."),
    },
    Check {
        id: "api-unsafe-options",
        controls: "1.2.2 1.2.10 1.2.15 1.2.21 1.3.2 1.4.1",
        title: "Static tokens, AlwaysAdmit, profiling and tokens of deleted accounts are off",
        remedy: "",
        test: Test::Fixed("No setting turns them on."),
    },
    Check {
        id: "api-certificates",
        controls: "1.2.4 1.2.5 1.2.22 1.2.24 1.2.25 1.2.29 1.3.4 1.3.5",
        title: "The control plane has certificates, signing keys and strong ciphers",
        remedy: "",
        test: Test::Fixed(
            "knarr creates the certificates and keys that are not supplied, and its TLS cipher \
             suites are fixed. The strength of supplied ones is not examined.",
        ),
    },
    Check {
        id: "api-timeout",
        controls: "1.2.20",
        title: "The request timeout suits the cluster",
        remedy: "",
        test: Test::Fixed("Timeouts have no setting."),
    },
];

fn anonymous(server: &Server) -> Readable<Outcome> {
    let anonymous = &server.access.as_ref()?.anonymous;
    Ok(if *anonymous == Anonymous::everywhere(false) {
        Pass.because("Every request needs credentials.")
    } else if anonymous.takes("/api") {
        Fail.because("Requests without credentials are accepted as system:anonymous.")
    } else {
        Manual.because("They are accepted at the paths that --authentication-config lists.")
    })
}

fn authorizers(server: &Server) -> Readable<Outcome> {
    let authorizers = &server.access.as_ref()?.authorizers;
    let has = |predicate: fn(&Authorizer) -> bool| authorizers.iter().any(predicate);
    if has(|it| matches!(it, Authorizer::AlwaysAllow)) {
        return Ok(Fail.because("AlwaysAllow is among the authorizers."));
    }

    let has_both =
        has(|it| matches!(it, Authorizer::Node)) && has(|it| matches!(it, Authorizer::Rbac));
    Ok(Fail.unless(has_both, "Both are on, and AlwaysAllow is off.", "Node or RBAC is missing."))
}

fn encryption(server: &Server) -> Readable<Outcome> {
    Ok(match server.secrets_provider.as_ref()? {
        Cipher::Identity => Fail.because("Secrets are written in plaintext."),
        Cipher::AesGcm => Manual.because("An aesgcm key must be rotated every 200,000 writes."),
        Cipher::Other(name) => {
            Pass.because(&format!("The provider is {name}. Earlier writes were not examined."))
        }
    })
}

fn plugins(server: &Server, names: &[&str], if_off: Status) -> Readable<Outcome> {
    let mut off = Vec::new();
    for name in names {
        off.extend((!server.has_plugin(name)?).then_some(*name));
    }
    let met = names.join(", ");
    let unmet = off.join(", ");
    Ok(if_off.unless(off.is_empty(), &format!("Enabled: {met}."), &format!("Disabled: {unmet}.")))
}
