//! The runtime cost of function calls, in the units of cel-go and Kubernetes.
//!
//! Unlike there, concatenating large lists is charged, and so is compiling a regular expression
//! that is not a literal. Otherwise the work would be unbounded.

use crate::extension::Extension;
use crate::value::Value;

/// A function's cost model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    Fixed(u64),
    /// Scans a string once, and returns one of the same length.
    Text,
    /// Scans its argument once if that is a string.
    Read,
    ReadTwice,
    Quote,
    Replace,
    Split,
    Join,
    /// Matches a string against a pattern.
    Match,
    Find,
    Contains,
    Affix,
    Add,
    Compare,
    Equal,
    In,
    /// Converts between strings and bytes.
    Convert,
    /// Traverses the first argument.
    Traverse,
    /// Compares all pairs of elements, this many times.
    Sets(u64),
    Slice,
    Flatten,
    Range,
    Reverse,
    /// Compares all pairs of elements of the argument with this index.
    Sort(usize),
    Selector,
    ContainsIp,
    ContainsCidr,
    Validate,
}

pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const OBJECT: u64 = 40;
/// The longest pattern of a named format, in characters.
pub(crate) const MAX_FORMAT_PATTERN: u64 = 128;

/// `size * times / 10`, rounded up.
pub(crate) fn tenths(size: u64, times: u64) -> u64 {
    size.saturating_mul(times).div_ceil(10)
}

/// The cost of matching a string of `size` characters against a pattern.
fn matching(size: u64, pattern: u64) -> u64 {
    tenths(size.saturating_add(1), 1).saturating_mul(pattern.div_ceil(4))
}

/// The cost of parsing a pattern. Unicode classes are large, and case folding visits each of a
/// class's characters.
pub(crate) fn pattern_parsing(pattern: &str) -> u64 {
    let count = |parts: &[&str]| parts.iter().map(|it| pattern.matches(it).count() as u64).sum();
    let unicode_classes: u64 = count(&[r"\p", r"\P"]);

    let mut flags = pattern.split("(?").skip(1).filter_map(|it| it.split([':', ')', '<']).next());
    let may_fold_many = flags.any(|flags| flags.contains('i'))
        && (!pattern.is_ascii() || count(&[r"\p", r"\P", r"\x{", r"\D", r"\W", r"\S", "[:^"]) > 0);
    let folded_classes = if may_fold_many { unicode_classes + count(&["["]) } else { 0 };

    200 + 5 * pattern.len() as u64 + 2_000 * unicode_classes + 20_000 * folded_classes
}

/// The cost of compiling a pattern of this many instructions.
pub(crate) fn pattern_compiling(instructions: u64) -> u64 {
    instructions.saturating_mul(10)
}

/// The cost of a match beyond upstream's, which ignores repetitions.
pub(crate) fn pattern_matching(instructions: u64, text_size: u64) -> u64 {
    instructions.saturating_mul(text_size) / 100
}

impl Cost {
    pub(crate) fn of(self, args: &[Value]) -> u64 {
        let size = |index: usize| args.get(index).map_or(1, Value::size);
        let is_text = |index: usize| matches!(args.get(index), Some(Value::String(_)));

        match self {
            Self::Fixed(cost) => cost,
            Self::Read if !is_text(0) => 1,
            Self::Text | Self::Read | Self::Quote | Self::Affix => tenths(size(0), 1),
            Self::ReadTwice | Self::Replace | Self::Split => tenths(size(0), 2),
            Self::Join => tenths(joined(args), 2),
            Self::Match | Self::Find => matching(size(0), size(1)),
            Self::Contains => tenths(size(0), 1).saturating_mul(tenths(size(1), 1)),
            Self::Add => match args {
                [Value::String(_) | Value::Bytes(_), _] => tenths(size(0) + size(1), 1),
                [Value::List(_), _] => 1 + (size(0) + size(1)) / 100,
                _ => 1,
            },
            Self::Compare if !matches!(args[0], Value::String(_) | Value::Bytes(_)) => 1,
            Self::Equal if matches!(args[0], Value::Extension(_)) => 1,
            Self::Compare | Self::Equal => tenths(size(0).min(size(1)), 1),
            Self::In if matches!(args[1], Value::List(_)) => size(1),
            Self::In => 1,
            Self::Convert => converted(&args[0]),
            Self::Traverse => traversed(&args[0]),
            Self::Sets(times) => 1 + size(0).saturating_mul(size(1)).saturating_mul(times),
            Self::Selector => selector(size(1)),
            Self::ContainsIp => {
                tenths(size(0), 2) + if is_text(1) { tenths(size(1), 1) } else { 0 }
            }
            Self::ContainsCidr => {
                let text = if is_text(1) { tenths(size(1), 1) } else { 0 };
                tenths(size(0), 2) + tenths(size(0), 1) + 1 + text
            }
            Self::Validate => match &args[0] {
                Value::Extension(extension) => match &**extension {
                    Extension::Format(format) => matching(size(1), format.max_pattern),
                    _ => 1,
                },
                _ => 1,
            },
            _ => (1 + LIST).saturating_add(self.allocation_cost(args)),
        }
    }

    /// The cost of the functions that allocate lists.
    fn allocation_cost(self, args: &[Value]) -> u64 {
        let arg_size = |index: usize| args.get(index).map_or(1, Value::size);
        let int_arg = |index: usize| match args.get(index) {
            Some(Value::Int(value)) => u64::try_from(*value).unwrap_or(0),
            _ => 1,
        };

        match self {
            Self::Slice => {
                let start = int_arg(1);
                let end = int_arg(2);
                end.saturating_sub(start)
            }
            Self::Flatten => {
                let depth = int_arg(1);
                arg_size(0).saturating_mul(depth)
            }
            Self::Range => int_arg(0),
            Self::Sort(index) => {
                let pairs = arg_size(index).saturating_mul(arg_size(index));
                let is_text = match &args[index] {
                    Value::List(list) => {
                        matches!(list.items.first(), Some(Value::String(_) | Value::Bytes(_)))
                    }
                    _ => false,
                };
                let text_surcharge = if is_text { pairs / 10 } else { 0 };
                pairs.saturating_mul(2).saturating_add(text_surcharge)
            }
            _ => arg_size(0),
        }
    }
}

/// The length of a list's strings when joined with a separator.
fn joined(args: &[Value]) -> u64 {
    let Some(Value::List(list)) = args.first() else { return 1 };
    let separators = (list.items.len() as u64).saturating_sub(1);
    let separator = args.get(1).map_or(0, Value::size);
    list.items.iter().map(Value::size).sum::<u64>() + separators.saturating_mul(separator)
}

fn converted(value: &Value) -> u64 {
    match value {
        Value::String(_) | Value::Bytes(_) => tenths(value.size(), 1),
        _ => 1,
    }
}

fn traversed(value: &Value) -> u64 {
    match value {
        Value::String(text) => text.len() as u64 / 10,
        Value::Bytes(bytes) => bytes.len() as u64 / 10,
        Value::List(list) => list.items.iter().map(traversed).sum(),
        Value::Map(map) => {
            map.iter().map(|(key, value)| traversed(&key.into()) + traversed(value)).sum()
        }
        _ => 1,
    }
}

/// A selector has at most one requirement per two characters.
pub(crate) fn selector(length: u64) -> u64 {
    let requirements = length.div_ceil(2).saturating_mul(LIST + OBJECT);
    LIST.saturating_add(tenths(length, 1)).saturating_add(requirements)
}
