//! Compares the gateway with an nginx reverse proxy, and times its route changes.

use std::process::Command;

use super::{Outcome, Row, Site, root};

/// Many short rounds, because a shared machine changes its speed within seconds.
const ROUNDS: &str = "15";
const CASES: [&str; 6] = ["http", "https", "http2", "class-nginx", "large-http", "large-https"];

pub(super) fn run(_: &Site) -> Outcome<Vec<Row>> {
    let output = Command::new(root().join("target/release/examples/load")).arg(ROUNDS).output()?;
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(text.into_owned().into());
    }

    let mut rows = Vec::new();
    for case in CASES {
        for proxy in ["knarr", "nginx"] {
            let rates = figures(&text, proxy, case, "rate")?.into_iter().map(|rate| rate / 1e3);
            rows.push(Row::new(format!("requests, {proxy} {case}"), "k/core-s", rates.collect()));
            let p99 = figures(&text, proxy, case, "p99")?;
            rows.push(Row::new(format!("p99 of requests, {proxy} {case}"), "µs", p99));
        }
        for (name, word) in [("requests", "rate"), ("p99 of requests", "p99")] {
            let ratios = ratios(&text, case, word)?;
            rows.push(Row::new(format!("{name}, {case}: of nginx's"), "ratio", ratios));
        }
    }

    rows.extend(route_changes()?);
    Ok(rows)
}

/// The figure after `word` in each round, from lines like `knarr http: rate 9 p50 3 p99 4`.
fn figures(text: &str, proxy: &str, case: &str, word: &str) -> Outcome<Vec<f64>> {
    let prefix = format!("{proxy} {case}: ");
    let after_word = |line: &str| line.split(' ').skip_while(|it| *it != word).nth(1)?.parse().ok();
    let rounds = text.lines().filter_map(|line| line.strip_prefix(&prefix));
    let figures: Option<Vec<f64>> = rounds.map(after_word).collect();
    figures.filter(|it| !it.is_empty()).ok_or_else(|| format!("no figures: {text}").into())
}

/// knarr's figure divided by nginx's of the same round.
fn ratios(text: &str, case: &str, word: &str) -> Outcome<Vec<f64>> {
    let ours = figures(text, "knarr", case, word)?;
    let theirs = figures(text, "nginx", case, word)?;
    Ok(ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect())
}

fn route_changes() -> Outcome<Vec<Row>> {
    let output = Command::new(root().join("target/release/examples/route_changes")).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
    }

    let figures: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let row = |name: &str| -> Outcome<Row> {
        let figure = figures[name].as_f64().ok_or("a figure is missing")?;
        Ok(Row::new(format!("one of 10,000 routes changed, {name}"), "ms", vec![figure]))
    };
    Ok(vec![row("p50")?, row("p99")?, row("max")?.at_most(50.0)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_pairs_the_figures_of_one_round_and_case() {
        let text = "knarr http: rate 10 p99 6\nnginx http: rate 20 p99 2\n\
                    knarr https: rate 7 p99 1\n\
                    knarr http: rate 30 p99 4\nnginx http: rate 40 p99 1\n";
        assert_eq!(ratios(text, "http", "rate").unwrap(), [0.5, 0.75]);
        assert_eq!(ratios(text, "http", "p99").unwrap(), [3.0, 4.0]);
        assert!(ratios(text, "https", "rate").is_err());
    }
}
