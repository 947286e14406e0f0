//! KubeSchedulerConfiguration: profiles, extenders and Pod back-off.
//!
//! Unsupported settings are rejected with their field path.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Feature, Features};
use knarr_json_core::Value;
use serde::{Deserialize, Deserializer};

use crate::extender::Extender;
use crate::known_fields;
use crate::profile::{DEFAULT_SCHEDULER, Profile};

/// The scheduler's configuration. The default matches upstream's.
#[derive(Clone, Debug, Default)]
pub struct Configuration {
    /// The scheduling profiles; empty means the default profile.
    pub(crate) profiles: Vec<Profile>,
    /// The scheduler extenders.
    pub extenders: Vec<Extender>,
    pub(crate) backoff: Backoff,
    /// The features at the cluster's version. The file does not set them.
    pub features: Features,
}

/// The back-off between scheduling attempts, in seconds. It doubles after each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) initial: i64,
    pub(crate) max: i64,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { initial: 1, max: 10 }
    }
}

/// The part of the file that is decoded into types.
#[derive(Deserialize)]
struct File {
    extenders: Option<Vec<Extender>>,
}

impl Configuration {
    /// Parses a configuration file.
    ///
    /// # Errors
    /// If a setting is unknown or unsupported.
    pub fn read<'de>(file: impl Deserializer<'de> + Copy) -> Result<Self, String> {
        let tree = &Value::deserialize(file).map_err(|error| error.to_string())?;
        if tree["kind"] != "KubeSchedulerConfiguration" {
            return Err("not a KubeSchedulerConfiguration".to_string());
        }

        let File { extenders } = File::deserialize(file).map_err(|error| error.to_string())?;
        known_fields::check(tree)?;
        let extenders = Extender::check_all(extenders.unwrap_or_default())?;

        let mut profiles: Vec<Profile> = Vec::new();
        let none = Vec::new();
        for (index, profile) in tree["profiles"].as_array().unwrap_or(&none).iter().enumerate() {
            let path = format!("profiles[{index}]");
            let profile = Profile::read(profile, &path)?;
            if profiles.iter().any(|other| other.name == profile.name) {
                return Err(format!("{path}.schedulerName: {:?} stands twice", profile.name));
            }
            profiles.push(profile);
        }
        if profiles.is_empty() {
            profiles.push(Profile::new(DEFAULT_SCHEDULER));
        }

        let percentage = tree["percentageOfNodesToScore"].as_u64();
        let ignored = extenders.iter().flat_map(Extender::ignored_resources);
        let ignored: Vec<String> = ignored.map(ToString::to_string).collect();
        for profile in &mut profiles {
            profile.percentage_of_nodes = profile.percentage_of_nodes.or(percentage);
            if !ignored.is_empty() {
                profile.ignored_resources.clone_from(&ignored);
            }
        }

        Ok(Self { profiles, extenders, backoff: backoff(tree)?, features: Features::default() })
    }

    /// Whether a profile sets VolumeBinding's `shape` although its feature gate is disabled.
    pub fn has_ineffective_shape(&self) -> bool {
        !self.features.has(Feature::StorageCapacityScoring)
            && self.profiles.iter().any(|profile| profile.storage_shape.is_some())
    }
}

fn backoff(tree: &Value) -> Result<Backoff, String> {
    let default = Backoff::default();
    let initial = tree["podInitialBackoffSeconds"].as_i64().unwrap_or(default.initial);
    let max = tree["podMaxBackoffSeconds"].as_i64().unwrap_or(default.max);
    match (initial, max) {
        (..=0, _) => Err("podInitialBackoffSeconds: must be greater than 0".into()),
        _ if max < initial => {
            Err("podMaxBackoffSeconds: must be greater than or equal to PodInitialBackoffSeconds"
                .into())
        }
        _ => Ok(Backoff { initial, max }),
    }
}
