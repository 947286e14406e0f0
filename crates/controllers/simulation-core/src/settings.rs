//! The settings of a server that decide what a change does. The server publishes them at
//! [`SETTINGS_PATH`], so that a simulation can behave as it does.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::RangeInclusive;
use core::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_api_core::{Feature, Features};
use knarr_apiserver_core::bootstrap::AddOn;
use knarr_apiserver_core::{
    Config as ServerConfig, ExternalIps, PodSecurity, choose_plugins, toggled_plugins,
};
use knarr_controllers_core::selection::is_enabled;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Config as ControllersConfig;
use knarr_scheduler_core::{Configuration, DEFAULT_SCHEDULER};
use serde::{Deserialize, Serialize};

/// The API server's path of the [`Settings`].
pub const SETTINGS_PATH: &str = "/settings";

/// A server's settings. An absent field has the default of its flag.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    feature_gates: BTreeMap<String, bool>,
    enabled_admission_plugins: Vec<String>,
    disabled_admission_plugins: Vec<String>,
    /// A `PodSecurityConfiguration`.
    pod_security: Option<Value>,
    node_ports: Option<RangeInclusive<u16>>,
    gateway_ports: Option<Vec<u16>>,
    external_ip_ranges: Vec<String>,
    pod_ranges: Vec<String>,
    virtual_ip: Option<IpAddr>,
    is_local_storage_disabled: bool,
    controllers: Vec<String>,
    node_monitor_grace_seconds: Option<u64>,
    keep_deleted_volumes: Option<bool>,
    kept_volume_seconds: Option<u64>,
    scheduler_profiles: Vec<Value>,
    /// Whether the scheduler asks extenders. Their addresses and keys are not published.
    pub has_scheduler_extenders: bool,
}

impl Settings {
    /// `scheduler` is the `KubeSchedulerConfiguration`, or null.
    pub fn of(server: &ServerConfig, controllers: &ControllersConfig, scheduler: &Value) -> Self {
        let (features, defaults) = (server.features, Features::of(server.features.version()));
        let gates = Feature::GATES.iter().filter(|(_, it)| features.has(*it) != defaults.has(*it));
        let (enabled, disabled) = toggled_plugins(server.plugins);
        let texts = |ranges: &[Cidr]| ranges.iter().map(ToString::to_string).collect();
        let list = |field: &str| scheduler[field].as_array().cloned().unwrap_or_default();

        Self {
            feature_gates: gates.map(|(name, it)| ((*name).into(), features.has(*it))).collect(),
            enabled_admission_plugins: enabled,
            disabled_admission_plugins: disabled,
            pod_security: Some(server.pod_security.to_configuration()),
            node_ports: Some(server.node_ports.clone()),
            gateway_ports: Some(server.gateway_ports.clone()),
            external_ip_ranges: texts(&server.external_ips.allowed),
            pod_ranges: texts(&server.external_ips.cluster_cidrs),
            virtual_ip: server.external_ips.virtual_ip,
            is_local_storage_disabled: !server.serves_local_storage(),
            controllers: controllers.controllers.clone(),
            node_monitor_grace_seconds: controllers
                .node_monitor_grace_period
                .map(|it| it.as_secs()),
            keep_deleted_volumes: controllers.keep_deleted_volumes,
            kept_volume_seconds: controllers.kept_volume_retention.map(|it| it.as_secs()),
            scheduler_profiles: list("profiles"),
            has_scheduler_extenders: !list("extenders").is_empty(),
        }
    }

    /// Applies the feature gates to the defaults of a version.
    ///
    /// # Errors
    /// A gate is unknown.
    pub fn features(&self, defaults: Features) -> Result<Features, String> {
        self.feature_gates.iter().try_fold(defaults, |features, (name, is_on)| {
            let gate = Feature::of_gate(name).ok_or(format!("feature gate {name:?} is unknown"))?;
            Ok(features.with(gate, *is_on))
        })
    }

    /// Configures an API server. `skipped` are further admission plugins to disable.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn configure_server(
        &self,
        config: &mut ServerConfig,
        skipped: &[String],
    ) -> Result<(), String> {
        let ranges = |texts: &[String]| {
            let range = |text: &String| text.parse().map_err(|_| format!("{text:?} is no CIDR"));
            texts.iter().map(range).collect::<Result<Vec<Cidr>, String>>()
        };
        config.external_ips = ExternalIps {
            allowed: ranges(&self.external_ip_ranges)?,
            cluster_cidrs: ranges(&self.pod_ranges)?,
            virtual_ip: self.virtual_ip,
        };

        let disabled = [&self.disabled_admission_plugins, skipped].concat();
        config.plugins = choose_plugins(&self.enabled_admission_plugins, &disabled)?;
        if let Some(configuration) = &self.pod_security {
            config.pod_security = PodSecurity::read(configuration)?;
        }
        if let Some(ports) = &self.node_ports {
            config.node_ports = ports.clone();
        }
        if let Some(ports) = &self.gateway_ports {
            config.gateway_ports.clone_from(ports);
        }
        config.disabled.extend(self.is_local_storage_disabled.then_some(AddOn::LocalStorage));
        Ok(())
    }

    /// Whether the server's `--controllers` enables a controller.
    pub fn runs_controller(&self, name: &str) -> bool {
        is_enabled(name, &self.controllers)
    }

    /// Configures the controllers. Of those that `config` names, the server's stay.
    pub fn configure_controllers(&self, config: &mut ControllersConfig) {
        config.controllers.retain(|name| self.runs_controller(name));
        // An empty list would enable all.
        config.controllers.push(String::new());
        config.node_monitor_grace_period = self.node_monitor_grace_seconds.map(Duration::from_secs);
        config.keep_deleted_volumes = self.keep_deleted_volumes;
        config.kept_volume_retention = self.kept_volume_seconds.map(Duration::from_secs);
    }

    /// The scheduler's configuration, without extenders.
    ///
    /// # Errors
    /// A profile is invalid.
    pub fn scheduler(&self, features: Features) -> Result<Configuration, String> {
        let file =
            json!({"kind": "KubeSchedulerConfiguration", "profiles": self.scheduler_profiles});
        let mut configuration = Configuration::read(&file)?;
        configuration.features = features;
        Ok(configuration)
    }

    /// Whether the server's scheduler places the Pods with this `schedulerName`.
    pub fn has_scheduler(&self, name: &str) -> bool {
        let names = self.scheduler_profiles.iter().map(|it| it["schedulerName"].as_str());
        let default = self.scheduler_profiles.is_empty().then_some(None);
        names.chain(default).any(|it| it.unwrap_or(DEFAULT_SCHEDULER) == name)
    }
}
