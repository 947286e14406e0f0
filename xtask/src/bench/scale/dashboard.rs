//! Loads the pages of `knarr dashboard` as its script does: the frame, then all parts at once.

use std::io::{BufRead as _, BufReader};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use super::control_plane::ControlPlane;
use super::load::{deployment, service};
use crate::bench::Outcome;
use crate::bench::process::Process;

const DEPLOYMENT: &str = "/objects/deployments.apps/load-0/app-0";
const STUCK: &str = "is not scheduled";

/// The name, path and query of each page that is measured, and words that it must show.
pub(super) const PAGES: [(&str, &str, &str, &str); 16] = [
    ("overview", "/", "", STUCK),
    ("overview of a namespace", "/", "namespace=load-0", STUCK),
    ("overview 30 s ago", "/", "at=-30s", STUCK),
    ("Pods", "/objects/pods", "", "Running"),
    ("Pods by label", "/objects/pods", "labels=app%3Dapp-0", "app-0-"),
    ("Pods by field", "/objects/pods", "fields=status.phase%3DPending", "stuck-"),
    ("Pods by text", "/objects/pods", "q=pending", "stuck-"),
    ("Pods 30 s ago", "/objects/pods", "at=-30s", "Running"),
    ("nodes", "/objects/nodes", "", "hollow-0"),
    ("a node", "/objects/nodes/hollow-0", "", "no known problems"),
    ("a Deployment", DEPLOYMENT, "", "no known problems"),
    ("a Deployment 30 s ago", DEPLOYMENT, "at=-30s", "no known problems"),
    ("its revisions", DEPLOYMENT, "tab=revisions", "Revision"),
    ("a broken Deployment", "/objects/deployments.apps/load-0/stuck", "", "is not scheduled"),
    ("a trace", "/trace", "namespace=load-0&from=deploy/app-0&to=service/traced", "Reached"),
    (
        "a broken trace",
        "/trace",
        "namespace=load-0&from=deploy/app-0&to=service/stuck",
        "Ends here",
    ),
];

/// Objects that give the pages something to show: Pods that fit no node, and two Services.
pub(super) fn objects() -> Vec<(String, String)> {
    let mut stuck = deployment("stuck", 40);
    stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "none"});
    let objects = [
        ("api/v1", "services", service("traced", "app-0")),
        ("api/v1", "services", service("stuck", "stuck")),
        ("apis/apps/v1", "deployments", stuck),
    ];
    let at = |api, plural| format!("/{api}/namespaces/load-0/{plural}");
    objects.map(|(api, plural, body)| (at(api, plural), body.to_string())).into()
}

pub(super) struct Dashboard {
    _process: Process,
    origin: String,
    session: String,
}

fn curl(token: &str, arguments: &[&str]) -> Result<String, String> {
    let mut curl = Command::new("curl");
    curl.args(["-sSf", "-H", &format!("Authorization: Bearer {token}")]).args(arguments);
    let output = curl.output().map_err(|error| format!("failed to run curl: {error}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let is_error = ["Cannot be read", "Not found"].iter().any(|it| text.contains(it));
    if output.status.success() && !is_error { Ok(text) } else { Err(text) }
}

impl Dashboard {
    pub(super) fn start(control_plane: &ControlPlane<'_>) -> Outcome<Self> {
        let mut command = Command::new(&control_plane.site.knarr);
        command.args(["dashboard", "--no-open", "--kubeconfig"]);
        command.arg(control_plane.write_kubeconfig()?);
        let mut process = Process::run(control_plane.site, "dashboard", &mut command)?;
        let mut lines = BufReader::new(process.stdout()?).lines().map_while(Result::ok);
        let link = lines.find(|line| line.contains("#secret=")).ok_or("the dashboard exited")?;
        let (origin, secret) = link.trim().split_once("/#secret=").ok_or("unexpected link")?;
        let session = curl(secret, &["-XPOST", &format!("{origin}/session")])?;
        Ok(Self { _process: process, origin: origin.into(), session })
    }

    /// The time until the page's main part shows the `expected` words, and until all parts have
    /// loaded.
    pub(super) fn load(&self, path: &str, query: &str, expected: &str) -> Outcome<[Duration; 2]> {
        let started = Instant::now();
        let url = format!("{}/data{path}", self.origin);
        let frame = curl(&self.session, &[&format!("{url}?{query}")])?;
        let names = frame.split("data-part=\"").skip(1).filter_map(|it| it.split('"').next());

        let load = |name| {
            curl(&self.session, &[&format!("{url}?part={name}&{query}")])
                .map(|html| (started.elapsed(), html))
        };
        let parts = thread::scope(|scope| {
            let parts: Vec<_> = names.map(|name| scope.spawn(move || load(name))).collect();
            let parts = parts.into_iter().map(|part| part.join().expect("curl does not panic"));
            parts.collect::<Result<Vec<_>, _>>()
        })?;

        // The first part is the list of namespaces.
        let (main, html) = parts.get(1).ok_or("the page has no parts")?;
        if !html.contains(expected) {
            return Err(format!("{path}?{query} does not show {expected:?}: {html}").into());
        }
        Ok([*main, parts.iter().map(|(time, _)| *time).fold(*main, Duration::max)])
    }
}
