//! Parses the defaulting rules in `data/defaults.txt` once, and applies them to objects.
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use knarr_api_core::{Feature, Features};
use knarr_json_core::{Map, Value};

use crate::table::{BUILTIN, Presence, Schema, Shape, Text, TypeId, rows};

mod computed;

const DEFAULTS: &str = include_str!("../data/defaults.txt");

/// The defaulting rules, by type.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules {
    by_type: BTreeMap<TypeId, Vec<Rule>>,
    /// By type: whether it or a nested type has defaults.
    reach: Vec<bool>,
}

#[derive(Clone, Debug)]
enum Rule {
    Call(fn(&mut Map)),
    Assign(Assign),
    /// A `default=` of the type table.
    Field(Text, Value, Zero),
}

#[derive(Clone, Debug)]
struct Assign {
    target: Path,
    operation: Operation,
    conditions: Vec<Condition>,
    zero: Zero,
}

#[derive(Clone, Debug)]
enum Operation {
    Set(Source),
    Force(Source),
    Fill(Path),
    Delete,
}

#[derive(Clone, Debug)]
enum Source {
    Json(Value),
    Copy(Path),
}

/// Whether a zero value counts as unset, as it does for Go fields that are not pointers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zero {
    IsNothing,
    IsValue,
    /// An explicit null counts as unset too.
    NullToo,
}

#[derive(Clone, Debug)]
struct Path {
    /// Whether the path is relative to the list element that the rule's target has reached.
    relative: bool,
    steps: Vec<Step>,
}

#[derive(Clone, Debug)]
enum Step {
    Key(&'static str),
    Each,
}

#[derive(Clone, Debug)]
struct Condition {
    path: Path,
    test: Test,
}

#[derive(Clone, Debug)]
enum Test {
    Set,
    Unset,
    Is(Value),
    IsNot(Value),
    In(Vec<Value>),
}

impl Rules {
    /// Parses the built-in rules; `schema` holds the types they name.
    pub(crate) fn builtin(schema: &Schema, features: Features) -> Rules {
        let mut by_type: BTreeMap<TypeId, Vec<Rule>> = BTreeMap::new();
        let mut package = "";
        let mut id = TypeId::builtin(0);

        for line in rows(DEFAULTS, schema.version()).map(|row| row.text) {
            if let Some(name) = line.strip_prefix("package ") {
                package = name;
            } else if let Some(name) = line.strip_prefix("type ") {
                let name = format!("{package}.{name}");
                id = schema.type_id(&name).expect("defaults name types of the table");
            } else if let Some(rule) = line.strip_prefix(' ').and_then(|it| in_effect(it, features))
            {
                by_type.entry(id).or_default().push(parse_rule(rule, schema, id));
            }
        }

        for id in schema.type_ids() {
            let fields = field_rules(schema, id);
            if !fields.is_empty() {
                by_type.entry(id).or_default().extend(fields);
            }
        }

        let reach = types_reaching_defaults(schema, &by_type);
        Rules { by_type, reach }
    }

    /// The defaults of a custom type.
    pub(crate) fn declare(&mut self, id: TypeId, defaults: Vec<(Text, Value)>) {
        let rule = |(name, value)| Rule::Field(name, value, Zero::NullToo);
        self.by_type.insert(id, defaults.into_iter().map(rule).collect());
    }

    /// Whether defaulting this type can change anything.
    pub(crate) fn reaches(&self, id: TypeId) -> bool {
        id.table != BUILTIN || self.reach.get(id.index as usize).is_some_and(|reaches| *reaches)
    }

    /// Applies the rules of one type, not those of nested ones. Returns the bytes of JSON that a
    /// CRD's defaults added.
    pub(crate) fn apply(&self, id: TypeId, object: &mut Map) -> usize {
        let mut added_bytes = 0;
        for rule in self.by_type.get(&id).into_iter().flatten() {
            match rule {
                Rule::Call(function) => function(object),
                Rule::Assign(assign) => assign.apply(object),
                Rule::Field(name, value, zero) if is_nothing(object.get(name), *zero) => {
                    object.insert(&**name, value.clone());
                    if id.table != BUILTIN {
                        added_bytes += r#""":,"#.len() + name.len() + value.to_string().len();
                    }
                }
                Rule::Field(..) => {}
            }
        }
        added_bytes
    }
}

/// A rule without its `unless GATE`; `None` if that gate is enabled.
fn in_effect(line: &'static str, features: Features) -> Option<&'static str> {
    let Some((rule, gate)) = line.split_once(" unless ") else { return Some(line) };
    let gate = Feature::of_gate(gate).expect("defaults name switchable gates");
    (!features.has(gate)).then_some(rule)
}

fn types_reaching_defaults(schema: &Schema, by_type: &BTreeMap<TypeId, Vec<Rule>>) -> Vec<bool> {
    let mut reach: Vec<bool> = schema.type_ids().map(|id| by_type.contains_key(&id)).collect();
    loop {
        let mut changed = false;
        for id in schema.type_ids().filter(|id| !by_type.contains_key(id)) {
            let def = schema.get(id);
            let has_defaults = def.fields.iter().any(|field| {
                field.go() == Some(RESOURCE_LIST)
                    || inner_type(&field.shape).is_some_and(|inner| reach[inner.index as usize])
            });
            if has_defaults && !reach[id.index as usize] {
                reach[id.index as usize] = true;
                changed = true;
            }
        }

        if !changed {
            return reach;
        }
    }
}

/// Go's type whose quantities are rounded up to thousandths when defaulted.
pub(crate) const RESOURCE_LIST: &str = "v1.ResourceList";

/// The innermost element type of lists and maps.
pub(crate) fn inner_type(shape: &Shape) -> Option<TypeId> {
    match shape {
        Shape::Ref(id) => Some(*id),
        Shape::List(inner) | Shape::Map(inner) => inner_type(inner),
        _ => None,
    }
}

fn field_rules(schema: &Schema, id: TypeId) -> Vec<Rule> {
    let rule = |field: &crate::Field| {
        let value = json(field.extra.as_ref()?.default.as_deref()?);
        let zero = zero_of(field.presence);
        let useless = zero == Zero::IsNothing && is_nothing(Some(&value), zero);
        (!useless).then_some(Rule::Field(field.name.clone(), value, zero))
    };
    let fields = schema.get(id).fields.iter();
    fields.filter(|field| !crate::decode::is_gated_off(field)).filter_map(rule).collect()
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("defaults hold JSON")
}

fn zero_of(presence: Presence) -> Zero {
    match presence {
        Presence::Pointer | Presence::Nullable => Zero::IsValue,
        _ => Zero::IsNothing,
    }
}

fn parse_rule(line: &'static str, schema: &Schema, id: TypeId) -> Rule {
    if let Some(name) = line.strip_prefix("call ") {
        return Rule::Call(computed::function(name).expect("defaults call known functions"));
    }

    let (action, conditions) = line.split_once(" if ").unwrap_or((line, ""));
    let conditions = conditions.split(" and ").filter(|c| !c.is_empty());
    let (target, operation) = if let Some(target) = action.strip_suffix(" delete") {
        (target, Operation::Delete)
    } else if let Some((target, source)) = action.split_once(" := ") {
        (target, Operation::Force(parse_source(source)))
    } else if let Some((target, source)) = action.split_once(" += ") {
        (target, Operation::Fill(parse_path(source.trim_start_matches('@'))))
    } else {
        let (target, source) = action.split_once(" = ").expect("a rule has an operator");
        (target, Operation::Set(parse_source(source)))
    };

    let (target, if_absent) = target.strip_suffix('?').map_or((target, false), |t| (t, true));
    let target = parse_path(target);
    let zero = if if_absent { Zero::IsValue } else { schema.zero_at(id, &target) };
    let conditions = conditions.map(parse_condition).collect();
    Rule::Assign(Assign { target, operation, conditions, zero })
}

fn parse_source(text: &'static str) -> Source {
    match text.strip_prefix('@') {
        Some(path) => Source::Copy(parse_path(path)),
        None => Source::Json(json(text)),
    }
}

fn parse_condition(text: &'static str) -> Condition {
    let (path, test) = text.split_once(' ').expect("a condition has a test");
    let test = match test.split_once(' ') {
        None if test == "set" => Test::Set,
        Some(("==", value)) => Test::Is(json(value)),
        Some(("!=", value)) => Test::IsNot(json(value)),
        Some(("in", values)) => Test::In(serde_json::from_str(values).expect("in takes a list")),
        _ => Test::Unset,
    };
    Condition { path: parse_path(path), test }
}

fn parse_path(text: &'static str) -> Path {
    let (relative, text) = text.strip_prefix('.').map_or((false, text), |rest| (true, rest));
    let (plain, quoted) = text.split_once(".\"").unwrap_or((text, ""));

    let mut steps = Vec::new();
    for step in plain.split('.') {
        steps.push(Step::Key(step.trim_end_matches("[]")));
        if step.ends_with("[]") {
            steps.push(Step::Each);
        }
    }
    if !quoted.is_empty() {
        steps.push(Step::Key(quoted.trim_end_matches('"')));
    }
    Path { relative, steps }
}

impl Schema {
    /// Whether a zero value counts as unset at a path. Panics on a path that the table lacks.
    fn zero_at(&self, id: TypeId, path: &Path) -> Zero {
        let mut shape = Shape::Ref(id);
        let mut zero = Zero::IsValue;

        for step in &path.steps {
            shape = match (step, shape) {
                (Step::Key(key), Shape::Ref(id)) => {
                    let field = self.get(id).field(key).expect("defaults name known fields");
                    zero = zero_of(field.presence);
                    field.shape.clone()
                }
                (Step::Key(_), Shape::Map(inner)) | (Step::Each, Shape::List(inner)) => *inner,
                _ => panic!("a step of a default path does not fit its type"),
            };
        }
        zero
    }
}

impl Assign {
    fn apply(&self, object: &mut Map) {
        let (list_steps, field_steps) =
            match self.target.steps.iter().rposition(|s| matches!(s, Step::Each)) {
                Some(last_each) => self.target.steps.split_at(last_each + 1),
                None => (&[][..], &self.target.steps[..]),
            };

        if list_steps.is_empty() {
            if self.conditions.iter().all(|c| c.holds(object, object)) {
                let source = self.source(object, object);
                self.write(field_steps, object, source);
            }
            return;
        }

        // Absolute conditions are checked on the object, and relative ones on each element.
        let mut absolute = self.conditions.iter().filter(|c| !c.path.relative);
        if !absolute.all(|c| c.holds(object, object)) {
            return;
        }
        for_each(list_steps, object, &mut |element| {
            let mut relative = self.conditions.iter().filter(|c| c.path.relative);
            if relative.all(|c| c.holds(element, element)) {
                let source = self.source(element, element);
                self.write(field_steps, element, source);
            }
        });
    }

    fn source(&self, root: &Map, element: &Map) -> Option<Value> {
        match &self.operation {
            Operation::Set(Source::Json(value)) | Operation::Force(Source::Json(value)) => {
                Some(value.clone())
            }
            Operation::Set(Source::Copy(path))
            | Operation::Force(Source::Copy(path))
            | Operation::Fill(path) => path.get(root, element).cloned(),
            Operation::Delete => Some(Value::Null),
        }
    }

    fn write(&self, steps: &[Step], object: &mut Map, source: Option<Value>) {
        let Some(source) = source else { return };
        let Some((parent, key)) = parent(steps, object) else { return };

        match (&self.operation, source) {
            (Operation::Delete, _) => {
                parent.remove(key);
            }
            (Operation::Force(_), value) => {
                parent.insert(key, value);
            }
            (Operation::Set(_), value) if is_nothing(parent.get(key), self.zero) => {
                parent.insert(key, value);
            }
            (Operation::Fill(_), Value::Object(source)) => fill(parent, key, source),
            _ => {}
        }
    }
}

fn fill(parent: &mut Map, key: &str, source: Map) {
    let target = parent.entry(key).or_insert_with(|| Value::Object(Map::new()));
    if let Value::Object(target) = target {
        source.into_iter().for_each(|(key, value)| {
            target.entry(key).or_insert(value);
        });
    }
}

/// The object that holds the last step, made if missing, and that step's key.
fn parent<'a, 'p>(steps: &'p [Step], object: &'a mut Map) -> Option<(&'a mut Map, &'p str)> {
    let (last, steps) = steps.split_last()?;
    let mut current = object;
    for step in steps {
        let Step::Key(key) = step else { return None };
        let next = current.entry(*key).or_insert(Value::Null);
        if next.is_null() {
            *next = Value::Object(Map::new());
        }
        current = next.as_object_mut()?;
    }

    match last {
        Step::Key(key) => Some((current, key)),
        Step::Each => None,
    }
}

/// Calls `f` on every object that the path reaches; it ends in `Each`.
fn for_each(steps: &[Step], object: &mut Map, f: &mut dyn FnMut(&mut Map)) {
    let Some((Step::Key(key), rest)) = steps.split_first() else { return };
    let Some(value) = object.get_mut(key) else { return };
    match (rest, value) {
        ([Step::Each], Value::Array(items)) => {
            items.iter_mut().filter_map(Value::as_object_mut).for_each(f);
        }
        ([Step::Each, rest @ ..], Value::Array(items)) => {
            items.iter_mut().filter_map(Value::as_object_mut).for_each(|i| for_each(rest, i, f));
        }
        (rest, Value::Object(inner)) => for_each(rest, inner, f),
        _ => {}
    }
}

impl Path {
    fn get<'a>(&self, root: &'a Map, element: &'a Map) -> Option<&'a Value> {
        let mut keys = self.steps.iter().filter_map(|step| match step {
            Step::Key(key) => Some(*key),
            Step::Each => None,
        });
        let first = keys.next()?;
        let start = if self.relative { element } else { root };
        let value = keys.try_fold(start.get(first)?, |value, key| value.get(key))?;
        (!value.is_null()).then_some(value)
    }
}

impl Condition {
    fn holds(&self, root: &Map, element: &Map) -> bool {
        let value = self.path.get(root, element);
        let is_set = value.is_some_and(|v| *v != "" && v.as_array().is_none_or(|a| !a.is_empty()));
        match &self.test {
            Test::Set => is_set,
            Test::Unset => !is_set,
            Test::Is(wanted) => value == Some(wanted),
            Test::IsNot(unwanted) => value != Some(unwanted),
            Test::In(wanted) => value.is_some_and(|v| wanted.contains(v)),
        }
    }
}

fn is_nothing(value: Option<&Value>, zero: Zero) -> bool {
    match value {
        None => true,
        Some(Value::Null) => zero != Zero::NullToo,
        Some(_) if zero != Zero::IsNothing => false,
        Some(Value::Bool(value)) => !value,
        Some(Value::Number(value)) => value.as_f64() == Some(0.0),
        Some(Value::String(value)) => value.is_empty(),
        Some(Value::Array(value)) => value.is_empty(),
        Some(Value::Object(value)) => value.is_empty(),
    }
}
