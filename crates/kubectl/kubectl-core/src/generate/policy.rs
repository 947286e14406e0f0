//! `create poddisruptionbudget`, `priorityclass`, `quota` and `token`.

use alloc::format;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use super::{Generator, object};
use crate::syntax::{int_or_string, quantities, selector_object};
use crate::{Error, Result};

impl Generator<'_> {
    pub(super) fn disruption_budget(&self, name: &str) -> Result<Value> {
        let flags = self.flags;
        Error::when(!flags.has("selector"), "a selector must be specified")?;
        let (flag, field) = match (flags.has("min-available"), flags.has("max-unavailable")) {
            (true, false) => ("min-available", "minAvailable"),
            (false, true) => ("max-unavailable", "maxUnavailable"),
            (true, true) => {
                return Err("min-available and max-unavailable cannot be both specified".into());
            }
            _ => return Err("one of min-available or max-unavailable must be specified".into()),
        };

        let amount = flags.text(flag);
        let digits = amount.strip_suffix('%').unwrap_or(amount);
        let is_valid = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        Error::when(!is_valid, &format!("invalid format specified for {flag}"))?;

        let selector = selector_object(flags.text("selector"))?;
        let spec = json!({"selector": selector, field: int_or_string(amount)});
        Ok(object("policy/v1", "PodDisruptionBudget", name, json!({"spec": spec})))
    }

    pub(super) fn priority_class(&self, name: &str) -> Value {
        let flags = self.flags;
        let fields = json!({
            "value": flags.integer("value"), "globalDefault": flags.is_on("global-default"),
            "description": flags.text("description"),
            "preemptionPolicy": flags.text("preemption-policy"),
        });
        object("scheduling.k8s.io/v1", "PriorityClass", name, fields)
    }

    pub(super) fn quota(&self, name: &str) -> Result<Value> {
        let hard = quantities(self.flags.text("hard"))?;
        let scopes = self.flags.text("scopes").split(',').filter(|_| self.flags.has("scopes"));
        let scopes: Vec<&str> = scopes.collect();
        Error::when(scopes.contains(&""), "invalid resource quota scope \"\"")?;
        Ok(object("v1", "ResourceQuota", name, json!({"spec": {"hard": hard, "scopes": scopes}})))
    }

    /// The body for the `token` subresource of the named ServiceAccount.
    pub(super) fn token_request(&self) -> Result<Value> {
        let duration = self.flags.duration("duration");
        let audiences = self.flags.list("audience");

        Error::when(duration.is_negative(), "--duration must be greater than or equal to 0")?;
        let problem = "--duration cannot be expressed in units less than seconds";
        Error::when(duration.subsec_nanos() != 0, problem)?;
        let problem = "--audience must not be an empty string";
        Error::when(audiences.iter().any(|audience| audience.is_empty()), problem)?;

        let spec = json!({
            "audiences": (!audiences.is_empty()).then_some(audiences),
            "expirationSeconds": (!duration.is_zero()).then(|| duration.as_secs()),
            "boundObjectRef": self.bound_object()?,
        });
        Ok(object("authentication.k8s.io/v1", "TokenRequest", "", json!({"spec": spec})))
    }

    fn bound_object(&self) -> Result<Value> {
        let kind = self.flags.text("bound-object-kind");
        let name = self.flags.text("bound-object-name");
        let uid = self.flags.text("bound-object-uid");

        let problem = match (kind, name, uid) {
            ("", "", "") => return Ok(Value::Null),
            ("", "", _) => "--bound-object-uid can only be set if --bound-object-kind is provided",
            ("", ..) => "--bound-object-name can only be set if --bound-object-kind is provided",
            ("Node" | "Pod" | "Secret", "", _) => {
                "--bound-object-name is required if --bound-object-kind is provided"
            }
            ("Node" | "Pod" | "Secret", ..) => {
                return Ok(json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": uid}));
            }
            _ => "supported --bound-object-kind values are Node, Pod, Secret",
        };
        Err(problem.into())
    }
}
