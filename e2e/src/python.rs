//! Runs Python HTTPS servers with OpenSSL-generated certificates, as users would write them.

use std::fs;
use std::process::Command;

use crate::machine::Machine;
use crate::process::{Outcome, Running};

impl Machine {
    /// Starts a server that says `serving` once it does. It is given a folder with `cert.pem` and
    /// `key.pem`, for the subjectAltName `names`; the certificate comes back in base64.
    pub fn serve(&self, name: &str, script: &str, names: &str) -> (Running, String) {
        let [certificate, key] = ["cert.pem", "key.pem"].map(|file| self.path(file));
        let mut openssl = Command::new("openssl");
        openssl.args("req -x509 -nodes -newkey rsa:2048 -days 1 -subj".split(' '));
        openssl.arg(format!("/CN={name}")).arg("-addext").arg(format!("subjectAltName={names}"));
        openssl.arg("-out").arg(&certificate).arg("-keyout").arg(key);
        Outcome::of(&mut openssl).success();
        fs::write(self.path("server.py"), script).unwrap();
        let mut python = Command::new("python3");
        let server = Running::start(name, python.arg(self.path("server.py")).arg(self.path("")));
        server.line("serving", |line| line == "serving");
        let encoded = Outcome::of(Command::new("base64").arg("-w0").arg(certificate));
        (server, encoded.success())
    }
}
