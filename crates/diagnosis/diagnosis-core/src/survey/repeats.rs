//! Removes the cases that show another case's cause from a different side.

use alloc::vec::Vec;

use super::{Case, Survey};
use crate::{Code, Finding, Reference};

/// The NetworkPolicies that a finding blames for denied connections.
fn blamed_policies(finding: &Finding) -> Vec<&Reference> {
    let denials = finding.chain().filter(|it| it.code == Code::PolicyDenies);
    let objects = denials.flat_map(|it| it.causes.iter().chain([it])).flat_map(|it| &it.objects);
    objects.filter(|object| object.kind == "networkpolicy").collect()
}

impl Case {
    /// Whether a policy provably cuts off a client. Such a case says the most about the policy.
    fn names_denied_client(&self) -> bool {
        let cause = self.finding.cause();
        !self.finding.is_suspicion
            && cause.code == Code::PolicyDenies
            && cause.objects.iter().any(|object| object.kind == "pod")
    }

    fn explains(&self, other: &Self) -> bool {
        if self.finding.is_suspicion || other.names_denied_client() {
            return false;
        }

        // This case was found by following those responses to another object.
        if other.finding.is_suspicion && other.finding.cause().code == Code::ErrorResponses {
            let route = &other.affected[0];
            return self.affected.contains(route) && !self.finding.objects.contains(&route.object);
        }

        let (own, others) = (blamed_policies(&self.finding), blamed_policies(&other.finding));
        self.names_denied_client() && !others.is_empty() && others.iter().all(|it| own.contains(it))
    }
}

impl Survey {
    /// Leaves one case for each cause, with the objects that the others provably affect.
    pub(super) fn merge_repeats(&mut self) {
        for key in Vec::from_iter(self.cases.keys().cloned()) {
            let repeat = self.cases.remove(&key).expect("only its own turn removes it");
            let Some(case) = self.cases.values_mut().find(|case| case.explains(&repeat)) else {
                self.cases.insert(key, repeat);
                continue;
            };

            if !repeat.finding.is_suspicion {
                case.since = case.since.into_iter().chain(repeat.since).min();
                let mut affected = repeat.affected;
                affected.retain(|it| !case.affected.contains(it));
                case.affected.extend(affected);
            }
        }
    }
}
