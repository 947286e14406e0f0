//! The backtracking search that picks devices for each request.
//!
//! Upstream's is recursive. This one keeps its choices in a list, because users control their
//! number and could overflow the stack.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::allocated::Capacities;
use crate::allocator::{
    AllocationError, Allocator, Candidate, ClaimData, RequestData, is_selectable,
};
use crate::claim::Request;
use crate::device::{Device, DeviceId, Node};
use crate::pool::{Pool, consumption};
use crate::{MAX_RESULTS, capacity};

/// The remaining step budget.
pub(crate) struct Steps<'s>(pub(crate) &'s mut u64);

/// The CEL cost that counts as one step.
const COST_OF_STEP: u64 = 100;

impl Steps<'_> {
    pub(crate) fn spend(&mut self, selectors_cost: u64) -> Result<(), AllocationError> {
        let steps = 1 + selectors_cost / COST_OF_STEP;
        let left = self.0.checked_sub(steps);
        *self.0 = left.unwrap_or_default();
        left.map(drop).ok_or(AllocationError::TooManySteps)
    }
}

/// The claim, request and device index being allocated.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    claim: usize,
    request: usize,
    /// `None` before any subrequest of the request was started.
    alternative: Option<usize>,
    device: usize,
}

/// The search's cursor in the pools. A request's devices are chosen in pool order, because
/// permutations are equivalent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    pool: usize,
    slice: usize,
    device: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    NoDevice,
    /// The claim would exceed its device limit, so other devices cannot help.
    TooMany,
}

enum Step {
    Forward(Position),
    Back(Failure),
    Done,
}

/// A backtracking point.
enum Choice {
    /// The start of a claim.
    Claim,
    Alternative {
        at: Position,
        tried: usize,
        all_too_many: bool,
    },
    /// A chosen device, with the cursor to resume at; `None` if there is no alternative.
    Device(Position, Option<Location>),
}

/// A device that was chosen for a request.
pub(crate) struct ChosenDevice<'a> {
    pub(crate) candidate: Candidate<'a>,
    pub(crate) request: usize,
    pub(crate) alternative: usize,
    /// Its consumed capacity, if the device is shared.
    pub(crate) consumed: Option<Capacities>,
    takes_counters: bool,
}

pub(crate) struct Search<'s, 'n, 'a> {
    allocator: &'s Allocator<'a>,
    node: &'s Node<'n>,
    pools: Vec<Pool<'a>>,
    claims: &'s mut [ClaimData<'a>],
    chosen: Vec<Vec<ChosenDevice<'a>>>,
    /// The claims for which each device was chosen exclusively.
    taken: BTreeMap<&'a DeviceId, BTreeSet<usize>>,
    selectable: BTreeMap<(usize, usize, usize, Location), bool>,
}

impl<'s, 'n, 'a> Search<'s, 'n, 'a> {
    pub(crate) fn new(
        allocator: &'s Allocator<'a>,
        node: &'s Node<'n>,
        pools: Vec<Pool<'a>>,
        claims: &'s mut [ClaimData<'a>],
    ) -> Self {
        let chosen = claims.iter().map(|_| Vec::new()).collect();
        Self {
            allocator,
            node,
            pools,
            claims,
            chosen,
            taken: BTreeMap::new(),
            selectable: BTreeMap::new(),
        }
    }

    /// The devices of each claim; `None` if there are not enough.
    pub(crate) fn run(
        mut self,
        steps: &mut Steps<'_>,
    ) -> Result<Option<Vec<Vec<ChosenDevice<'a>>>>, AllocationError> {
        let mut choices = Vec::new();
        let mut step = Step::Forward(Position::default());

        loop {
            steps.spend(0)?;
            step = match step {
                Step::Done => return Ok(Some(self.chosen)),
                Step::Forward(position) => self.advance(position, &mut choices, steps)?,
                Step::Back(failure) => match choices.pop() {
                    None => return Ok(None),
                    Some(choice) => self.backtrack(choice, failure, &mut choices, steps)?,
                },
            }
        }
    }

    fn advance(
        &mut self,
        position: Position,
        choices: &mut Vec<Choice>,
        steps: &mut Steps<'_>,
    ) -> Result<Step, AllocationError> {
        let Some(claim) = self.claims.get(position.claim) else { return Ok(Step::Done) };
        let Some(alternatives) = claim.requests.get(position.request) else {
            choices.push(Choice::Claim);
            return Ok(Step::Forward(Position {
                claim: position.claim + 1,
                ..Position::default()
            }));
        };
        let Some(alternative) = position.alternative else {
            // Holds until an alternative fails for another reason.
            let all_too_many = true;
            return Ok(self.try_alternative(position, 0, all_too_many, choices));
        };

        let RequestData { num_devices, all_devices, .. } = &alternatives[alternative];
        if all_devices.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Step::Back(Failure::NoDevice));
        }
        if position.device >= *num_devices {
            let next = Position {
                request: position.request + 1,
                alternative: None,
                device: 0,
                ..position
            };
            return Ok(Step::Forward(next));
        }
        let missing_devices = num_devices - position.device;
        if self.chosen[position.claim].len() + missing_devices > MAX_RESULTS {
            return Ok(Step::Back(Failure::TooMany));
        }

        let Some(all_devices) = all_devices else {
            return self.choose(position, Location::default(), choices, steps);
        };

        // With `allocationMode: All`, the device is fixed and has no substitute.
        let candidate = all_devices[position.device];
        if !self.choose_device(&position, candidate)? {
            return Ok(Step::Back(Failure::NoDevice));
        }
        choices.push(Choice::Device(position, None));
        Ok(Step::Forward(Position { device: position.device + 1, ..position }))
    }

    fn backtrack(
        &mut self,
        choice: Choice,
        failure: Failure,
        choices: &mut Vec<Choice>,
        steps: &mut Steps<'_>,
    ) -> Result<Step, AllocationError> {
        match choice {
            Choice::Claim => Ok(Step::Back(Failure::NoDevice)),
            Choice::Alternative { at: position, tried, all_too_many } => {
                let all_too_many = all_too_many && failure == Failure::TooMany;
                Ok(self.try_alternative(position, tried + 1, all_too_many, choices))
            }
            Choice::Device(position, next) => {
                self.undo_choice(position.claim);
                match (failure, next) {
                    (Failure::NoDevice, Some(next)) => self.choose(position, next, choices, steps),
                    _ => Ok(Step::Back(failure)),
                }
            }
        }
    }

    /// Starts a request's next subrequest, if there is one.
    fn try_alternative(
        &self,
        at: Position,
        next: usize,
        all_too_many: bool,
        choices: &mut Vec<Choice>,
    ) -> Step {
        if next >= self.claims[at.claim].requests[at.request].len() {
            let failure = if all_too_many { Failure::TooMany } else { Failure::NoDevice };
            return Step::Back(failure);
        }
        choices.push(Choice::Alternative { at, tried: next, all_too_many });
        Step::Forward(Position { alternative: Some(next), ..at })
    }

    /// Chooses the next suitable device.
    fn choose(
        &mut self,
        position: Position,
        mut next: Location,
        choices: &mut Vec<Choice>,
        steps: &mut Steps<'_>,
    ) -> Result<Step, AllocationError> {
        while let Some((location, candidate)) = self.next_candidate(&mut next) {
            steps.spend(0)?;
            if self.is_free(&position, &candidate)
                && self.is_selectable(&position, location, &candidate, steps)?
                && self.choose_device(&position, candidate)?
            {
                choices.push(Choice::Device(position, Some(next)));
                return Ok(Step::Forward(Position { device: position.device + 1, ..position }));
            }
        }
        Ok(Step::Back(Failure::NoDevice))
    }

    /// The next device across all pools. Advances the cursor.
    fn next_candidate(&self, next: &mut Location) -> Option<(Location, Candidate<'a>)> {
        loop {
            let pool = self.pools.get(next.pool)?;
            let Some(slice) = pool.slices.get(next.slice) else {
                *next = Location { pool: next.pool + 1, slice: 0, device: 0 };
                continue;
            };

            let location = *next;
            match slice.devices.get(location.device) {
                None => *next = Location { slice: location.slice + 1, device: 0, ..location },
                Some(device) => {
                    next.device += 1;
                    return Some((location, Candidate { device, slice, pool: location.pool }));
                }
            }
        }
    }

    fn request(&self, at: &Position) -> &RequestData<'a> {
        let requests = &self.claims[at.claim].requests;
        &requests[at.request][at.alternative.unwrap_or_default()]
    }

    /// Whether a device is not allocated exclusively. With admin access, only the same claim's
    /// other choices count.
    fn is_free(&self, at: &Position, candidate: &Candidate<'a>) -> bool {
        let id = &candidate.device.id;
        let taken = self.taken.get(id);
        match self.request(at).request.admin_access {
            true => taken.is_none_or(|claims| !claims.contains(&at.claim)),
            false => taken.is_none() && !self.allocator.allocated.has(id),
        }
    }

    fn is_selectable(
        &mut self,
        position: &Position,
        location: Location,
        candidate: &Candidate<'a>,
        steps: &mut Steps<'_>,
    ) -> Result<bool, AllocationError> {
        let key =
            (position.claim, position.request, position.alternative.unwrap_or_default(), location);
        if let Some(cached) = self.selectable.get(&key) {
            return Ok(*cached);
        }

        let claim = self.claims[position.claim].claim;
        let selectable = is_selectable(claim, self.request(position), candidate, self.node, steps)?;
        self.selectable.insert(key, selectable);
        Ok(selectable)
    }

    /// The shares of a device that were chosen.
    fn shares(&self, id: &DeviceId) -> Vec<&Capacities> {
        let chosen = self.chosen.iter().flatten();
        let of_device = chosen.filter(|chosen| chosen.candidate.device.id == *id);
        of_device.filter_map(|chosen| chosen.consumed.as_ref()).collect()
    }

    /// Whether a device has a taint that keeps a request from it, in its slice or from a rule.
    fn is_tainted(&self, device: &Device, request: &Request) -> bool {
        let id = &device.id;
        let rules = self.allocator.taint_rules.values();
        let rules = rules.filter(|rule| rule.selects(&id.pool.driver, &id.pool.pool, &id.device));

        let mut taints = device.fields.taints.iter().chain(rules.map(|rule| rule.taint()));
        taints.any(|taint| {
            taint.forbids() && !request.tolerations.iter().any(|it| it.tolerates(taint))
        })
    }

    /// Chooses a device if it is available.
    ///
    /// # Errors
    /// The request has `allocationMode: All`, and a constraint forbids this device.
    fn choose_device(
        &mut self,
        position: &Position,
        candidate: Candidate<'a>,
    ) -> Result<bool, String> {
        let device = candidate.device;
        let request = self.request(position).request;
        let fields = &device.fields;
        let features = self.allocator.features;

        let mut shares = self.shares(&device.id);
        shares.extend(self.allocator.allocated.consumed(&device.id));
        let is_shareable = fields.allow_multiple_allocations;
        let is_already_shared = is_shareable && !shares.is_empty();
        let fits = capacity::fits(request.capacities(), device, &shares, features);
        if !fits || !self.is_free(position, &candidate) || self.is_tainted(device, request) {
            return Ok(false);
        }

        // Only the first share of a device consumes its counters.
        let takes_counters = !is_already_shared && !fields.consumes_counters.is_empty();
        if takes_counters && !self.take_counters(&candidate) {
            return Ok(false);
        }

        if !self.constrain(position, &candidate) {
            if takes_counters {
                self.release_counters(&candidate);
            }
            let is_required = self.request(position).all_devices.is_some();
            return if is_required {
                Err(self.constraint_error(position, &candidate))
            } else {
                Ok(false)
            };
        }

        let consumed =
            is_shareable.then(|| capacity::consumed(request.capacities(), device, features));
        if !is_shareable {
            self.taken.entry(&device.id).or_default().insert(position.claim);
        }

        let chosen = ChosenDevice {
            candidate,
            request: position.request,
            alternative: position.alternative.unwrap_or_default(),
            consumed,
            takes_counters,
        };
        self.chosen[position.claim].push(chosen);
        Ok(true)
    }

    fn constraint_error(&self, position: &Position, candidate: &Candidate<'a>) -> String {
        let claim = self.claims[position.claim].claim;
        let request = self.request(position).request;
        format!(
            "claim {}, request {}: cannot add device {} because a claim constraint would not be \
             satisfied",
            claim.key(),
            request.name.rsplit('/').next().unwrap_or_default(),
            candidate.device.id
        )
    }

    /// Adds a device to the claim's constraints, if they allow it.
    fn constrain(&mut self, at: &Position, candidate: &Candidate<'a>) -> bool {
        let request = &*self.request(at).request.name;
        let constraints = &mut self.claims[at.claim].constraints;
        let refuses = constraints.iter_mut().position(|one| !one.add(request, candidate.device));
        if let Some(added) = refuses {
            constraints[..added].iter_mut().for_each(|one| one.remove(request));
        }
        refuses.is_none()
    }

    fn take_counters(&mut self, candidate: &Candidate<'a>) -> bool {
        let counters = &mut self.pools[candidate.pool].counters;
        for (counter, amount) in consumption(candidate.device) {
            if let Some(left) = counters.get_mut(&counter) {
                *left = &*left - amount;
            }
        }
        let is_enough = counters.values().all(|left| left.signum() >= 0);
        if !is_enough {
            self.release_counters(candidate);
        }
        is_enough
    }

    fn release_counters(&mut self, candidate: &Candidate<'a>) {
        for (counter, amount) in consumption(candidate.device) {
            if let Some(left) = self.pools[candidate.pool].counters.get_mut(&counter) {
                *left = &*left + amount;
            }
        }
    }

    /// Undoes a claim's last choice.
    fn undo_choice(&mut self, claim: usize) {
        let Some(chosen) = self.chosen[claim].pop() else { return };
        let id = &chosen.candidate.device.id;
        if let Some(claims) = self.taken.get_mut(id) {
            claims.remove(&claim);
            if claims.is_empty() {
                self.taken.remove(id);
            }
        }

        if chosen.takes_counters {
            self.release_counters(&chosen.candidate);
        }

        let data = &mut self.claims[claim];
        let request = &*data.requests[chosen.request][chosen.alternative].request.name;
        data.constraints.iter_mut().for_each(|constraint| constraint.remove(request));
    }
}
