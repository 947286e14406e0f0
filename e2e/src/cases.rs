//! Runs several cases on one cluster, which saves a cluster start for each.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::Machine;

/// A case's name and function.
pub type Case = (&'static str, fn(&Machine));

/// Calls [`Machine::run_cases`] with functions and their names.
#[macro_export]
macro_rules! cases {
    ($machine:expr, $($case:ident),+ $(,)?) => {
        $machine.run_cases(&[$((stringify!($case), $case)),+])
    };
}

impl Machine {
    /// Runs each case in a new namespace, and deletes its workloads afterwards. A case must not
    /// restart or reconfigure the cluster.
    ///
    /// # Panics
    /// After the last case, with the names of those that failed.
    #[track_caller]
    pub fn run_cases(&self, cases: &[Case]) {
        let mut failed = Vec::new();
        for (at, (name, case)) in cases.iter().enumerate() {
            eprintln!("case {name}, in namespace case-{at}");
            self.kubectl(&format!("create namespace case-{at}"));
            self.kubectl(&format!("config set-context --current --namespace case-{at}"));
            self.wait("serviceaccount/default", "create");
            if catch_unwind(AssertUnwindSafe(|| case(self))).is_err() {
                failed.push(*name);
            }
            self.kubectl("delete deployments,pods --all --grace-period=1 --timeout=60s");
        }
        assert!(failed.is_empty(), "failed cases: {}", failed.join(", "));
    }
}
