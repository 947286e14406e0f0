//! Canary Ingresses: a second backend for the rules of another Ingress.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_kube_proxy_core::Key;

use crate::access::Access;
use crate::checks::Check;
use crate::rule::{Entry, RequestHead, RouteName, Rule, TextMatch, WeightedBackend};
use crate::steps::Steps;

/// Selects the requests for a rule's second backend.
#[derive(Clone, Debug, PartialEq)]
pub struct Canary {
    /// A header name in lower case.
    pub(crate) header: Option<Box<str>>,
    /// The header value that selects the canary. Without one, `always` and `never` decide.
    pub(crate) value: Option<TextMatch>,
    pub(crate) cookie: Option<Box<str>>,
    /// The weights of the primary backend and the canary, for all other requests.
    pub(crate) weights: [u32; 2],
    /// The canary Ingress.
    pub(crate) route: Arc<RouteName>,
}

impl Canary {
    /// The index of the backend, if the request selects one.
    pub(crate) fn choose(&self, head: &RequestHead<'_>, steps: &Steps) -> Option<usize> {
        self.choose_by_header(head, steps).or_else(|| self.choose_by_cookie(head))
    }

    fn choose_by_header(&self, head: &RequestHead<'_>, steps: &Steps) -> Option<usize> {
        let name = self.header.as_ref()?;
        let value = (head.header)(name)?;
        match &self.value {
            Some(wanted) => wanted.fits(&value, steps).then_some(CANARY_BACKEND),
            None => backend_for_keyword(&value),
        }
    }

    fn choose_by_cookie(&self, head: &RequestHead<'_>) -> Option<usize> {
        let name = self.cookie.as_deref()?;
        let cookies = (head.header)("cookie")?;

        let mut pairs = cookies.split([';', ',']).filter_map(|pair| pair.trim().split_once('='));
        let (_, value) = pairs.find(|(key, _)| *key == name)?;
        backend_for_keyword(value)
    }
}

// Indexes into the backends of a combined rule.
const PRIMARY_BACKEND: usize = 0;
const CANARY_BACKEND: usize = 1;

impl Rule {
    /// The canary Ingress, if the rule has one.
    pub fn canary_route(&self) -> Option<&Arc<RouteName>> {
        self.canary.as_ref().map(|canary| &canary.route)
    }

    /// The object under which the responses of the backend with this index count.
    pub fn route_of(&self, backend: Option<usize>) -> Option<&Arc<RouteName>> {
        self.canary_route().filter(|_| backend == Some(CANARY_BACKEND)).or(self.route.as_ref())
    }
}

fn backend_for_keyword(value: &str) -> Option<usize> {
    match value {
        "never" => Some(PRIMARY_BACKEND),
        "always" => Some(CANARY_BACKEND),
        _ => None,
    }
}

/// Attaches to each entry the first canary with the same path. Returns the canaries that were used.
pub(crate) fn attach<'a>(
    entries: &mut [Arc<Entry>],
    canaries: impl Iterator<Item = &'a Arc<Entry>>,
) -> BTreeSet<Key> {
    let mut by_path = BTreeMap::new();
    for canary in canaries {
        by_path.entry(&canary.ingress_path).or_insert(canary);
    }

    let mut used = BTreeSet::new();
    for entry in entries.iter_mut().filter(|entry| entry.ingress_path.is_some()) {
        let Some(canary) = by_path.get(&entry.ingress_path) else { continue };
        if let Some(rule) = combine(&entry.rule, &canary.rule) {
            used.insert(canary.rank.origin.object.clone());
            *entry = Arc::new(Entry { rule: Arc::new(rule), ..Entry::clone(entry) });
        }
    }
    used
}

/// Merges a canary into its primary rule. The primary's settings apply to both backends, so a
/// canary with different restrictions is ignored.
fn combine(primary: &Rule, canary: &Rule) -> Option<Rule> {
    let is_shared =
        |check: &Arc<Check>| matches!(**check, Check::Limit(_)) || primary.checks.contains(check);
    let is_covered = (canary.access == Access::Open || canary.access == primary.access)
        && canary.checks.iter().all(is_shared);
    if !is_covered {
        return None;
    }
    let selection = canary.canary.as_ref()?;

    let primary_backend = primary.backends.first()?;
    let canary_backend = canary.backends.first()?;
    let weighted = [primary_backend, canary_backend].into_iter().zip(selection.weights);
    let backends: Vec<_> = weighted
        .map(|(backend, weight)| WeightedBackend {
            weight,
            filters: primary_backend.filters.clone(),
            ..WeightedBackend::clone(backend)
        })
        .collect();

    let is_logged = primary.route.as_ref().is_none_or(|route| route.is_logged);
    let route = Arc::new(RouteName { is_logged, ..RouteName::clone(&selection.route) });
    let selection = Canary { route, ..Canary::clone(selection) };
    Some(Rule { backends, canary: Some(Arc::new(selection)), ..primary.clone() })
}
