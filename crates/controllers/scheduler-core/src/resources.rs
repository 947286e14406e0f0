//! Resource amounts as dense vectors. Resource names are resolved once, when an object is decoded.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;

/// A resource's index in every [`Resources`].
pub(crate) type ResourceId = usize;

pub(crate) const CPU: ResourceId = 0;
pub(crate) const MEMORY: ResourceId = 1;
pub(crate) const PODS: ResourceId = 2;
const EPHEMERAL_STORAGE: ResourceId = 3;
const FIRST: [&str; 4] = ["cpu", "memory", "pods", "ephemeral-storage"];

/// Whether a resource is scored even for Pods that do not request it.
pub(crate) fn is_used_by_all(id: ResourceId) -> bool {
    matches!(id, CPU | MEMORY | EPHEMERAL_STORAGE)
}

/// Amounts by resource name: millicores for CPU, and whole units otherwise.
pub(crate) type Amounts = BTreeMap<String, i64>;

/// Reads a `ResourceList`.
pub(crate) fn amounts<'a>(list: impl IntoIterator<Item = (&'a String, &'a String)>) -> Amounts {
    let parsed = list.into_iter().filter_map(|(name, text)| {
        let quantity: Quantity = text.parse().ok()?;
        let amount = if name == "cpu" { quantity.milli_value() } else { quantity.value() };
        Some((name.clone(), amount))
    });
    parsed.collect()
}

/// Interns resource names. There are few, so none is ever removed.
pub(crate) struct ResourceNames(Vec<Arc<str>>);

impl Default for ResourceNames {
    fn default() -> Self {
        Self(FIRST.into_iter().map(Arc::from).collect())
    }
}

impl ResourceNames {
    pub(crate) fn name(&self, id: ResourceId) -> &str {
        &self.0[id]
    }

    /// The amount of the named resource in `of`.
    pub(crate) fn amount(&self, of: &Resources, name: &str) -> i64 {
        self.0.iter().position(|known| **known == *name).map_or(0, |id| of.get(id))
    }

    pub(crate) fn id(&mut self, name: &str) -> ResourceId {
        self.0.iter().position(|known| **known == *name).unwrap_or_else(|| {
            self.0.push(Arc::from(name));
            self.0.len() - 1
        })
    }

    pub(crate) fn resources(&mut self, amounts: &Amounts) -> Resources {
        let mut dense = Resources::default();
        for (name, amount) in amounts {
            *dense.at(self.id(name)) = *amount;
        }
        dense
    }
}

/// An amount per resource. Missing entries are zero.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resources(Vec<i64>);

impl Resources {
    pub(crate) fn get(&self, id: ResourceId) -> i64 {
        self.0.get(id).copied().unwrap_or(0)
    }

    fn at(&mut self, id: ResourceId) -> &mut i64 {
        if self.0.len() <= id {
            self.0.resize(id + 1, 0);
        }
        &mut self.0[id]
    }

    /// The nonzero amounts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ResourceId, i64)> + '_ {
        self.0.iter().copied().enumerate().filter(|(_, amount)| *amount != 0)
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (id, amount) in other.iter() {
            *self.at(id) = self.get(id).saturating_add(amount);
        }
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        for (id, amount) in other.iter() {
            *self.at(id) = self.get(id).saturating_sub(amount);
        }
    }
}

impl PartialEq for Resources {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}
