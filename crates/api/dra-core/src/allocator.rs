//! The structured allocator: the first combination of devices that satisfies all claims.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Features;
use knarr_json_core::Value;

use crate::allocated::AllocatedState;
use crate::claim::{DeviceClass, Request, ResourceClaim};
use crate::constraint::Constraint;
use crate::device::{Device, Node, NodeSelection, ResourceSlice};
use crate::pool::{Pool, PoolState, gather_pools};
use crate::result::allocation;
use crate::search::{Search, Steps};
use crate::slices::ResourceSlices;
use crate::taint_rule::DeviceTaintRules;
use crate::{MAX_RESULTS, capacity};

/// DeviceClasses by their names.
pub type Classes = BTreeMap<Box<str>, DeviceClass>;

/// Why nothing was allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocationError {
    /// The node lacks some of the required devices.
    NotFound,
    /// The node's pools cannot be used.
    Node(String),
    /// Allocation fails on every node until claims, classes or slices change.
    Fatal(String),
    /// There are too many combinations.
    TooManySteps,
}

impl From<String> for AllocationError {
    fn from(why: String) -> Self {
        Self::Fatal(why)
    }
}

/// Allocates devices, given the existing allocations.
#[derive(Clone, Copy)]
pub struct Allocator<'a> {
    /// The devices that drivers publish.
    pub slices: &'a ResourceSlices,
    /// The existing allocations.
    pub allocated: &'a AllocatedState,
    /// The DeviceClasses.
    pub classes: &'a Classes,
    /// The taints that devices have besides those in their slices.
    pub taint_rules: &'a DeviceTaintRules,
    /// The cluster's features.
    pub features: Features,
}

/// A device that may be chosen.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) device: &'a Device,
    pub(crate) slice: &'a ResourceSlice,
    /// The index of its pool.
    pub(crate) pool: usize,
}

/// A request or subrequest, with the data computed before the search.
pub(crate) struct RequestData<'a> {
    pub(crate) request: &'a Request,
    pub(crate) class: &'a DeviceClass,
    pub(crate) num_devices: usize,
    /// With `allocationMode: All`, the devices that must be allocated.
    pub(crate) all_devices: Option<Vec<Candidate<'a>>>,
}

/// A claim, with the alternatives of each of its requests.
pub(crate) struct ClaimData<'a> {
    pub(crate) claim: &'a ResourceClaim,
    pub(crate) requests: Vec<Vec<RequestData<'a>>>,
    pub(crate) constraints: Vec<Constraint<'a>>,
}

impl<'a> Allocator<'a> {
    /// The `status.allocation` of each claim, if the node can satisfy all. `steps` is the remaining
    /// search budget in devices; `share_id` generates a uid for each device share.
    ///
    /// # Errors
    /// If no allocation is possible.
    pub fn allocate(
        &self,
        node: &Node<'_>,
        claims: &[&'a ResourceClaim],
        steps: &mut u64,
        share_id: &mut dyn FnMut() -> String,
    ) -> Result<Vec<Value>, AllocationError> {
        let pools = gather_pools(self.slices, node, self.allocated);
        let mut steps = Steps(steps);
        let data = claims.iter().map(|claim| self.prepare_claim(claim, &pools, node, &mut steps));
        let mut data = data.collect::<Result<Vec<ClaimData<'a>>, AllocationError>>()?;

        let has_invalid = pools.iter().any(|pool| pool.state == PoolState::Invalid);
        let search = Search::new(self, node, pools, &mut data);
        let chosen = match search.run(&mut steps)? {
            Some(chosen) => chosen,
            None if has_invalid => {
                let message = "invalid resource pools were encountered";
                return Err(AllocationError::Node(message.into()));
            }
            None => return Err(AllocationError::NotFound),
        };

        let results = data.iter().zip(&chosen);
        Ok(results.map(|(claim, chosen)| allocation(claim, chosen, node, share_id)).collect())
    }

    fn prepare_claim(
        &self,
        claim: &'a ResourceClaim,
        pools: &[Pool<'a>],
        node: &Node<'_>,
        steps: &mut Steps<'_>,
    ) -> Result<ClaimData<'a>, AllocationError> {
        let mut requests = Vec::new();
        for request in &claim.devices.requests {
            let name = &request.name;
            if request.alternatives.is_empty() {
                let claim = claim.key();
                return Err(format!("claim {claim}, request {name}: unknown request type").into());
            }

            let mut alternatives = Vec::new();
            for alternative in &request.alternatives {
                alternatives.push(self.prepare_request(
                    (claim, alternative),
                    pools,
                    node,
                    steps,
                )?);
            }
            requests.push(alternatives);
        }

        check_device_count(claim, &requests)?;

        let mut constraints = Vec::new();
        for (index, fields) in claim.devices.constraints.iter().enumerate() {
            let Some(constraint) = Constraint::new(fields) else {
                let problem = "empty constraint (unsupported constraint type?)";
                return Err(format!("claim {}, constraint #{index}: {problem}", claim.key()).into());
            };
            constraints.push(constraint);
        }

        Ok(ClaimData { claim, requests, constraints })
    }

    fn prepare_request(
        &self,
        (claim, request): (&ResourceClaim, &'a Request),
        pools: &[Pool<'a>],
        node: &Node<'_>,
        steps: &mut Steps<'_>,
    ) -> Result<RequestData<'a>, AllocationError> {
        let short_name = request.name.rsplit('/').next().unwrap_or_default();
        let context = || format!("claim {}, request {short_name}", claim.key());
        if let Some(index) =
            request.selectors.iter().position(|selector| selector.expression.is_none())
        {
            let problem = "CEL expression empty (unsupported selector type?)";
            return Err(format!("{}, selector #{index}: {problem}", context()).into());
        }

        let class_name = &*request.device_class_name;
        let Some(class) = self.classes.get(class_name) else {
            return Err(format!("{}: {}", context(), describe_missing_class(class_name)).into());
        };

        let mut data = RequestData { request, class, num_devices: 0, all_devices: None };
        match &*request.allocation_mode {
            "ExactCount" => data.num_devices = usize::try_from(request.count).unwrap_or_default(),
            "All" => {
                check_pools_are_ready(pools)
                    .map_err(|problem| format!("{}: {problem}", context()))?;

                let devices = self.all_devices((claim, &data), pools, node, steps)?;
                data.num_devices = devices.len();
                data.all_devices = Some(devices);
            }
            mode => return Err(format!("{}: unsupported count mode {mode}", context()).into()),
        }
        Ok(data)
    }

    /// The devices that match a request with `allocationMode: All`.
    fn all_devices(
        &self,
        (claim, data): (&ResourceClaim, &RequestData<'a>),
        pools: &[Pool<'a>],
        node: &Node<'_>,
        steps: &mut Steps<'_>,
    ) -> Result<Vec<Candidate<'a>>, AllocationError> {
        let mut candidates = Vec::new();
        for (pool_index, pool) in pools.iter().enumerate() {
            for &slice in &pool.slices {
                for device in &slice.devices {
                    let candidate = Candidate { device, slice, pool: pool_index };
                    let consumed: Vec<_> =
                        self.allocated.consumed(&device.id).into_iter().collect();
                    if is_selectable(claim, data, &candidate, node, steps)?
                        && capacity::fits(
                            data.request.capacities(),
                            device,
                            &consumed,
                            self.features,
                        )
                    {
                        candidates.push(candidate);
                    }
                }
            }
        }
        Ok(candidates)
    }
}

/// Fails if even the smallest alternatives of a claim's requests need too many devices.
fn check_device_count(
    claim: &ResourceClaim,
    requests: &[Vec<RequestData<'_>>],
) -> Result<(), String> {
    let mut count: usize = 0;
    for alternatives in requests {
        let min_devices = alternatives.iter().map(|request| request.num_devices).min();
        count = count.saturating_add(min_devices.unwrap_or_default());
    }

    if count > MAX_RESULTS {
        return Err(format!(
            "claim {}: number of requested devices {count} exceeds the claim limit of \
             {MAX_RESULTS}",
            claim.key()
        ));
    }
    Ok(())
}

fn describe_missing_class(name: &str) -> String {
    if name.is_empty() {
        return "missing device class name (unsupported request type?)".into();
    }
    format!(
        "could not retrieve device class {name}: deviceclass.resource.k8s.io {name:?} not found"
    )
}

/// The set of all devices is known only if every pool is complete and valid.
fn check_pools_are_ready(pools: &[Pool<'_>]) -> Result<(), String> {
    let Some(pool) = pools.iter().find(|pool| pool.state != PoolState::Ready) else {
        return Ok(());
    };
    let state = match pool.state {
        PoolState::Invalid => "invalid",
        _ => "being updated",
    };
    Err(format!("asks for all devices, but resource pool {} is currently {state}", pool.id))
}

/// Whether a device matches the request's and the class's selectors, and the node can access it.
pub(crate) fn is_selectable(
    claim: &ResourceClaim,
    data: &RequestData<'_>,
    candidate: &Candidate<'_>,
    node: &Node<'_>,
    steps: &mut Steps<'_>,
) -> Result<bool, AllocationError> {
    let Candidate { device, slice, .. } = candidate;
    for (is_class, selectors) in [(true, &data.class.selectors), (false, &data.request.selectors)] {
        for (index, selector) in selectors.iter().enumerate() {
            let mut cost = 0;
            let matches = selector.matches(device, &mut cost);
            steps.spend(cost)?;

            let matches = matches.map_err(|error| match is_class {
                true => format!("class {}: selector #{index}: {error}", data.class.name),
                false => format!("claim {}: selector #{index}: {error}", claim.key()),
            });
            if !matches? {
                return Ok(false);
            }
        }
    }

    let is_per_device = matches!(slice.nodes, NodeSelection::PerDevice);
    Ok(!is_per_device || device.nodes.matches(node))
}
