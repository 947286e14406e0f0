//! Loads the pages of `knarr dashboard` as its script does: the frame, then all parts at once.

use std::io::{BufRead as _, BufReader};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::control_plane::ControlPlane;
use crate::bench::Outcome;
use crate::bench::process::Process;

/// The name and URL of each page that is measured.
pub(super) const PAGES: [(&str, &str, &str); 8] = [
    ("overview", "/", ""),
    ("overview of a namespace", "/", "namespace=load-0"),
    ("Pods", "/objects/pods", ""),
    ("Pods by label", "/objects/pods", "labels=app%3Dapp-0"),
    ("Pods a minute ago", "/objects/pods", "at=-1m"),
    ("nodes", "/objects/nodes", ""),
    ("a Deployment", "/objects/deployments.apps/load-0/app-0", ""),
    ("its revisions", "/objects/deployments.apps/load-0/app-0", "tab=revisions"),
];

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
    let is_error = ["Cannot be read", "Not found", "not exist"].iter().any(|it| text.contains(it));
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

    /// The time until the page's main part is there, and until all are.
    pub(super) fn load(&self, path: &str, query: &str) -> Outcome<[Duration; 2]> {
        let (started, url) = (Instant::now(), format!("{}/data{path}", self.origin));
        let frame = curl(&self.session, &[&format!("{url}?{query}")])?;
        let names = frame.split("data-part=\"").skip(1).filter_map(|it| it.split('"').next());
        let load = |name| {
            curl(&self.session, &[&format!("{url}?part={name}&{query}")]).map(|_| started.elapsed())
        };
        let times = thread::scope(|scope| {
            let parts: Vec<_> = names.map(|name| scope.spawn(move || load(name))).collect();
            let times = parts.into_iter().map(|part| part.join().expect("curl does not panic"));
            times.collect::<Result<Vec<_>, _>>()
        })?;
        // The first part is the list of namespaces.
        let main = *times.get(1).ok_or("the page has no parts")?;
        Ok([main, times.into_iter().fold(main, Duration::max)])
    }
}
