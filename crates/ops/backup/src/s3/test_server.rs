//! Runs `tests/s3/server.py`, an S3 server that enforces AWS's rules.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::{env, fs};

use tempfile::NamedTempFile;

use super::{Credentials, Object};
use crate::Error;

/// The credentials that the server accepts.
pub(crate) fn credentials() -> Result<Credentials, Error> {
    Credentials::from_variables(|name| match name {
        "AWS_ACCESS_KEY_ID" => Some("id".into()),
        "AWS_SECRET_ACCESS_KEY" => Some("secret".into()),
        "AWS_SESSION_TOKEN" => Some("to/ken+=".into()),
        _ => None,
    })
}

fn python(script: &str) -> Command {
    let mut python = Command::new("python3");
    python.arg(format!("{}/tests/s3/{script}", env!("CARGO_MANIFEST_DIR")));
    python
}

pub(crate) struct TestServer {
    process: Child,
    pub(crate) url: String,
    /// A line of JSON for each request.
    log: NamedTempFile,
}

impl TestServer {
    /// `faults` are separated by spaces. The script lists them.
    pub(crate) fn start(faults: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut command = python("server.py");
        command.arg(log.path()).args(faults.split_whitespace());
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();

        let url = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { process, url, log }
    }

    pub(crate) fn object(&self, key: &str) -> Object {
        Object::new(Some(&self.url), "bucket", key, credentials().unwrap()).unwrap()
    }

    /// Adds a fault.
    pub(crate) fn inject(&self, fault: &str) {
        let mut stream = std::net::TcpStream::connect(&self.url["http://".len()..]).unwrap();
        write!(stream, "INJECT /{fault} HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap();
    }

    pub(crate) fn part_sizes(&self) -> Vec<usize> {
        let log = fs::read_to_string(self.log.path()).unwrap();
        let requests = log.lines().map(|it| serde_json::from_str::<serde_json::Value>(it).unwrap());
        let parts = requests.filter(|request| request["operation"] == "part");
        parts.map(|part| part["size"].as_u64().unwrap() as usize).collect()
    }

    /// Compares the requests so far with those of the botocore that `scripts/setup` installs.
    pub(crate) fn compare_with_botocore(&self, key: &str) {
        let home = || PathBuf::from(env::var_os("HOME").unwrap_or("/root".into())).join(".cache");
        let cache = env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from);

        let mut compare = python("compare.py");
        compare
            .env("PYTHONPATH", cache.join("knarr/moto"))
            .env("AWS_EC2_METADATA_DISABLED", "true");
        assert!(compare.arg(&self.url).arg(self.log.path()).arg(key).status().unwrap().success());
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
