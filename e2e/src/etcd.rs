//! Runs a multi-member etcd cluster on a test's machine: Debian's etcd, or `knarr etcd`.

use std::process::Command;

use rustix::process::Signal;

use crate::{Machine, Running};

/// The implementation of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Members {
    /// Debian's etcd.
    Debian,
    /// `knarr etcd`.
    Knarr,
}

/// An etcd of several members.
pub struct Etcd<'a> {
    machine: &'a Machine,
    implementation: Members,
    flags: String,
    scheme: &'a str,
    members: Vec<Option<Running>>,
}

impl<'a> Etcd<'a> {
    /// Starts members, and waits until they serve `http` or `https`; `flags` are split at blanks,
    /// and `@` in them is the test's folder.
    pub fn start(machine: &'a Machine, count: usize, scheme: &'a str, flags: &str) -> Self {
        Self::start_of(Members::Debian, machine, count, scheme, flags)
    }

    /// The same, with a choice of implementation.
    pub fn start_of(
        whose: Members,
        machine: &'a Machine,
        count: usize,
        scheme: &'a str,
        flags: &str,
    ) -> Self {
        let flags = flags.to_owned();
        let mut etcd = Self { machine, implementation: whose, flags, scheme, members: Vec::new() };
        etcd.members.resize_with(count, || None);
        (0..count).for_each(|n| etcd.run(n));
        (0..count).for_each(|n| etcd.ready(n));
        etcd
    }

    /// Its members' addresses, for `--etcd-servers`.
    pub fn servers(&self) -> String {
        let urls: Vec<String> = (0..self.members.len()).map(|n| self.url(n)).collect();
        urls.join(",")
    }

    /// Ends a member as a power cut would.
    pub fn kill(&mut self, n: usize) {
        self.members[n].take().expect("it runs").end(Signal::KILL);
    }

    /// Stops a member gracefully.
    pub fn stop(&mut self, n: usize) {
        self.members[n].take().expect("it runs").end(Signal::TERM);
    }

    /// Starts a member again and waits until it serves.
    pub fn restart(&mut self, n: usize) {
        self.run(n);
        self.ready(n);
    }

    /// Starts a member that was added to the cluster, and waits until it serves.
    pub fn join(&mut self) {
        self.members.push(None);
        self.flags += " --initial-cluster-state existing";
        self.restart(self.members.len() - 1);
    }

    /// Waits for a line of a member's log.
    #[track_caller]
    pub fn line(&self, n: usize, text: &str) {
        let member = self.members[n].as_ref().expect("it runs");
        member.line(text, |line| line.contains(text));
    }

    /// A member's client URL.
    pub fn url(&self, n: usize) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, 2379 + 10 * n)
    }

    fn run(&mut self, n: usize) {
        let peer = |n: usize| format!("http://127.0.0.1:{}", 2380 + 10 * n);
        let peers = (0..self.members.len()).map(|n| format!("m{n}={}", peer(n)));
        let peers = peers.collect::<Vec<_>>().join(",");
        let url = self.url(n);
        let peer = peer(n);
        let dir = self.machine.path("").display().to_string();

        let mut command = match self.implementation {
            Members::Debian => Command::new("etcd"),
            Members::Knarr => self.machine.command("etcd"),
        };
        command.arg(format!("--name=m{n}")).arg("--data-dir").arg(format!("{dir}/etcd-{n}"));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &peers]);
        command.args(self.flags.split_whitespace().map(|word| word.replace('@', &dir)));
        self.members[n] = Some(Running::start(&format!("etcd {n}"), &mut command));
    }

    fn ready(&self, n: usize) {
        let member = self.members[n].as_ref().expect("it runs");
        let serves = |line: &str| line.contains("client requests") || line.starts_with("Ready");
        member.line("that it serves", serves);
    }
}
