//! Evaluates the statements of an nftables rule that come before its verdict. libnftables-json(5)
//! describes their forms.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::ip::{Cidr, Family};
use knarr_kube_proxy_core::nft::{Sense, Side};
use serde_json::Value;

use crate::exposure::ranges::{Ranges, cidr_range, parse_addresses};
use crate::exposure::ruleset::{CLIENT_PORT, Condition, LinkPattern, SYN, tcp_flag};

/// The name and the value of an object with one field.
pub(super) fn tagged(value: &Value) -> Option<(&str, &Value)> {
    value.as_object()?.iter().next().map(|(name, value)| (name.as_str(), value))
}

/// The items of a list, or the value itself.
pub(super) fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(core::slice::from_ref(value), Vec::as_slice)
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// A set's element without its timeout, counter or comment.
fn bare(element: &Value) -> &Value {
    element.pointer("/elem/val").unwrap_or(element)
}

fn word(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

/// An address, a port, or a range of them.
fn range(value: &Value) -> Option<(u128, u128)> {
    match tagged(value) {
        Some(("range", ends)) => Some((range(ends.get(0)?)?.0, range(ends.get(1)?)?.1)),
        Some(("prefix", prefix)) => {
            let length = prefix.get("len")?.as_u64()?.try_into().ok()?;
            Cidr::new(text(prefix, "addr").parse().ok()?, length).map(cidr_range)
        }
        _ => match value.as_u64() {
            Some(number) => Some((number.into(), number.into())),
            None => parse_addresses(value.as_str()?),
        },
    }
}

/// The bits of a flag, a list of flags, or an expression of them.
fn tcp_flags(value: &Value) -> Option<u64> {
    match value.get("|").unwrap_or(value) {
        Value::Array(list) => list.iter().try_fold(0, |all, it| Some(all | tcp_flags(it)?)),
        Value::String(name) => tcp_flag(name),
        number => number.as_u64(),
    }
}

/// The value of `tcp flags` or `tcp flags & MASK` in a first packet; `None` for other keys.
fn flags_of_syn(key: &Value) -> Option<u64> {
    match key.get("&") {
        Some(operands) => Some(flags_of_syn(operands.get(0)?)? & tcp_flags(operands.get(1)?)?),
        None => key.get("payload").filter(|it| text(it, "field") == "flags").map(|_| SYN),
    }
}

/// `members` are those of `right` if it is a set. A list is the union of its flags.
fn compare_flags(flags: u64, operator: &str, right: &Value, members: &[Value]) -> Option<bool> {
    let Some(other) = tcp_flags(right) else {
        let is_member = members.iter().any(|it| tcp_flags(bare(it)) == Some(flags));
        return Some(is_member != (operator == "!="));
    };
    Some(match operator {
        "in" => flags & other != 0,
        "!" => flags & other == 0,
        "==" => flags == other,
        "!=" => flags != other,
        "<" => flags < other,
        ">" => flags > other,
        _ => return None,
    })
}

/// Whether a statement, or one that it holds, matches only above a limit.
fn is_over_limit(statement: &Value) -> bool {
    match statement {
        Value::Object(fields) => {
            fields.get("inv") == Some(&Value::Bool(true)) || fields.values().any(is_over_limit)
        }
        Value::Array(items) => items.iter().any(is_over_limit),
        _ => false,
    }
}

/// The IP family that a rule is evaluated for, and its table's sets and maps.
pub(super) struct Scope<'a> {
    pub family: Family,
    pub sets: BTreeMap<&'a str, &'a [Value]>,
}

impl Scope<'_> {
    /// The elements of a named or anonymous set, of a list, or a single value.
    pub(super) fn members<'a>(&'a self, value: &'a Value) -> &'a [Value] {
        let name = value.as_str().and_then(|it| it.strip_prefix('@'));
        let named = name.and_then(|name| self.sets.get(name).copied());
        named.unwrap_or_else(|| elements(value.get("set").unwrap_or(value)))
    }

    /// The ways in which a statement lets a rule go on. Each needs all of its conditions.
    pub(super) fn alternatives(&self, statement: &Value) -> Vec<Vec<Condition>> {
        let only = |condition| vec![vec![condition]];
        let comparison = match tagged(statement) {
            Some(("match", comparison)) => comparison,
            // A client is taken to be within each limit.
            _ => return only(Condition::Constant(!is_over_limit(statement))),
        };
        let (Some(left), Some(right)) = (comparison.get("left"), comparison.get("right")) else {
            return only(Condition::Unknown);
        };

        let members = self.members(right);
        let operator = text(comparison, "op");
        if let Some(flags) = flags_of_syn(left) {
            let holds = compare_flags(flags, operator, right, members).map(Condition::Constant);
            let is_tcp = Condition::protocol(Sense::Is, &["tcp"]);
            return vec![vec![is_tcp, holds.unwrap_or(Condition::Unknown)]];
        }

        match operator {
            "==" if left.get("concat").is_some() => {
                members.chunks(1).map(|element| self.equals(left, Sense::Is, element)).collect()
            }
            "==" | "in" => vec![self.equals(left, Sense::Is, members)],
            "!=" | "!" => vec![self.equals(left, Sense::IsNot, members)],
            _ => {
                let Some(bound) = right.as_u64() else { return only(Condition::Unknown) };
                let (sense, last) = match operator {
                    "<" => (Sense::Is, bound.saturating_sub(1)),
                    "<=" => (Sense::Is, bound),
                    ">=" => (Sense::IsNot, bound.saturating_sub(1)),
                    ">" => (Sense::IsNot, bound),
                    _ => return only(Condition::Unknown),
                };
                vec![self.equals(left, sense, &[serde_json::json!({"range": [0, last]})])]
            }
        }
    }

    /// The conditions under which `key` has one of these values, or none of them.
    pub(super) fn equals(&self, key: &Value, sense: Sense, members: &[Value]) -> Vec<Condition> {
        let values = Vec::from_iter(members.iter().map(bare));
        let conditions = match (tagged(key), &values[..]) {
            (Some(("concat", keys)), [value]) if sense == Sense::Is => {
                let parts = elements(value.get("concat").unwrap_or(value)).chunks(1);
                let pairs = elements(keys).iter().zip(parts);
                Some(pairs.flat_map(|(key, part)| self.equals(key, sense, part)).collect())
            }
            (Some(("payload", field)), _) => self.header(field, sense, &values),
            (Some(("&", operands)), _) => self.masked(elements(operands), sense, members),
            (Some((kind, source)), _) => {
                self.metadata(kind, source, sense, &values).map(|it| vec![it])
            }
            (None, _) => None,
        };
        conditions.unwrap_or_else(|| vec![Condition::Unknown])
    }

    /// `KEY & MASK`. The mask does not matter for a mark, which is taken to be zero.
    fn masked(&self, operands: &[Value], sense: Sense, values: &[Value]) -> Option<Vec<Condition>> {
        let conditions = self.equals(operands.first()?, sense, values);
        let is_constant = conditions.iter().all(|it| matches!(it, Condition::Constant(_)));
        is_constant.then_some(conditions)
    }

    /// A field of a header. It matches only in packets that have the header, even if negated.
    fn header(&self, field: &Value, sense: Sense, values: &[&Value]) -> Option<Vec<Condition>> {
        let ranges = || values.iter().map(|it| range(it)).collect::<Option<Ranges>>();
        let words = || Vec::from_iter(values.iter().map(|it| word(it)));

        let header = text(field, "protocol");
        let has_header = match header {
            "ip" => Condition::Constant(self.family == Family::V4),
            "ip6" => Condition::Constant(self.family == Family::V6),
            "th" | "ether" | "vlan" => Condition::Constant(true),
            // An offset instead of a field.
            "" => return None,
            _ => Condition::protocol(Sense::Is, &[header]),
        };

        let address = |side| Some(Condition::address(self.family, side, sense, &ranges()?));
        let condition = match (header, text(field, "field")) {
            ("ip" | "ip6", "saddr") => address(Side::Source),
            ("ip" | "ip6", "daddr") => address(Side::Destination),
            ("ip" | "ip6", "protocol" | "nexthdr") => Some(Condition::protocol(sense, &words())),
            (_, "dport") => ranges().map(|ports| Condition::port(sense, &ports)),
            (_, "sport") => ranges().map(|it| Condition::constant(it.contains(CLIENT_PORT), sense)),
            ("tcp", "flags") => {
                let is_equal = values.iter().any(|it| tcp_flags(it) == Some(SYN));
                Some(Condition::constant(is_equal, sense))
            }
            // Rules on these look for unusual packets.
            (_, "frag-off" | "hdrlength" | "hoplimit" | "length" | "ttl") => {
                Some(Condition::Constant(false))
            }
            _ => None,
        };
        Some(vec![has_header, condition.unwrap_or(Condition::Unknown)])
    }

    /// A `meta`, `ct` or `fib` expression, or a match on an extension header.
    fn metadata(
        &self,
        kind: &str,
        source: &Value,
        sense: Sense,
        values: &[&Value],
    ) -> Option<Condition> {
        let words = Vec::from_iter(values.iter().map(|it| word(it)));
        let is = |names: &[&str]| {
            Condition::constant(words.iter().any(|word| names.contains(&word.as_str())), sense)
        };
        let is_source =
            source.get("flags").is_some_and(|it| elements(it).iter().any(|it| it == "saddr"));

        let name = if kind == "fib" { text(source, "result") } else { text(source, "key") };
        Some(match (kind, name) {
            ("meta", "iif" | "iifname") => {
                Condition::Link(sense, words.iter().map(|it| LinkPattern::parse(it, '*')).collect())
            }
            ("meta", "l4proto") | ("ct", "protocol") => Condition::protocol(sense, &words),
            ("meta", "nfproto" | "protocol") if self.family == Family::V4 => is(&["ipv4", "ip"]),
            ("meta", "nfproto" | "protocol") => is(&["ipv6", "ip6"]),
            ("meta", "pkttype") => is(&["host", "unicast"]),
            ("meta", "iiftype") => is(&["ether"]),
            ("meta" | "ct", "mark") | ("ct", "status") => is(&["0"]),
            ("ct", "state") => is(&["new"]),
            ("ct", "direction") => is(&["original"]),
            ("fib", "type") => is(&[if is_source { "unicast" } else { "local" }]),
            // The route back to the client exists.
            ("fib", "oif" | "oifname" | "check") => is(&["true"]),
            ("meta", "ipsec") => is(&["false"]),
            ("ct", "helper") | ("meta", "length") => Condition::Constant(false),
            ("exthdr" | "ip option" | "tcp option" | "ipsec" | "socket", _) => {
                Condition::Constant(false)
            }
            _ => return None,
        })
    }
}
