//! CEL device selectors (upstream's `cel` package): their variables and cost limit.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;

use knarr_cel_core::{
    Activation, Ast, Environment, Estimate, Extension, Key, Map, Program, Semver, Type, Value,
};
use serde::Deserialize;
use spin::Once;

use crate::device::{Attribute, Device};

/// `CELSelectorExpressionMaxCost`
const MAX_COST: u64 = 1_000_000;
/// `ResourceSliceMaxAttributesAndCapacitiesPerDevice`
const MAX_ENTRIES: u64 = 32;
const MAX_DOMAIN: u64 = 63;
const MAX_ID: u64 = 32;
const MAX_ATTRIBUTE: u64 = 64;
const DEVICE: &str = "device";

/// The CEL environment, with the variable `device`.
fn environment() -> &'static Environment {
    static ENVIRONMENT: Once<Environment> = Once::new();
    ENVIRONMENT.call_once(|| {
        let fields = [
            ("driver", "string"),
            ("allowMultipleAllocations", "bool"),
            ("attributes", "map(string, map(string, dyn))"),
            ("capacity", "map(string, map(string, kubernetes.Quantity))"),
        ];
        let fields = fields.map(|(name, ty)| (name.into(), Type::parse(ty)));

        Environment::default()
            .bindings()
            .object("kubernetes.DRADevice", fields)
            .variable(DEVICE, Type::object("kubernetes.DRADevice"))
    })
}

/// The maximum size of the value at a path, for cost estimation.
fn max_elements(path: &[Arc<str>]) -> Option<u64> {
    let (variable, steps) = path.split_first()?;
    if **variable != *DEVICE {
        return None;
    }

    // Padded, so that one `match` covers every depth.
    let steps: [&str; 3] = match steps {
        [field] => [field, "", ""],
        [field, domain] => [field, domain, ""],
        [field, domain, name] => [field, domain, name],
        _ => return None,
    };

    let is_element = |step: &str| matches!(step, "@items" | "@values");
    match steps {
        ["driver", "", ""] => Some(MAX_DOMAIN),
        ["allowMultipleAllocations", "", ""] => Some(1),
        ["attributes" | "capacity", "", ""] => Some(MAX_ENTRIES),
        ["attributes" | "capacity", "@keys", ""] => Some(MAX_DOMAIN),
        ["attributes" | "capacity", domain, ""] if is_element(domain) => Some(MAX_ENTRIES),
        ["attributes" | "capacity", domain, "@keys"] if is_element(domain) => Some(MAX_ID),
        ["attributes", domain, _] if is_element(domain) => Some(MAX_ATTRIBUTE),
        _ => None,
    }
}

/// Why an expression cannot be a selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckError {
    /// The expression is not a valid device selector.
    Invalid(String),
    /// Its estimated cost exceeds the limit.
    TooComplex,
}

/// A condition on a device.
#[derive(Debug, Deserialize)]
#[serde(from = "DeviceSelector")]
pub struct Selector {
    /// `None` for a kind of selector that this version does not know.
    pub(crate) expression: Option<Box<str>>,
    /// Compiled on first use.
    program: Once<Result<Program, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DeviceSelector {
    cel: Option<CelDeviceSelector>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CelDeviceSelector {
    expression: Box<str>,
}

impl From<DeviceSelector> for Selector {
    fn from(selector: DeviceSelector) -> Self {
        Self { expression: selector.cel.map(|cel| cel.expression), program: Once::new() }
    }
}

fn compile(expression: &str) -> Result<Ast, String> {
    let ast = environment().compile(expression);
    let ast = ast.map_err(|issues| format!("compilation failed: {issues}"))?;
    match ast.output_type() {
        Type::Bool | Type::Dyn => Ok(ast),
        other => Err(format!("must evaluate to bool or the unknown type, not {other}")),
    }
}

impl Selector {
    /// The maximum estimated cost of an expression.
    ///
    /// # Errors
    /// If the expression is invalid.
    pub fn max_cost(expression: &str) -> Result<u64, String> {
        let sizes =
            |path: &[Arc<str>], _: &Type| max_elements(path).map(|max| Estimate { min: 0, max });
        Ok(compile(expression)?.estimate(&sizes).max)
    }

    /// Whether a new expression may be used.
    ///
    /// # Errors
    /// The expression is invalid or too expensive, with upstream's message.
    pub fn check(expression: &str) -> Result<(), CheckError> {
        match Self::max_cost(expression).map_err(CheckError::Invalid)? {
            0..=MAX_COST => Ok(()),
            _ => Err(CheckError::TooComplex),
        }
    }

    /// Evaluates the selector on a device, and adds the CEL cost to `cost`.
    ///
    /// # Errors
    /// Compilation or evaluation fails, with upstream's message.
    pub(crate) fn matches(&self, device: &Device, cost: &mut u64) -> Result<bool, String> {
        let program = self.program.call_once(|| {
            let instantiation_error = |error| format!("program instantiation failed: {error}");
            compile(self.expression.as_deref().unwrap_or_default())?
                .program()
                .map_err(instantiation_error)
        });
        let program = program.as_ref().map_err(|error| format!("CEL compile error: {error}"))?;

        let runtime_error = |error: &dyn core::fmt::Display| format!("CEL runtime error: {error}");
        let variable = device.variable.call_once(|| DeviceVariable::new(device));
        let variable = variable.as_ref().map_err(|error| runtime_error(error))?;

        let evaluation = program.evaluate(variable, MAX_COST);
        *cost += evaluation.cost;
        match evaluation.result {
            Ok(Value::Bool(matches)) => Ok(matches),
            Ok(other) => {
                let ty = other.type_of();
                Err(runtime_error(&format!(
                    "CEL result of type {ty} could not be converted to bool"
                )))
            }
            Err(error) => Err(runtime_error(&error)),
        }
    }
}

/// The CEL value of a device.
#[derive(Debug)]
pub(crate) struct DeviceVariable {
    value: Value,
    /// Attributes and capacity. A missing domain reads as an empty map.
    domains: [Value; 2],
}

impl DeviceVariable {
    fn new(device: &Device) -> Result<Self, String> {
        let driver = &*device.id.pool.driver;
        let mut attributes = Map::new();
        for (name, attribute) in &device.fields.attributes {
            let value =
                value_of(attribute).map_err(|error| format!("attribute {name}: {error}"))?;
            insert(&mut attributes, driver, name, value);
        }

        let mut capacity = Map::new();
        for (name, amount) in &device.fields.capacity {
            let value = Extension::Quantity(amount.value.clone());
            insert(&mut capacity, driver, name, value.into());
        }

        let domains = [attributes.into(), capacity.into()];
        let [attributes, capacity] = domains.clone();
        let fields: [(&str, Value); 4] = [
            ("driver", driver.into()),
            ("allowMultipleAllocations", device.fields.allow_multiple_allocations.into()),
            ("attributes", attributes),
            ("capacity", capacity),
        ];
        let value = fields.into_iter().map(|(name, value)| (Key::from(name), value));
        Ok(Self { value: value.collect::<Map>().into(), domains })
    }
}

/// Inserts a value under its name's domain, which defaults to the driver's.
fn insert(into: &mut Map, driver: &str, name: &str, value: Value) {
    let (domain, id) = name.split_once('/').unwrap_or((driver, name));
    let domain = into.entry(domain.into()).or_insert_with(|| Map::new().into());
    if let Value::Map(ids) = domain {
        Arc::make_mut(ids).insert(id.into(), value);
    }
}

fn value_of(attribute: &Attribute) -> Result<Value, String> {
    Ok(match attribute {
        Attribute::Int(value) => (*value).into(),
        Attribute::Bool(value) => (*value).into(),
        Attribute::String(text) => (**text).into(),
        Attribute::Version(text) => {
            let version = Semver::parse(text);
            let version = version.map_err(|why| format!("parse semantic version: {why}"))?;
            Extension::Semver(version).into()
        }
        Attribute::Unsupported => return Err("unsupported attribute value".to_string()),
    })
}

impl Activation for DeviceVariable {
    fn resolve(&self, name: &str) -> Option<Result<Value, knarr_cel_core::Error>> {
        (name == DEVICE).then(|| Ok(self.value.clone()))
    }

    fn default_entry(&self, map: &Value) -> Option<Value> {
        let Value::Map(map) = map else { return None };
        let is_it = |domain: &Value| matches!(domain, Value::Map(own) if Arc::ptr_eq(own, map));
        self.domains.iter().any(is_it).then(|| Map::new().into())
    }
}
