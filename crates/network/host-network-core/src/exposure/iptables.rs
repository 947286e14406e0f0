//! Reads the input rules of `iptables` from the output of `iptables -S`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_kube_proxy_core::nft::{Sense, Side};

use super::firewall::{Tool, Verdict};
use super::ranges::{Ranges, parse_addresses};
use super::ruleset::{Action, CLIENT_PORT, Condition, LinkPattern, Rule, Ruleset, SYN, tcp_flag};

/// The built-in chain of the input hook.
pub const INPUT: &str = "INPUT";

/// The modules that match only unusual packets, or other protocols than those of Services.
const NEVER: [&str; 18] = [
    "ah",
    "dst",
    "esp",
    "frag",
    "hbh",
    "helper",
    "hl",
    "icmp",
    "icmp6",
    "ipv6header",
    "length",
    "physdev",
    "rt",
    "socket",
    "string",
    "tcpmss",
    "ttl",
    "u32",
];
/// The modules that count packets or connections. A client is taken to be within their limits.
const COUNTING: [&str; 4] = ["connlimit", "hashlimit", "limit", "recent"];

/// Gets the output of `ipset save` for a set, or `None` if that fails.
pub type IpSets<'a> = &'a dyn Fn(&str) -> Option<String>;

/// An option and its arguments.
struct Flag<'a> {
    sense: Sense,
    name: &'a str,
    arguments: Vec<&'a str>,
}

/// Parses the listing of a table. `variant` is `nft` or `legacy`.
pub fn parse(listing: &str, family: Family, variant: &str, table: &str, sets: IpSets) -> Ruleset {
    let declared = listing.lines().filter_map(|line| line.strip_prefix("-N "));
    let mut chains: BTreeMap<String, Vec<Rule>> =
        declared.chain([INPUT]).map(|name| (name.into(), Vec::new())).collect();

    for line in listing.lines() {
        let flags = flags(line);
        let Some((Flag { name: "-A", arguments, .. }, flags)) = flags.split_first() else {
            continue;
        };
        let Some(chain) = arguments.first().filter(|it| chains.contains_key(**it)) else {
            continue;
        };
        let Some(end) = flags.iter().position(|it| matches!(it.name, "-j" | "-g")) else {
            continue;
        };
        let Some(action) = action(&flags[end], &chains) else { continue };

        let text = line.splitn(3, ' ').nth(2).unwrap_or(line);
        let rule = Rule::new(conditions(&flags[..end], family, sets), action, text);
        chains.entry((*chain).into()).or_default().extend(rule);
    }

    let is_ufw = ["ufw-user-input", "ufw6-user-input"].iter().any(|it| chains.contains_key(*it));
    let is_firewalld = chains.contains_key("INPUT_ZONES");
    let tool = match (is_ufw, is_firewalld) {
        (true, _) => Tool::Ufw,
        (_, true) => Tool::Firewalld,
        _ => Tool::Iptables { variant: variant.into(), table: table.into() },
    };
    let drops_by_default = listing.lines().any(|line| line == "-P INPUT DROP");
    Ruleset { tool, family, base: INPUT.into(), drops_by_default, chains }
}

/// Splits a line at the spaces outside double quotes. A word keeps its quotes.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_separator = move |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };
    line.split(is_separator).filter(|word| !word.is_empty())
}

fn flags(line: &str) -> Vec<Flag<'_>> {
    let mut flags: Vec<Flag<'_>> = Vec::new();
    let mut sense = Sense::Is;

    for word in words(line) {
        // A comment is not quoted if it is one word, such as `-j`.
        let is_comment =
            flags.last().is_some_and(|it| it.name == "--comment" && it.arguments.is_empty());
        if word == "!" {
            sense = Sense::IsNot;
        } else if word.starts_with('-') && !is_comment {
            let sense = core::mem::replace(&mut sense, Sense::Is);
            flags.push(Flag { sense, name: word, arguments: Vec::new() });
        } else if let Some(flag) = flags.last_mut() {
            flag.arguments.push(word);
        }
    }
    flags
}

/// `None` for a target that decides nothing, such as `LOG`.
fn action(flag: &Flag<'_>, chains: &BTreeMap<String, Vec<Rule>>) -> Option<Action> {
    Some(match *flag.arguments.first()? {
        "ACCEPT" => Action::Decide(Verdict::Accept),
        "DROP" | "TARPIT" => Action::Decide(Verdict::Drop),
        "REJECT" => Action::Decide(Verdict::Reject),
        "RETURN" => Action::Return,
        chain if !chains.contains_key(chain) => return None,
        chain if flag.name == "-g" => Action::Goto(chain.into()),
        chain => Action::Jump(chain.into()),
    })
}

/// Lazy, so that no set is read for a rule that cannot match.
fn conditions(flags: &[Flag<'_>], family: Family, sets: IpSets) -> impl Iterator<Item = Condition> {
    let mut module = "";
    flags.iter().map(move |flag| {
        if flag.name == "-m" {
            module = flag.arguments.first().copied().unwrap_or_default();
            return Condition::Constant(!NEVER.contains(&module));
        }
        if COUNTING.contains(&module) {
            return within_limit(flag);
        }
        condition(flag, family, sets).unwrap_or(Condition::Unknown)
    })
}

fn within_limit(flag: &Flag<'_>) -> Condition {
    let is_over =
        flag.name.ends_with("-above") || matches!(flag.name, "--rcheck" | "--update" | "--remove");
    Condition::constant(!is_over, flag.sense)
}

/// `None` if the option is unknown.
fn condition(flag: &Flag<'_>, family: Family, sets: IpSets) -> Option<Condition> {
    let sense = flag.sense;
    let constant = |is_true| Condition::constant(is_true, sense);
    let has = |list: &str, word: &str| constant(list.split(',').any(|it| it == word));
    let address = |side, ranges: Ranges| Condition::address(family, side, sense, &ranges);
    let addresses = |text| parse_addresses(text).map(|range| Ranges::from_iter([range]));

    Some(match (flag.name, &flag.arguments[..]) {
        ("-s" | "--src-range", [text]) => address(Side::Source, addresses(text)?),
        ("-d" | "--dst-range", [text]) => address(Side::Destination, addresses(text)?),
        ("--match-set", [name, "src"]) => address(Side::Source, ip_set(&sets(name)?)?),
        ("--match-set", [name, "dst"]) => address(Side::Destination, ip_set(&sets(name)?)?),
        ("-i", [name]) => Condition::Link(sense, [LinkPattern::parse(name, '+')].into()),
        ("-p", [name]) => Condition::protocol(sense, &[name]),
        ("--dport" | "--dports" | "--ports", [list]) => Condition::port(sense, &ports(list)?),
        ("--sport" | "--sports", [list]) => constant(ports(list)?.contains(CLIENT_PORT)),
        ("--ctstate" | "--state", [list]) => has(list, "NEW"),
        ("--ctdir", [direction]) => has(direction, "ORIGINAL"),
        ("--dst-type", [list]) => has(list, "LOCAL"),
        ("--src-type", [list]) => has(list, "UNICAST"),
        ("--pol", [policy]) => has(policy, "none"),
        ("--pkt-type", [name]) => has(name, "unicast"),
        ("--mark", [mark]) => constant(mark.split('/').next() == Some("0x0")),
        ("--tcp-flags", [mask, set]) => constant(SYN & tcp_flags(mask)? == tcp_flags(set)?),
        ("-f", []) => constant(false),
        ("--comment" | "--dir" | "--limit-iface-in", _) => Condition::Constant(true),
        _ => return None,
    })
}

/// Parses a list such as `80,8000:8100`.
fn ports(list: &str) -> Option<Ranges> {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    list.split(',').map(range).collect()
}

fn tcp_flags(list: &str) -> Option<u64> {
    let mut names = list.split(',').filter(|name| *name != "NONE");
    names.try_fold(0, |flags, name| Some(flags | tcp_flag(name)?))
}

/// The addresses of a set; `None` if its elements are more than addresses.
fn ip_set(saved: &str) -> Option<Ranges> {
    let (mut members, mut exceptions) = (Vec::new(), Vec::new());
    for element in saved.lines().filter_map(|line| line.strip_prefix("add ")) {
        let range = parse_addresses(words(element).nth(1)?)?;
        let is_exception = words(element).any(|word| word == "nomatch");
        if is_exception { &mut exceptions } else { &mut members }.push(range);
    }
    Some(Ranges::from_iter(members).without(&Ranges::from_iter(exceptions)))
}
