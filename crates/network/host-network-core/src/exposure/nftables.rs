//! Reads the input rules of an nftables table from the output of `nft --json list table`.

mod conditions;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ip::Family;
use knarr_kube_proxy_core::nft::Sense;
use serde::Deserialize;
use serde_json::Value;

use self::conditions::{Scope, tagged};
use super::firewall::{Tool, Verdict};
use super::ruleset::{Action, Condition, Rule, Ruleset};

#[derive(Deserialize)]
struct Listing {
    nftables: Vec<Object>,
}

/// One of its fields is set, or none for other kinds of objects.
#[derive(Deserialize)]
struct Object {
    table: Option<Table>,
    chain: Option<Chain>,
    rule: Option<ListedRule>,
    #[serde(alias = "map")]
    set: Option<Set>,
}

#[derive(Deserialize)]
struct Table {
    family: String,
    name: String,
    #[serde(default)]
    flags: Value,
}

#[derive(Deserialize)]
struct Chain {
    name: String,
    #[serde(rename = "type")]
    purpose: Option<String>,
    hook: Option<String>,
    policy: Option<String>,
}

#[derive(Deserialize)]
struct ListedRule {
    chain: String,
    handle: u64,
    #[serde(default)]
    expr: Vec<Value>,
}

#[derive(Deserialize)]
struct Set {
    name: String,
    #[serde(default)]
    elem: Vec<Value>,
}

/// Parses one table, and returns a ruleset for each input chain and IP family. `text` is its
/// listing with `--handle`, which has the rules as an administrator knows them.
///
/// # Errors
/// If `json` is not such a listing, or has extensions of `iptables`, whose verdicts it omits.
pub fn parse(json: &str, text: &str) -> Result<Vec<Ruleset>, serde_json::Error> {
    let objects = serde_json::from_str::<Listing>(json)?.nftables;
    let table = objects.iter().find_map(|it| it.table.as_ref());
    let table = table.ok_or_else(|| serde::de::Error::missing_field("table"))?;
    if conditions::elements(&table.flags).iter().any(|flag| flag == "dormant") {
        return Ok(Vec::new());
    }

    let mut statements = objects.iter().filter_map(|it| it.rule.as_ref()).flat_map(|it| &it.expr);
    if statements.any(|statement| statement.get("xt").is_some()) {
        return Err(serde::de::Error::custom("the table mixes the rules of iptables and nft"));
    }

    let tool = match table.name.as_str() {
        "firewalld" => Tool::Firewalld,
        _ => Tool::Nftables { family: table.family.clone(), table: table.name.clone() },
    };
    let families: &[Family] = match table.family.as_str() {
        "ip" => &[Family::V4],
        "ip6" => &[Family::V6],
        _ => &Family::ALL,
    };
    let is_input = |chain: &&Chain| {
        chain.hook.as_deref() == Some("input") && chain.purpose.as_deref() == Some("filter")
    };

    let mut rulesets = Vec::new();
    for family in families.iter().copied() {
        let chains = chains(&objects, text, family);
        for base in objects.iter().filter_map(|it| it.chain.as_ref()).filter(is_input) {
            rulesets.push(Ruleset {
                tool: tool.clone(),
                family,
                base: base.name.clone(),
                drops_by_default: base.policy.as_deref() == Some("drop"),
                chains: chains.clone(),
            });
        }
    }
    Ok(rulesets)
}

fn chains(objects: &[Object], text: &str, family: Family) -> BTreeMap<String, Vec<Rule>> {
    let sets = objects.iter().filter_map(|it| it.set.as_ref());
    let scope = Scope { family, sets: sets.map(|it| (it.name.as_str(), &it.elem[..])).collect() };
    let lines = text.lines().filter_map(|line| line.trim().rsplit_once(" # handle "));
    let texts: BTreeMap<u64, &str> =
        lines.filter_map(|(rule, handle)| Some((handle.parse().ok()?, rule))).collect();

    let mut chains = BTreeMap::<String, Vec<Rule>>::new();
    for listed in objects.iter().filter_map(|it| it.rule.as_ref()) {
        let by_handle = format!("handle {}", listed.handle);
        let text = texts.get(&listed.handle).copied().unwrap_or(&by_handle);
        chains.entry(listed.chain.clone()).or_default().extend(rules(&listed.expr, &scope, text));
    }
    chains
}

/// The rules for one listed rule: one for each element of a verdict map or of a set of
/// concatenations.
fn rules(statements: &[Value], scope: &Scope<'_>, text: &str) -> Vec<Rule> {
    let mut alternatives = alloc::vec![Vec::new()];
    for statement in statements {
        let branches = match (action(statement), tagged(statement)) {
            (Some(action), _) => alloc::vec![(Vec::new(), action)],
            (None, Some(("vmap", map))) => verdict_map(map, scope),
            (None, _) => {
                alternatives = product(&alternatives, &scope.alternatives(statement));
                continue;
            }
        };

        let complete = |(last, action): &(Vec<Condition>, Action)| {
            let rule =
                |first: &Vec<_>| Rule::new([&first[..], last].concat(), action.clone(), text);
            Vec::from_iter(alternatives.iter().filter_map(rule))
        };
        return branches.iter().flat_map(complete).collect();
    }
    Vec::new()
}

/// The most alternatives of a rule with several sets of concatenations.
const MAX_ALTERNATIVES: usize = 10_000;

fn product(left: &[Vec<Condition>], right: &[Vec<Condition>]) -> Vec<Vec<Condition>> {
    if left.len() * right.len() > MAX_ALTERNATIVES {
        return left.iter().map(|it| [&it[..], &[Condition::Unknown]].concat()).collect();
    }
    left.iter().flat_map(|one| right.iter().map(move |two| [&one[..], two].concat())).collect()
}

fn verdict_map(map: &Value, scope: &Scope<'_>) -> Vec<(Vec<Condition>, Action)> {
    let (Some(key), Some(data)) = (map.get("key"), map.get("data")) else { return Vec::new() };
    let branch = |element: &Value| {
        let conditions = scope.equals(key, Sense::Is, core::slice::from_ref(element.get(0)?));
        Some((conditions, action(element.get(1)?)?))
    };
    scope.members(data).iter().filter_map(branch).collect()
}

fn action(statement: &Value) -> Option<Action> {
    let (name, argument) = tagged(statement)?;
    let target = || argument.get("target")?.as_str().map(String::from);
    Some(match name {
        "accept" => Action::Decide(Verdict::Accept),
        "drop" => Action::Decide(Verdict::Drop),
        "reject" => Action::Decide(Verdict::Reject),
        "return" => Action::Return,
        "jump" => Action::Jump(target()?),
        "goto" => Action::Goto(target()?),
        _ => return None,
    })
}
