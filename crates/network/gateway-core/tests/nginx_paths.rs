//! Compares the path matching of the class `nginx` with nginx, which gets the locations that
//! ingress-nginx writes for the same paths.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use knarr_gateway_core::normalised_path;
use knarr_json_core::Value;

use crate::ingress_annotations::{ingress, to, world_of};

const LITERALS: &[&str] =
    &["/", "/api", "/api/v1/", "/favicon", "/café", "/a b", "/docs/", "/img", "/img/", "/a.b"];
const EXPRESSIONS: &[&str] = &[
    "/app(/|$)(.*)",
    "/café/(.*)",
    "/((?!api/|app|img|caf).*)",
    "/api/(?!(v1|v2)/)(?!x)(.*)",
    r"/img(?=/.*\.png$)",
    "/a b",
];
const STARTS: &str = "/ // /api /API /%61pi //api /api/ /api/v1 /api%2Fv1 /api//v1 /favicon \
                      /caf%C3%A9 /a%20b /a+b /docs /img /a.b /axb /app //app /x/../api /.%2Fapi";
const ENDS: [&str; 9] = ["", "/", "-docs", ".ico", "/x", "//x", "%2Fx", "/a.png", "/%0A"];

struct Nginx {
    process: Child,
    directory: tempfile::TempDir,
}

impl Nginx {
    /// Each location proxies to a server that answers with the location's index.
    fn start(locations: &[String]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().display();

        let location = |(index, location)| {
            format!(
                "location {location} {{ proxy_set_header Host {index}; proxy_pass http://echo; }}"
            )
        };
        let locations: String = locations.iter().enumerate().map(location).collect();
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = temporary.map(|name| format!("{name}_temp_path {dir};")).concat();
        let config = format!(
            "daemon off; master_process off; pid {dir}/pid; events {{}} http {{ access_log off; \
             {temporary} upstream echo {{ server unix:{dir}/echo; }} \
             server {{ listen unix:{dir}/echo; return 200 $http_host; }} \
             server {{ listen unix:{dir}/front; root {dir}/none; {locations} }} }}"
        );
        std::fs::write(directory.path().join("conf"), config).unwrap();

        let mut nginx = Command::new("/usr/sbin/nginx");
        nginx.args(["-e", "stderr", "-c", &format!("{dir}/conf")]).stderr(Stdio::null());
        Self { process: nginx.spawn().expect("nginx is installed by scripts/setup"), directory }
    }

    /// The backend for a path in the fixture's words, or the status.
    fn ask(&mut self, path: &str) -> String {
        let mut stream = loop {
            assert_eq!(self.process.try_wait().unwrap(), None, "nginx has exited");
            match UnixStream::connect(self.directory.path().join("front")) {
                Ok(stream) => break stream,
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        };

        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: h\r\n\r\n").as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        match &answer[9..12] {
            "200" => format!("a/s{}:80 (no such port)", answer.rsplit('\n').next().unwrap()),
            status => status.to_owned(),
        }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn compare(paths: &[&str], annotations: &[(&str, &str)], location: fn(&str) -> String) {
    // ingress-nginx sorts locations by length.
    let mut paths = paths.to_vec();
    paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
    let mut nginx = Nginx::start(&paths.iter().map(|path| location(path)).collect::<Vec<_>>());

    let ingresses = paths.iter().enumerate();
    let ingresses: Vec<(&str, Value)> = ingresses
        .map(|(index, path)| ("a", to(&format!("s{index}"), ingress("h", &[path], annotations))))
        .collect();
    let world = world_of(&ingresses);

    let requests = STARTS.split(' ').flat_map(|start| ENDS.map(|end| format!("{start}{end}")));
    let differences = requests.filter_map(|path| {
        let ours = world.ask("GET", &format!("http://h{}", normalised_path(&path).unwrap()));
        let theirs = nginx.ask(&path);
        (ours != theirs).then(|| format!("{path}: {ours}, but in nginx {theirs}"))
    });
    assert_eq!(differences.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn implementation_specific_paths_match_as_in_nginx() {
    compare(LITERALS, &[], |path| format!("\"{path}\""));
}

#[test]
fn regular_expressions_match_as_in_nginx() {
    compare(EXPRESSIONS, &[("use-regex", "true")], |path| format!("~* \"^{path}\""));
}

#[test]
fn look_ahead_that_some_matches_skip_is_reported() {
    for path in ["/(?!a)b|/c", "/((?!a).)*$", "/((?!a)b|c)", "/x?(?!a)", "/(?=(a))", "/(?!a"] {
        let ingress = ingress("h", &[path], &[("use-regex", "true")]);
        let status = world_of(&[]).line(&format!("ingress a/i {ingress}"));
        assert!(status.contains("is matched literally"), "{path} {status}");
    }
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(55),
        ..Default::default()
    })]

    #[test]
    fn no_pattern_causes_a_panic(path in r"/(\(\?[!=:]|[()\[\]|?*\\é/a]){0,10}") {
        let world = world_of(&[("a", ingress("h", &[&path], &[("rewrite-target", "/$1")]))]);
        world.ask("GET", "http://h//a%C3%A9");
    }
}
