//! Constraints between the devices of a claim.

use alloc::vec::Vec;

use crate::claim::ConstraintFields;
use crate::device::{Attribute, Device};

/// A constraint, with the attribute values of the devices chosen so far.
pub(crate) struct Constraint<'a> {
    fields: &'a ConstraintFields,
    /// The attributes, in the order in which the devices were chosen.
    chosen: Vec<&'a Attribute>,
}

/// Looks up an attribute by its qualified name. A device may omit its driver's domain.
fn lookup<'a>(device: &'a Device, name: &str) -> Option<&'a Attribute> {
    let attributes = &device.fields.attributes;
    let short = || {
        let (domain, id) = name.split_once('/')?;
        attributes.get(id).filter(|_| *domain == *device.id.pool.driver)
    };
    attributes.get(name).or_else(short)
}

impl<'a> Constraint<'a> {
    /// `None` for a kind of constraint that this version does not know.
    pub(crate) fn new(fields: &'a ConstraintFields) -> Option<Self> {
        let is_known = fields.match_attribute.is_some() || fields.distinct_attribute.is_some();
        is_known.then(|| Self { fields, chosen: Vec::new() })
    }

    /// Whether it applies to a request, by its own name or by its parent's.
    fn applies_to(&self, request: &str) -> bool {
        let base = request.split_once('/').map_or(request, |(base, _)| base);
        let mut requests = self.fields.requests.iter();
        self.fields.requests.is_empty()
            || requests.any(|name| **name == *request || **name == *base)
    }

    /// Adds a device if it satisfies the constraint.
    pub(crate) fn add(&mut self, request: &str, device: &'a Device) -> bool {
        if !self.applies_to(request) {
            return true;
        }

        let (name, must_match) = match &self.fields.match_attribute {
            Some(name) => (Some(name), true),
            None => (self.fields.distinct_attribute.as_ref(), false),
        };
        let Some(attribute) = name.and_then(|name| lookup(device, name)) else { return false };

        let is_comparable = *attribute != Attribute::Unsupported || self.chosen.is_empty();
        let is_satisfied = if must_match {
            self.chosen.iter().all(|other| *other == attribute)
        } else {
            !self.chosen.contains(&attribute)
        };

        let fits = is_comparable && is_satisfied;
        if fits {
            self.chosen.push(attribute);
        }
        fits
    }

    /// Removes the device that was added last.
    pub(crate) fn remove(&mut self, request: &str) {
        if self.applies_to(request) {
            self.chosen.pop();
        }
    }
}
