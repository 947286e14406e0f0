//! Converts a controller's own struct to and from a plan's soft state.

use knarr_json_core::Value;
use knarr_reconcile_core::Ctx;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The state of the key's last plan; `None` after a restart.
pub(crate) fn read<T: DeserializeOwned>(ctx: &Ctx<'_>) -> Option<T> {
    serde_json::from_str(ctx.soft_state?.as_str()?).ok()
}

pub(crate) fn encode(state: &impl Serialize) -> Value {
    serde_json::to_string(state).expect("it has a JSON form").into()
}
