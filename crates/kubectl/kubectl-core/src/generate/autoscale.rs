//! `kubectl autoscale`: an `autoscaling/v2` HorizontalPodAutoscaler for a scalable object.

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Value, json};

use super::{Generator, object};
use crate::resource::Target;
use crate::{Error, Result};

impl Generator<'_> {
    /// The HorizontalPodAutoscaler of an object whose resource has the `scale` subresource.
    pub fn autoscale(&self, target: &Target<'_>) -> Result<Value> {
        let flags = self.flags;
        let resource = target.resource;
        let min = flags.integer("min");
        let max = flags.integer("max");

        let problem = format!("--max=MAXPODS is required and must be at least 1, max: {max}");
        Error::when(max < 1, &problem)?;
        let problem = "--max=MAXPODS must be larger or equal to --min=MINPODS";
        Error::when(max < min, &format!("{problem}, max: {max}, min: {min}"))?;

        let metrics = self.metrics()?;
        if !resource.subresources.iter().any(|name| name == "scale") {
            let kind = &resource.kind;
            let plural = &resource.plural;
            return Err(format!(
                "cannot autoscale a {kind}: could not find scale subresource for {}/{}, \
                 Resource={plural} in discovery information",
                resource.group, resource.version
            )
            .into());
        }

        let reference = json!({
            "apiVersion": resource.api_version(), "kind": resource.kind, "name": target.name,
        });
        let spec = json!({
            "scaleTargetRef": reference, "minReplicas": (min > 0).then_some(min),
            "maxReplicas": max, "metrics": metrics,
        });

        let name = if flags.has("name") { flags.text("name") } else { &target.name };
        self.finish(object(
            "autoscaling/v2",
            "HorizontalPodAutoscaler",
            name,
            json!({"spec": spec}),
        ))
    }

    fn metrics(&self) -> Result<Vec<Value>> {
        let percent = self.flags.integer("cpu-percent");
        let problem = "--cpu-percent and --cpu are mutually exclusive";
        Error::when(percent > 0 && self.flags.has("cpu"), problem)?;
        let cpu =
            if percent > 0 { format!("{percent}%") } else { self.flags.text("cpu").to_string() };
        let targets = [("cpu", cpu.as_str(), "m"), ("memory", self.flags.text("memory"), "Mi")];
        let given = targets.into_iter().filter(|(_, amount, _)| !amount.is_empty());
        given.map(|(resource, amount, unit)| metric(resource, amount.trim(), unit)).collect()
    }
}

/// A percentage, a quantity, or a number of `unit`.
fn metric(resource: &str, amount: &str, unit: &str) -> Result<Value> {
    let target = if let Some(number) = amount.strip_suffix('%') {
        let percent = number.parse::<i32>().ok().filter(|percent| *percent >= 0);
        let percent = percent.ok_or_else(|| format!("invalid percentage value: {number}"))?;
        json!({"type": "Utilization", "averageUtilization": percent})
    } else {
        let text =
            amount.parse::<f64>().map_or_else(|_| amount.to_string(), |it| format!("{it}{unit}"));
        let invalid = |_| format!("invalid resource {resource} value: {amount}");
        let quantity = text.parse::<Quantity>().map_err(invalid)?;
        json!({"type": "AverageValue", "averageValue": quantity.to_string()})
    };
    Ok(json!({"type": "Resource", "resource": {"name": resource, "target": target}}))
}
