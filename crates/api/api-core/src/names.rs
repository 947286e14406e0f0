//! Rules for names (RFC 1123, RFC 1035) with upstream's messages.

use alloc::format;
use alloc::string::String;
use core::net::IpAddr;

const DNS1123_LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric \
characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or \
'123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const DNS1123_SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case \
alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. \
'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]\
([-a-z0-9]*[a-z0-9])?)*')";
const DNS1035_LABEL: &str = "a DNS-1035 label must consist of lower case alphanumeric characters \
or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. \
'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED_NAME: &str = "name part must consist of alphanumeric characters, '-', '_' or '.', \
and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or \
'123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE: &str = "a valid label must be an empty string or consist of alphanumeric \
characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. \
'MyValue',  or 'my_value',  or '12345', regex used for validation is \
'(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

/// The gateway's controller name in IngressClasses and GatewayClasses.
pub const GATEWAY_CONTROLLER: &str = "knarr.io/gateway";

/// The result of validating a name. The error has one line per problem.
pub type Verdict = Result<(), String>;

/// `[a-z0-9]([-a-z0-9]*[a-z0-9])?`, at most 63 bytes.
pub fn dns1123_label(name: &str) -> Verdict {
    within(name, 63)?;
    let has_dots = name.contains('.') && name.split('.').all(is_label);
    rule(is_label(name), if has_dots { "must not contain dots" } else { DNS1123_LABEL })
}

/// Labels joined by dots, at most 253 bytes.
pub fn dns1123_subdomain(name: &str) -> Verdict {
    within(name, 253)?;
    rule(name.split('.').all(is_label), DNS1123_SUBDOMAIN)
}

/// A label that begins with a letter, at most 63 bytes.
pub fn dns1035_label(name: &str) -> Verdict {
    within(name, 63)?;
    rule(is_label(name) && name.starts_with(|c: char| c.is_ascii_lowercase()), DNS1035_LABEL)
}

/// The DNS name in a kubelet's serving certificate: the node name, unless TLS rejects it because
/// its last label is a number. Node names contain no underscore, so the substitute cannot collide
/// with another node.
pub fn node_server_name(node: &str) -> String {
    let last = node.rsplit('.').next().unwrap_or_default();
    let number = last.bytes().all(|c| c.is_ascii_digit()) && node.parse::<IpAddr>().is_err();
    format!("{node}{}", if number { "._node" } else { "" })
}

/// Validates a name as one segment of a URL path, the only restriction on RBAC names.
pub fn path_segment(name: &str) -> Verdict {
    match name {
        "." | ".." => Err(format!("may not be '{name}'")),
        _ if name.contains('/') => Err("may not contain '/'".into()),
        _ if name.contains('%') => Err("may not contain '%'".into()),
        _ => Ok(()),
    }
}

/// A label or annotation key: an optional DNS prefix, then a name of at most 63 bytes.
pub fn qualified_name(name: &str) -> Verdict {
    let (prefix, name) = match name.split_once('/') {
        Some((prefix, name)) => (Some(prefix), name),
        None => (None, name),
    };

    match prefix {
        Some("") => return Err("prefix part must be non-empty".into()),
        Some(prefix) => {
            dns1123_subdomain(prefix).map_err(|why| format!("prefix part {why}"))?;
        }
        None => {}
    }

    if name.is_empty() {
        return Err(format!("name part must be non-empty\n{QUALIFIED_NAME}"));
    }
    if name.len() > 63 {
        return Err("name part must be no more than 63 bytes".into());
    }
    rule(is_word(name), QUALIFIED_NAME)
}

/// Validates a label value: empty, or a name of at most 63 bytes.
pub fn label_value(value: &str) -> Verdict {
    within(value, 63)?;
    rule(value.is_empty() || is_word(value), LABEL_VALUE)
}

/// A key of a ConfigMap or Secret.
pub fn config_key(key: &str) -> Verdict {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match key {
        key if key.len() > 253 => Err("must be no more than 253 characters".into()),
        key if key.is_empty() || !key.chars().all(fits) => Err("a valid config key must consist \
            of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or \
            'key-name', regex used for validation is '[-._a-zA-Z0-9]+')"
            .into()),
        "." => Err("must not be '.'".into()),
        ".." => Err("must not be '..'".into()),
        key if key.starts_with("..") => Err("must not start with '..'".into()),
        _ => Ok(()),
    }
}

/// The rules of RFC 6335 that the name of a port breaks.
pub fn port_name_problems(name: &str) -> impl Iterator<Item = &'static str> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let rules = [
        (name.len() > 15, "must be no more than 15 characters"),
        (
            name.is_empty() || !name.chars().all(is_allowed),
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
        ),
        (
            !name.contains(|c: char| c.is_ascii_lowercase()),
            "must contain at least one letter (a-z)",
        ),
        (name.contains("--"), "must not contain consecutive hyphens"),
        (name.starts_with('-') || name.ends_with('-'), "must not begin or end with a hyphen"),
    ];

    rules.into_iter().filter_map(|(is_broken, message)| is_broken.then_some(message))
}

fn within(name: &str, max: usize) -> Verdict {
    if name.len() > max { Err(format!("must be no more than {max} bytes")) } else { Ok(()) }
}

fn rule(holds: bool, text: &str) -> Verdict {
    if holds { Ok(()) } else { Err(text.into()) }
}

fn is_label(name: &str) -> bool {
    let inner = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
    !name.is_empty()
        && name.bytes().all(|c| inner(c) || c == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-')
}

fn is_word(name: &str) -> bool {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c))
        && edge(name.chars().next())
        && edge(name.chars().last())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_validators_accept_valid_and_reject_invalid_names() {
        type Case = (fn(&str) -> Verdict, &'static [&'static str], &'static [&'static str]);
        let cases: &[Case] = &[
            (dns1123_label, &["a", "0-a"], &["", "-a", "a-", "A", "a.b"]),
            (dns1123_subdomain, &["a.b", "a"], &["a..b", ".a", "a_b", ""]),
            (dns1035_label, &["a1"], &["1a", ""]),
            (qualified_name, &["a/B_c", "x.y"], &["/a", "a/", "a/b/c", "A/b", "-x"]),
            (label_value, &["", "A.b"], &["a b", ".a"]),
            (path_segment, &["system:x"], &["..", "a/b", "a%b"]),
        ];

        for (rule, good, bad) in cases {
            good.iter().for_each(|name| assert_eq!(rule(name), Ok(()), "{name}"));
            bad.iter().for_each(|name| assert!(rule(name).is_err(), "{name}"));
        }
        assert!(dns1123_label(&"a".repeat(64)).is_err());
    }

    #[test]
    fn node_server_name_gets_a_suffix_only_if_invalid_for_tls() {
        for (node, name) in [
            ("worker", "worker"),
            ("01.worker", "01.worker"),
            ("worker-01", "worker-01"),
            ("10.0.0.1", "10.0.0.1"),
            ("worker.01", "worker.01._node"),
            ("1234", "1234._node"),
            ("10.0.0", "10.0.0._node"),
        ] {
            assert_eq!(node_server_name(node), name);
        }
    }
}
