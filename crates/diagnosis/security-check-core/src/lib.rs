//! The checks of `knarr check security`: a table that follows the topics of the CIS Kubernetes
//! Benchmark, and its evaluation against the [`Facts`] of one machine.
//!
//! A check passes only if a fact was examined. A control for which knarr has no setting is not
//! applicable, even where the fixed behaviour is the recommended one.
#![no_std]

extern crate alloc;

mod api_server;
mod audit;
pub mod cluster;
mod components;
pub mod facts;
pub mod files;
mod rbac;
mod report;
mod workloads;

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;

use crate::cluster::Cluster;
use crate::facts::{Facts, Node, Readable, Server, Store};
pub use crate::report::Report;

/// The edition of the CIS Kubernetes Benchmark whose numbers the checks cite.
pub const BENCHMARK: &str = "1.12";

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The facts meet the check.
    Pass,
    /// The facts do not meet the check.
    Fail,
    /// A fact could not be read.
    Unknown,
    /// The check needs an administrator's judgement.
    Manual,
    /// The component does not run here, or knarr has no such setting.
    NotApplicable,
}

/// A status with its evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The result.
    pub status: Status,
    /// The cause of the result.
    pub reason: String,
    /// The files, objects or requests that the reason refers to.
    pub items: Vec<String>,
}

impl Status {
    fn because(self, reason: &str) -> Outcome {
        Outcome { status: self, reason: reason.to_owned(), items: Vec::new() }
    }

    /// This status for the `items`; `None` without any.
    fn for_any(self, reason: &str, items: Vec<String>) -> Option<Outcome> {
        (!items.is_empty()).then(|| Outcome { items, ..self.because(reason) })
    }

    /// This status, or a pass if `is_met`.
    fn unless(self, is_met: bool, met: &str, unmet: &str) -> Outcome {
        if is_met { Self::Pass.because(met) } else { self.because(unmet) }
    }
}

/// A row of the table.
pub struct Check {
    /// The stable name, for scripts and `--ignore-checks`.
    pub id: &'static str,
    /// The numbers of the benchmark's controls, separated by spaces.
    pub controls: &'static str,
    /// The desired state.
    pub title: &'static str,
    /// The steps to that state; empty if there is no setting.
    pub remedy: &'static str,
    test: Test,
}

/// A check's decision, by the facts that it needs.
enum Test {
    Files(files::Kind),
    Process(fn(&Facts) -> Outcome),
    Server(fn(&Server) -> Readable<Outcome>),
    Store(fn(&Store) -> Outcome),
    Node(fn(&Node) -> Outcome),
    Cluster(fn(&Cluster, &Server) -> Readable<Outcome>),
    /// A question about the cluster that no fact answers.
    Review(&'static str),
    /// The behaviour that knarr has instead of a setting.
    Fixed(&'static str),
}

/// All checks, in the order of the report.
pub fn checks() -> impl Iterator<Item = &'static Check> {
    let files = files::CHECKS;
    let api = api_server::CHECKS;
    let audit = audit::CHECKS;
    [files, api, audit, components::CHECKS, rbac::CHECKS, workloads::CHECKS].into_iter().flatten()
}

impl Check {
    /// Decides the check.
    pub fn evaluate(&self, facts: &Facts) -> Outcome {
        let absent = |reason| Ok(Status::NotApplicable.because(reason));
        let outcome = match (&self.test, &facts.server) {
            (Test::Files(kind), _) => Ok(files::evaluate(*kind, &facts.files)),
            (Test::Process(test), _) => Ok(test(facts)),
            (Test::Fixed(reason), _) => absent(reason),
            (Test::Store(test), _) => match &facts.store {
                Some(store) => Ok(test(store)),
                None => absent("No datastore runs here."),
            },
            (Test::Node(test), _) => match &facts.node {
                Some(node) => Ok(test(node)),
                None => absent("No node runs here."),
            },
            (_, None) => absent("No API server runs here."),
            (Test::Server(test), Some(server)) => test(server),
            (Test::Cluster(test), Some(server)) => test(&facts.cluster, server),
            (Test::Review(reason), _) => Ok(Status::Manual.because(reason)),
        };
        outcome.unwrap_or_else(|error| Status::Unknown.because(&error.0))
    }
}
