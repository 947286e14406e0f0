//! The certificates that an Ingress needs.

use alloc::vec::Vec;

use super::Ingress;
use crate::acme::DesiredCertificate;

/// The most TLS entries of one Ingress, and the most hosts of each, that are considered.
const MAX_ITEMS: usize = 128;

impl Ingress {
    /// One for each TLS entry. An entry without hosts is for those of all rules.
    pub(crate) fn certificates(&self) -> Vec<DesiredCertificate<'_>> {
        if self.spec.tls.is_empty() {
            return [DesiredCertificate::default()].into();
        }
        let entries = self.spec.tls.iter().take(MAX_ITEMS).map(|tls| {
            let of_rules = self.spec.rules.iter().map(|rule| &rule.host);
            let hosts = tls.hosts.iter().chain(of_rules.filter(|_| tls.hosts.is_empty()));
            let hosts = hosts.filter(|host| !host.is_empty()).take(MAX_ITEMS);
            (tls.secret_name.as_str(), hosts.map(|host| host.as_str()).collect())
        });
        entries.collect()
    }
}
