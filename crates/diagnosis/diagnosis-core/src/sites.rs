//! Describes the status of a Raft group, as the API server's `/sites` reports it.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use jiff::Timestamp;
use knarr_api_core::json::items;
use knarr_json_core::Value;

use crate::copies;

/// Renders the JSON report as the tables of `knarr sites`.
pub fn text(tree: &Value, now: Timestamp) -> String {
    let field = |tree: &Value, name: &str| tree[name].as_str().unwrap_or_default().to_owned();
    let list = |name: &str| tree[name].as_array().cloned().unwrap_or_default();

    let members = list("members").into_iter().map(|member| {
        let [site, name, role, id] = ["site", "name", "role", "id"].map(|it| field(&member, it));
        [site, name, role, state(&member), id, address(&member)]
    });
    let members = table(["SITE", "MEMBER", "ROLE", "STATE", "ID", "ADDRESS"], members);
    if tree["leader"].is_null() {
        return format!("{members}\n{}", notes(tree));
    }

    let sites = list("sites").into_iter().map(|site| [field(&site, "site"), cost(&site, tree)]);
    let sites = table(["SITE", "IMPACT IF LOST NOW"], sites);
    format!("{members}\n{sites}\n{}{}", claims_table(tree, now), notes(tree))
}

/// The claims that each site's loss would cost, if there are any.
fn claims_table(tree: &Value, now: Timestamp) -> String {
    if let Some(why) = tree["claimsError"].as_str() {
        return format!("WARNING: failed to check which claims a site's loss would cost: {why}\n");
    }

    let row = |claim: &Value| {
        let site = claim["site"].as_str().filter(|site| !site.is_empty()).unwrap_or("(none)");
        [
            site.to_owned(),
            claim["claim"].as_str().unwrap_or_default().to_owned(),
            copies::loss(claim, now),
        ]
    };
    match items(tree, "/claims").next() {
        Some(_) => {
            table(["SITE", "CLAIM", "LOST WITH THE SITE"], items(tree, "/claims").map(row)) + "\n"
        }
        None => String::new(),
    }
}

/// The report's claims whose volumes are in a site.
pub fn claims_in<'a>(site: &'a str, report: &'a Value) -> impl Iterator<Item = &'a Value> {
    items(report, "/claims").filter(move |claim| claim["site"] == site)
}

/// The peer URLs of one of the `members`, separated by commas. An earlier release reports none.
pub fn address(member: &Value) -> String {
    let urls = member["peerURLs"].as_array().into_iter().flatten().filter_map(Value::as_str);
    urls.collect::<Vec<_>>().join(",")
}

/// The state of the whole group, a sentence or two per line.
pub fn notes(tree: &Value) -> String {
    if tree["leader"].is_null() {
        return without_leader(&tree["here"]) + &warnings(tree);
    }
    let copies = match tree["copies"].as_u64().unwrap_or_default() {
        1 => "WARNING: the latest acknowledged writes are on ONE disk only.".to_owned(),
        copies => format!("Acknowledged writes are stored on {copies} disks."),
    };
    let notes = [last_check(tree), should_lead(tree), version_note(tree), warnings(tree)];
    copies + &notes.concat()
}

fn last_check(tree: &Value) -> String {
    let check = &tree["lastCheck"];
    match check["agreeing"].as_u64() {
        Some(agreeing @ 2..) => {
            format!("\nAt revision {}, {agreeing} members had the same state.", check["revision"])
        }
        _ => String::new(),
    }
}

/// Conditions that need an operator: corruption alarms, and callers that may be a second cluster.
fn warnings(tree: &Value) -> String {
    let list = |name: &str| tree[name].as_array().into_iter().flatten();
    let alarms = list("members").filter_map(corruption_alarm);
    let outsiders = list("outsiders").map(outsider_warning);
    alarms.chain(outsiders).collect()
}

fn corruption_alarm(member: &Value) -> Option<String> {
    let name = member["name"].as_str()?;
    Some(match member["alarm"].as_str()? {
        "corrupt" => format!(
            "\nALARM: the state of {name} differs from the majority's, so it does not count \
            as a copy and serves no clients. Stop it, run `knarr sites remove {name}` on \
            another member, move its DATA_DIR/store away, and add it again."
        ),
        _ => format!(
            "\nALARM: the state of {name} differs from another member's, and no majority says \
            which is right. Compare backups of both, and replace the wrong one."
        ),
    })
}

fn outsider_warning(outsider: &Value) -> String {
    let urls = outsider["urls"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let problem = match outsider["otherCluster"].as_bool() {
        Some(true) => "belongs to ANOTHER CLUSTER, such as the one from before a restore",
        _ => "is not in this group, and may serve old data",
    };
    format!(
        "\nWARNING: {} connects to this member but {problem}. Stop it; to use it here, move \
        its DATA_DIR/store away and add it.",
        urls.collect::<Vec<_>>().join(",")
    )
}

/// Names the members that block an upgrade of the Raft group's version.
fn version_note(tree: &Value) -> String {
    let members: Vec<&Value> = tree["members"].as_array().into_iter().flatten().collect();
    let newest_version_of = |member: &Value| member["newestVersion"].as_u64();
    let newest = members.iter().filter_map(|member| newest_version_of(member)).max().unwrap_or(0);
    let outdated = members.iter().filter(|member| newest_version_of(member) != Some(newest));
    let outdated: Vec<&str> = outdated.filter_map(|member| member["name"].as_str()).collect();

    match tree["version"].as_u64() {
        Some(version) if version < newest && !outdated.is_empty() => {
            format!(
                "\nThe group uses version {version}; version {newest} requires upgrading {}.",
                outdated.join(", ")
            )
        }
        _ => String::new(),
    }
}

/// Names the preferred leaders, if any member has a priority.
fn should_lead(tree: &Value) -> String {
    let preferred = tree["preferred"].as_array().into_iter().flatten();
    let preferred: Vec<&str> = preferred.filter_map(Value::as_str).collect();
    let names = preferred.join(" or ");
    match tree["leader"].as_str() {
        _ if preferred.is_empty() => String::new(),
        Some(leader) if preferred.contains(&leader) => format!("\nPreferred leader: {names}."),
        _ => {
            format!("\nPreferred leader: {names}; it takes over once it is reachable and in sync.")
        }
    }
}

fn without_leader(here: &Value) -> String {
    let behind = match here["lagMilliseconds"].as_u64() {
        Some(lag) => format!("last in sync {} ago", duration(lag)),
        None => "never in sync since it started".to_owned(),
    };
    format!(
        "NO LEADER (seen from {}, {behind}): writes are blocked.",
        here["member"].as_str().unwrap_or_default()
    )
}

/// The replication state of one of the `members`.
pub fn state(member: &Value) -> String {
    let lag = member["lagMilliseconds"].as_u64();
    let is_witness = member["role"] == "witness";
    if member["alarm"] == "corrupt" {
        return "CORRUPT".to_owned();
    }
    if member["unreachable"] == true {
        return match lag {
            Some(lag) if !is_witness => format!("UNREACHABLE, last in sync {} ago", duration(lag)),
            _ => "UNREACHABLE".to_owned(),
        };
    }

    let Some(is_leader) = member["leads"].as_bool() else { return "unknown".to_owned() };
    if is_leader {
        return "leader".to_owned();
    }

    let is_on_time = member["late"] == false;
    if is_witness {
        return if is_on_time { "voting" } else { "not responding" }.to_owned();
    }
    match lag {
        Some(0) => "in sync".to_owned(),
        Some(lag) if is_on_time => format!("{} behind", duration(lag)),
        Some(lag) => format!("LAGGING, {} behind", duration(lag)),
        None => "catching up".to_owned(),
    }
}

/// The impact of losing one of the `sites`.
pub fn cost(site: &Value, report: &Value) -> String {
    // The volume of a Node without a site may be anywhere.
    let is_unknown = report["claimsError"].is_string() || claims_in("", report).next().is_some();
    let data = match claims_in(site["site"].as_str().unwrap_or_default(), report).count() {
        0 if is_unknown => "the store loses no data".to_owned(),
        0 => "no data loss".to_owned(),
        1 => "1 claim loses data".to_owned(),
        count => format!("{count} claims lose data"),
    };

    match site["loss"].as_str() {
        Some("None") => format!("{data}; writes continue"),
        Some("Availability") => format!("{data}; writes stop until it returns"),
        _ if site["after"] == 0 => {
            "writes stop; its disk has the only copy, so keep backups".to_owned()
        }
        _ => format!("DATA LOSS: all writes after log entry {}", site["after"]),
    }
}

fn duration(millis: u64) -> String {
    let span = Duration::from_millis(millis);
    match span.as_secs() {
        0 => format!("{millis} ms"),
        1..120 => format!("{} s", span.as_secs()),
        secs => format!("{} min", secs / 60),
    }
}

/// Renders rows as aligned columns.
pub(crate) fn table<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = [head.map(str::to_owned)].into_iter().chain(rows).collect();
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &[String; N]| {
        let cells =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column)));
        cells.collect::<Vec<_>>().join("   ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}
