//! The status of a PodCertificateRequest: its signer writes it once, as Issued, Denied or Failed.

use alloc::format;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Cause, ObjectKey, pem};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::signers::may_use_signer;
use knarr_apiserver_context_core::{Attributes, Context};
use knarr_json_core::Value;
use knarr_x509_core::x509::{Certificate, PublicKey, Signed};

use crate::part::Part;
use crate::pod_certificate_request::{MIN_SECONDS, bytes};
use crate::status;

const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
const MAX_CHAIN_BYTES: usize = 100 << 10;
const MAX_CLOCK_SKEW_SECONDS: i64 = 300;
/// The least distance of `beginRefreshAt` from both ends of the validity.
const REFRESH_MARGIN_SECONDS: i64 = 600;

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    (tree, live): (&Value, &Value),
    out: &mut Vec<Cause>,
) {
    let status = Part::root(tree).get("status");
    let old = Part::root(live).get("status");
    if *status.value == *old.value || status.is_empty() && old.is_empty() {
        return;
    }

    // Only the storage version has `pkixPublicKey`. The spec is immutable.
    let key = ObjectKey::new(attributes.namespace, attributes.name);
    let stored = ctx.snapshot.tree(attributes.kind, &key);
    let stored = stored.filter(|stored| stored["metadata"]["uid"] == live["metadata"]["uid"]);
    let spec = Part::root(stored.as_ref().unwrap_or(live)).get("spec");

    validate_conditions(&status.get("conditions"), out);
    if out.is_empty() {
        validate_transition(&spec, &status, &old, ctx.now, out);
    }

    let signer = spec.get("signerName");
    let user = attributes.user;
    if out.is_empty() && !may_use_signer(ctx, user, "sign", signer.text()) {
        let user = &user.name;
        let name = signer.text();
        let detail = format!("User {user:?} is not permitted to \"sign\" for signer {name:?}");
        signer.forbidden(&detail, out);
    }
}

fn validate_conditions(list: &Part<'_>, out: &mut Vec<Cause>) {
    let mut has_outcome = false;
    for (index, condition) in list.items().enumerate() {
        let condition = condition.shown_at(format!("{}.[{index}]", list.path()));
        let kind = condition.get("type");
        let status = condition.get("status");
        if !OUTCOMES.contains(&kind.text()) {
            kind.not_supported(&OUTCOMES, out);
            continue;
        }

        if core::mem::replace(&mut has_outcome, true) {
            let detail =
                r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            kind.invalid(detail, out);
        }
        if status.text() != "True" {
            status.not_supported(&["True"], out);
        }
    }

    status::validate_conditions(list, out);
}

/// Validates a changed status whose conditions are valid, so that it has at most one.
fn validate_transition(
    spec: &Part<'_>,
    status: &Part<'_>,
    old: &Part<'_>,
    now: Timestamp,
    out: &mut Vec<Cause>,
) {
    let had_outcome = !old.get("conditions").is_empty();
    if had_outcome {
        let detail = "immutable after PodCertificateRequest is issued, denied, or failed";
        return status.invalid_struct("", detail, out);
    }

    let has_other_fields =
        status.entries().any(|(name, field)| name != "conditions" && !field.is_empty());
    match text(status.value, "/conditions/0/type") {
        "" => {
            let detail =
                r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#;
            status.invalid_struct("", detail, out);
        }
        "Issued" => validate_issued(spec, status, now, out),
        // The request is denied or has failed.
        _ if has_other_fields => {
            let detail = "non-condition status fields must be empty when denying or failing the \
                              PodCertificateRequest";
            status.invalid_struct("", detail, out);
        }
        _ => {}
    }
}

fn validate_issued(spec: &Part<'_>, status: &Part<'_>, now: Timestamp, out: &mut Vec<Cause>) {
    let chain = status.get("certificateChain");
    let refuse =
        |detail: &str, out: &mut Vec<Cause>| chain.invalid_as(&chain.text().into(), detail, out);
    if chain.text().len() > MAX_CHAIN_BYTES {
        return chain.too_long(MAX_CHAIN_BYTES, out);
    }

    let blocks = pem::blocks(chain.text());
    let [first, intermediates @ ..] = &blocks[..] else {
        return refuse("issued certificate chain must contain at least one certificate", out);
    };
    if blocks.iter().any(|block| block.label != pem::CERTIFICATE) {
        let detail = "issued certificate chain must consist entirely of CERTIFICATE PEM blocks";
        return refuse(detail, out);
    }

    let Some(leaf) = Certificate::from_der(&first.der) else {
        return refuse("leaf certificate does not parse as valid X.509", out);
    };
    validate_alternative_names(&leaf, &chain, out);

    let stub = bytes(&spec.get("stubPKCS10Request"));
    let key = bytes(&spec.get("pkixPublicKey"));
    let requested = Signed::of_request(&stub).map(|request| request.key);
    if requested.or_else(|| PublicKey::from_der(&key)) != Some(leaf.key) {
        return refuse("leaf certificate was not issued to the requested public key", out);
    }

    validate_validity(spec, status, (&leaf, now), out);
    let is_malformed = |block: &pem::Block<'_>| Certificate::from_der(&block.der).is_none();
    if out.is_empty() && intermediates.iter().any(is_malformed) {
        refuse("intermediate certificate does not parse as valid X.509", out);
    }
}

fn validate_alternative_names(leaf: &Certificate<'_>, chain: &Part<'_>, out: &mut Vec<Cause>) {
    for &name in &leaf.dns_names {
        let rules = [
            (name.is_empty(), "leaf certificate should not contain empty DNSName"),
            (name.contains(".."), "leaf certificate's DNSName should not contain '..'"),
            (
                name.starts_with('.') || name.ends_with('.'),
                "leaf certificate's DNSName should not start or end with '.'",
            ),
        ];
        for (_, detail) in rules.into_iter().filter(|(is_broken, _)| *is_broken) {
            chain.invalid_as(&name.into(), detail, out);
        }
    }

    for &address in leaf.emails.iter().filter(|address| !is_email(address)) {
        let detail = "leaf certificate should not contain invalid EmailAddress";
        chain.invalid_as(&address.into(), detail, out);
    }
}

/// `dot-atom@dot-atom` (RFC 5322).
fn is_email(address: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_graphic() && !r#"()<>[]:;@\,""#.contains(c);
    let is_atom = |atom: &str| !atom.is_empty() && atom.chars().all(is_allowed);
    let atoms =
        |(local, domain): (&str, &str)| local.split('.').chain(domain.split('.')).all(is_atom);
    address.split_once('@').is_some_and(atoms)
}

/// Checks that the times in the status agree with the certificate, the request and the clock.
fn validate_validity(
    spec: &Part<'_>,
    status: &Part<'_>,
    (leaf, now): (&Certificate<'_>, Timestamp),
    out: &mut Vec<Cause>,
) {
    let not_before = &status.get("notBefore");
    let not_after = &status.get("notAfter");
    let refresh = &status.get("beginRefreshAt");
    for field in [not_before, not_after].into_iter().filter(|field| field.is_empty()) {
        field.required("must be present and consistent with the issued certificate", out);
    }
    if refresh.is_empty() {
        refresh.required("must be present and in the range [notbefore+10min, notafter-10min]", out);
    }
    if !out.is_empty() {
        return;
    }

    let second = |field: &Part<'_>| field.text().parse().map_or(0, Timestamp::as_second);
    let start = second(not_before);
    let end = second(not_after);
    let refresh_at = second(refresh);

    let chain = status.get("certificateChain");
    let max = spec.get("maxExpirationSeconds").value;
    let report_lifetime = |rule: &str, out: &mut Vec<Cause>| {
        let nanos = (end - start).saturating_mul(1_000_000_000);
        chain.invalid_as(&nanos.into(), &format!("leaf certificate lifetime must be {rule}"), out);
    };

    if not_before.text() != leaf.not_before {
        not_before
            .invalid("must be set to the NotBefore time encoded in the leaf certificate", out);
    } else if (start - now.as_second()).abs() >= MAX_CLOCK_SKEW_SECONDS {
        not_before.invalid("must be set to within 5 minutes of kube-apiserver's current time", out);
    } else if not_after.text() != leaf.not_after {
        not_after.invalid("must be set to the NotAfter time encoded in the leaf certificate", out);
    } else if end - start < MIN_SECONDS {
        report_lifetime(">= 1 hour", out);
    } else if end - start > max.as_i64().unwrap_or_default() {
        report_lifetime(&format!("<= spec.maxExpirationSeconds ({max})"), out);
    } else if refresh_at < start + REFRESH_MARGIN_SECONDS {
        refresh.invalid("must be at least 10 minutes after status.notBefore", out);
    } else if refresh_at > end - REFRESH_MARGIN_SECONDS {
        refresh.invalid("must be at least 10 minutes before status.notAfter", out);
    }
}
