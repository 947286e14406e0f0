//! Regular expressions in routes, with limits on memory and matching time.
//!
//! The compiled size is estimated from the pattern. Each route has a budget, and so does each
//! namespace, where older routes go first. Nothing is compiled beyond the budget, or twice while in
//! use.
//!
//! Only regex engines that need no memory per input are used. They may track many states at once,
//! at one step per state and character. That number is also known in advance, and [`Steps`]
//! enforces the limit.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;

use regex_automata::dfa::onepass;
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_automata::util::interpolate;
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{
    Ast, ClassPerlKind, ClassSet, ClassSetItem, Flag, FlagsItemKind, RepetitionKind,
    RepetitionRange,
};

use crate::cluster::Id;
use crate::facts::{GrpcMethod, MethodMatch, Route, RouteMatch, TextMatchSpec};
use crate::steps::Steps;

/// The memory limit for the regular expressions of one route, in bytes.
const MAX_ROUTE: usize = 8 << 20;
/// The memory limit for the regular expressions of one namespace, in bytes.
const MAX_NAMESPACE: usize = 32 << 20;
const MAX_INGRESS_LENGTH: usize = 1 << 10;
const MAX_INGRESS_GROUPS: usize = 16;
const MAX_INGRESS_WEIGHT: usize = 1 << 20;

/// The memory limit for testing whether an expression is one-pass, in bytes.
const MAX_ONE_PASS: usize = 1 << 20;

/// A regular expression that must match a whole text.
#[derive(Debug)]
pub(crate) struct Expression {
    regex: Regex,
    /// The literal prefix of every match.
    prefix: Box<str>,
    /// Whether it may be case-insensitive. The prefix is ASCII then.
    folds: bool,
    /// An upper bound of the NFA states that are active at once.
    max_states: usize,
    /// Its source.
    pub(crate) text: Box<str>,
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Expression {
    /// Whether a text matches; false if the step budget is exhausted.
    pub(crate) fn fits(&self, text: &str, steps: &Steps) -> bool {
        let begins = steps.spend(1) && self.may_have_prefix(text);
        begins
            && steps.spend(self.max_states.saturating_mul(text.len()))
            && self.regex.is_match(text)
    }

    fn may_have_prefix(&self, text: &str) -> bool {
        let prefix = self.prefix.as_bytes();
        text.as_bytes().get(..prefix.len()).is_some_and(|start| match self.folds {
            // Some other letters, such as the Kelvin sign, fold to ASCII.
            true => start.eq_ignore_ascii_case(prefix) || !start.is_ascii(),
            false => start == prefix,
        })
    }

    /// The capture groups of a text that [`Self::fits`].
    pub(crate) fn groups<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let mut captures = self.regex.create_captures();
        self.regex.captures(text, &mut captures);
        captures.iter().map(|span| span.map_or("", |span| &text[span.range()])).collect()
    }

    /// Replaces the first group of a text that [`Self::fits`], with Go's syntax for inner groups.
    pub(crate) fn replace(&self, text: &str, replacement: &str) -> Option<String> {
        let mut captures = self.regex.create_captures();
        self.regex.captures(text, &mut captures);
        let whole = captures.get_group(1)?;
        let pattern = captures.pattern()?;
        let append = |at: usize, to: &mut String| {
            let span = captures.get_group(at.min(MAX_INGRESS_GROUPS + 1) + 1);
            to.push_str(span.map_or("", |span| &text[span.range()]));
        };
        let index = |name: &str| Some(captures.group_info().to_index(pattern, name)? - 1);
        let mut replaced = String::from(&text[..whole.start]);
        interpolate::string(replacement, append, index, &mut replaced);
        Some(replaced + &text[whole.end..])
    }

    fn new(text: &str) -> Result<Self, String> {
        let tree = parse(text)?;
        let limit = Some(weight(&tree));
        let anchored = format!("^(?:{text})$");
        let config = Regex::config().nfa_size_limit(limit).onepass_size_limit(limit);
        let config = config.hybrid(false).dfa(false).backtrack(false);
        let regex = Regex::builder().configure(config).build(&anchored);
        let regex = regex.map_err(|error| format!("{text}: {error}"))?;

        let mut prefix = String::new();
        let folds = folds_case(&tree);
        add_prefix(&tree, &mut prefix);
        if folds && !prefix.is_ascii() {
            prefix.clear();
        }

        let max_states = if is_one_pass(&anchored) { 1 } else { max_states(&tree) };
        Ok(Self { regex, prefix: prefix.into(), folds, max_states, text: text.into() })
    }
}

/// Whether an expression is one-pass: each input character leads to only one state.
fn is_one_pass(whole: &str) -> bool {
    let nfa = NFA::config().which_captures(WhichCaptures::Implicit);
    let config = onepass::DFA::config().size_limit(Some(MAX_ONE_PASS));
    let built = onepass::DFA::builder().thompson(nfa).configure(config).build(whole);
    built.is_ok()
}

/// Appends an expression's literal prefix. Returns whether it is entirely literal.
fn add_prefix(tree: &Ast, prefix: &mut String) -> bool {
    match tree {
        Ast::Literal(literal) => prefix.push(literal.c),
        Ast::Group(group) => return add_prefix(&group.ast, prefix),
        Ast::Concat(concat) => return concat.asts.iter().all(|part| add_prefix(part, prefix)),
        _ => return false,
    }
    true
}

/// An upper bound of the NFA states of an expression.
fn max_states(tree: &Ast) -> usize {
    let sum = |trees: &[Ast]| trees.iter().map(max_states).fold(1, usize::saturating_add);
    match tree {
        Ast::Repetition(repetition) => {
            let once = max_states(&repetition.ast).saturating_add(1);
            once.saturating_mul(times(&repetition.op.kind))
        }
        Ast::Group(group) => max_states(&group.ast).saturating_add(1),
        Ast::Alternation(alternation) => sum(&alternation.asts),
        Ast::Concat(concat) => sum(&concat.asts),
        _ => 1,
    }
}

/// The creation time and the expression memory of each route in a namespace.
type Weights = BTreeMap<Id, (Box<str>, usize)>;

/// The expressions of all routes.
#[derive(Debug, Default)]
pub(crate) struct Expressions {
    compiled: BTreeMap<Box<str>, Weak<Expression>>,
    weights: BTreeMap<String, Weights>,
    /// The routes whose expressions exceed a limit.
    refused: BTreeMap<String, BTreeSet<Id>>,
    /// The namespaces whose limits must be reapplied.
    changed: BTreeSet<String>,
}

impl Expressions {
    /// Sets a route's creation time and expressions, or removes the route with `None`.
    pub(crate) fn set(&mut self, id: &Id, route: Option<(&str, BTreeSet<Cow<'_, str>>)>) {
        let namespace = &id.1.namespace;
        let mut weights = self.weights.remove(namespace).unwrap_or_default();
        let new = route.map(|(created, texts)| (created.into(), total_weight(&texts)));
        let new = new.filter(|(_, weight)| *weight > 0);
        let old = weights.remove(id);
        if old != new {
            self.changed.insert(namespace.clone());
        }
        weights.extend(new.map(|new| (id.clone(), new)));
        if !weights.is_empty() {
            self.weights.insert(namespace.clone(), weights);
        }
    }

    /// Reapplies the limits. Returns the routes whose refusal has changed.
    pub(crate) fn settle(&mut self) -> BTreeSet<Id> {
        let mut changed_routes = BTreeSet::new();
        if !self.changed.is_empty() {
            self.compiled.retain(|_, expression| expression.strong_count() > 0);
        }

        for namespace in core::mem::take(&mut self.changed) {
            let refused = self.weights.get(&namespace).map(beyond_limit).unwrap_or_default();
            let previously_refused = self.refused.remove(&namespace).unwrap_or_default();
            changed_routes.extend(previously_refused.symmetric_difference(&refused).cloned());
            if !refused.is_empty() {
                self.refused.insert(namespace, refused);
            }
        }
        changed_routes
    }

    /// The reason why a route's expressions are refused, if they are.
    pub(crate) fn refusal(&self, id: &Id) -> Option<&'static str> {
        let namespace = &id.1.namespace;
        self.refused.get(namespace).filter(|refused| refused.contains(id))?;
        let weight = self.weights.get(namespace)?.get(id)?.1;
        Some(match weight > MAX_ROUTE {
            true => "its regular expressions exceed the total size limit",
            false => "older routes have used up the namespace's limit for regular expressions",
        })
    }

    /// Compiles an expression. Its route must have no [`Expressions::refusal`].
    pub(crate) fn compile(&mut self, text: &str) -> Result<Arc<Expression>, String> {
        if let Some(known) = self.compiled.get(text).and_then(Weak::upgrade) {
            return Ok(known);
        }
        let new = Arc::new(Expression::new(text)?);
        self.compiled.insert(text.into(), Arc::downgrade(&new));
        Ok(new)
    }
}

/// The routes of a namespace whose expressions exceed the route limit, or the budget that older
/// routes leave.
fn beyond_limit(weights: &Weights) -> BTreeSet<Id> {
    let mut oldest: Vec<(&str, &Id, usize)> =
        weights.iter().map(|(id, (created, weight))| (&**created, id, *weight)).collect();
    oldest.sort_unstable();
    let mut left = MAX_NAMESPACE;
    let mut is_beyond = |weight: usize| match left.checked_sub(weight) {
        Some(rest) if weight <= MAX_ROUTE => {
            left = rest;
            false
        }
        _ => true,
    };
    oldest.into_iter().filter(|one| is_beyond(one.2)).map(|one| one.1.clone()).collect()
}

/// The expressions of a route.
pub(crate) fn of_route(route: &Route) -> BTreeSet<Cow<'_, str>> {
    route.spec.rules.iter().flat_map(|rule| &rule.matches).flat_map(texts).collect()
}

/// Validates an Ingress's expression. Capture groups take memory per group and NFA state.
pub(crate) fn check_for_ingress(text: &str) -> Result<(), String> {
    if text.len() > MAX_INGRESS_LENGTH || text.matches('(').count() > MAX_INGRESS_GROUPS {
        let limits = format!("{MAX_INGRESS_LENGTH} bytes or {MAX_INGRESS_GROUPS} groups");
        return Err(format!("it has more than {limits}"));
    }
    let tree = Parser::new().parse(text).map_err(|error| error.kind().to_string())?;
    match (Scale { folds: true }).weigh(&tree) <= MAX_INGRESS_WEIGHT {
        true => Ok(()),
        false => Err("it is too large when compiled".into()),
    }
}

/// The memory for some expressions; an invalid one takes none.
fn total_weight(texts: &BTreeSet<Cow<'_, str>>) -> usize {
    let weights = texts.iter().map(|text| parse(text).map_or(0, |tree| weight(&tree)));
    weights.fold(0, usize::saturating_add)
}

/// The expressions of a match.
fn texts(spec: &RouteMatch) -> Vec<Cow<'_, str>> {
    let texts = spec.headers.iter().chain(&spec.query_params).chain(&spec.path);
    let is_expression = |text: &&TextMatchSpec| text.kind.as_deref() == Some("RegularExpression");
    let texts = texts.filter(is_expression);
    let texts = texts.map(|text| Cow::from(text.value.as_deref().unwrap_or_default()));
    let method = match &spec.method {
        Some(MethodMatch::Grpc(method)) => of_method(method).map(Cow::from),
        _ => None,
    };
    texts.chain(method).collect()
}

/// The expression for a gRPC method match that no exact path or prefix can express.
pub(crate) fn of_method(method: &GrpcMethod) -> Option<String> {
    let GrpcMethod { kind, service, method } = method;
    match (kind.as_deref(), service.as_deref(), method.as_deref()) {
        (None | Some("Exact"), None, Some(method)) => {
            Some(format!("/[^/]+/{}", regex_syntax::escape(method)))
        }
        (_, None, None) => None,
        (Some("RegularExpression"), service, method) => {
            let [service, method] = [service, method].map(|part| part.unwrap_or("[^/]+"));
            Some(format!("/(?:{service})/(?:{method})"))
        }
        _ => None,
    }
}

/// An upper bound of a compiled expression's memory in bytes, which also bounds its compile time.
fn weight(tree: &Ast) -> usize {
    Scale { folds: folds_case(tree) }.weigh(tree).saturating_add(WHOLE)
}

fn parse(text: &str) -> Result<Ast, String> {
    Parser::new().parse(text).map_err(|error| error.to_string())
}

/// Whether any part of an expression is case-insensitive.
fn folds_case(tree: &Ast) -> bool {
    let has_flag = |flags: &regex_syntax::ast::Flags| {
        let mut items = flags.items.iter();
        items.any(|item| item.kind == FlagsItemKind::Flag(Flag::CaseInsensitive))
    };

    match tree {
        Ast::Flags(flags) => has_flag(&flags.flags),
        Ast::Group(group) => group.flags().is_some_and(has_flag) || folds_case(&group.ast),
        Ast::Repetition(repetition) => folds_case(&repetition.ast),
        Ast::Alternation(parts) => parts.asts.iter().any(folds_case),
        Ast::Concat(parts) => parts.asts.iter().any(folds_case),
        _ => false,
    }
}

/// The fixed cost of an expression.
const WHOLE: usize = 2 << 10;
/// The cost of a literal or another single item.
const LETTER: usize = 64;
/// The cost of a class with few ranges.
const FEW: usize = 1 << 10;
/// The cost of a class with many Unicode ranges.
const MANY: usize = 32 << 10;

struct Scale {
    folds: bool,
}

impl Scale {
    fn weigh(&self, tree: &Ast) -> usize {
        let sum = |trees: &[Ast]| {
            let weights = trees.iter().map(|tree| self.weigh(tree));
            weights.fold(LETTER, usize::saturating_add)
        };

        match tree {
            // A case-insensitive literal becomes a class, which may have multi-byte characters.
            Ast::Literal(_) if self.folds => 4 * LETTER,
            Ast::Empty(_) | Ast::Flags(_) | Ast::Literal(_) | Ast::Assertion(_) => LETTER,
            Ast::Dot(_) => FEW,
            Ast::ClassPerl(class) => perl(&class.kind),
            Ast::ClassUnicode(_) => 2 * MANY,
            Ast::ClassBracketed(class) => self.class(&class.kind).saturating_add(FEW),
            Ast::Repetition(repetition) => {
                let once = self.weigh(&repetition.ast).saturating_add(LETTER);
                once.saturating_mul(times(&repetition.op.kind))
            }
            Ast::Group(group) => self.weigh(&group.ast).saturating_add(LETTER),
            Ast::Alternation(alternation) => sum(&alternation.asts),
            Ast::Concat(concat) => sum(&concat.asts),
        }
    }

    fn class(&self, set: &ClassSet) -> usize {
        match set {
            ClassSet::Item(item) => self.item(item),
            ClassSet::BinaryOp(both) => {
                let both = self.class(&both.lhs).saturating_add(self.class(&both.rhs));
                both.saturating_mul(2)
            }
        }
    }

    fn item(&self, item: &ClassSetItem) -> usize {
        match item {
            // Case folding visits each character of the range.
            ClassSetItem::Range(range) if self.folds => {
                LETTER + 4 * (range.end.c as usize).saturating_sub(range.start.c as usize)
            }
            ClassSetItem::Perl(class) => perl(&class.kind),
            ClassSetItem::Unicode(_) => 2 * MANY,
            // A nested class is processed again.
            ClassSetItem::Bracketed(class) => {
                self.class(&class.kind).saturating_add(FEW).saturating_mul(2)
            }
            ClassSetItem::Union(union) => {
                let weights = union.items.iter().map(|item| self.item(item));
                weights.fold(0, usize::saturating_add)
            }
            _ => 2 * LETTER,
        }
    }
}

fn perl(kind: &ClassPerlKind) -> usize {
    match kind {
        ClassPerlKind::Word => MANY,
        ClassPerlKind::Digit => 4 * FEW,
        ClassPerlKind::Space => FEW,
    }
}

/// The number of copies that a repetition expands to.
fn times(kind: &RepetitionKind) -> usize {
    let times = match kind {
        RepetitionKind::Range(RepetitionRange::Exactly(times)) => *times,
        RepetitionKind::Range(RepetitionRange::AtLeast(times)) => times.saturating_add(1),
        RepetitionKind::Range(RepetitionRange::Bounded(_, times)) => *times,
        _ => 1,
    };
    usize::try_from(times).unwrap_or(usize::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weigh(text: &str) -> usize {
        weight(&parse(text).unwrap_or_else(|why| panic!("{why}")))
    }

    fn expression(text: &str) -> Expression {
        Expression::new(text).unwrap_or_else(|why| panic!("{why}"))
    }

    #[test]
    fn regex_memory_estimate_is_an_upper_bound() {
        for text in [
            "",
            "a",
            "/api/v[0-9]+/.*",
            "[^/]+",
            r"\w+",
            r"\W",
            r"\d",
            r"\D",
            r"\s\S",
            r"\p{L}",
            r"\PL",
            "[а-я]",
            "[^а-я]",
            "(?i)hello",
            "(?i)(?:kiosks){20}",
            r"(?i)[\w&&[^a]]",
            "(?i:[а-я])",
            "a{1000}",
            ".{100}",
            "(a|b)*a(a|b){12}",
            "(?:a|bc|def)+|((((x))))",
            "[[:alpha:]_.~!$&'()*+,;=:@%-]{1,64}",
            r"(\w+){3,20}",
            "[a-bd-eg-hj-km-np-qs-tв-гж-зл-м]{50}",
        ] {
            let expression = Expression::new(text).unwrap_or_else(|error| panic!("{error}"));
            let usage = expression.regex.memory_usage();
            let weight = weigh(text);
            assert!(usage <= weight, "{text}: {usage} of {weight}");
        }

        for large in
            ["a{100000000}", "(((a{1000}){1000}){1000}){1000}", r"(?i)([\x{0}-\x{10FFFF}]){9}"]
        {
            assert!(weigh(large) > MAX_ROUTE, "{large}");
        }
    }

    #[test]
    fn common_regexes_have_one_active_state_and_a_literal_prefix() {
        for (text, prefix, yes, no) in [
            ("/api/v[0-9]+/.*", "/api/v", "/api/v12/things", "/api/v/things"),
            ("/users/[^/]+/posts(/.*)?", "/users/", "/users/é/posts", "/users/a/b/posts"),
            (r"/(en|de)/\w+/\d+", "/", "/de/x1/2", "/fr/x1/2"),
            ("/ab?", "/a", "/a", "/b"),
            ("/a|/b", "", "/b", "/c"),
            ("(?i)/a", "", "/A", "/b"),
            ("(?i:/ab?)c", "/a", "/Ac", "/bc"),
            ("", "", "", "a"),
        ] {
            let expression = expression(text);
            assert_eq!((expression.max_states, &*expression.prefix), (1, prefix), "{text}");
            let fits = |other| expression.fits(other, &Steps::default());
            assert!(fits(yes) && !fits(no), "{text}");
        }
    }

    #[test]
    fn regex_match_is_skipped_beyond_the_step_budget() {
        let slow = expression("/(?:a?){30000}");
        let steps = Steps::default();
        assert!(slow.fits("/aa", &steps));
        assert!(!slow.fits(&"/".repeat(64 << 10), &steps) && !steps.are_left());
        assert!(!slow.fits("/a", &steps), "there are none left");
        // A long cookie, and many short paths.
        let canary = expression(".*canary=yes.*");
        let picture = expression(r".*\.(png|jpe?g)");
        let steps = Steps::default();
        assert!(canary.fits(&format!("{}; canary=yes", "a".repeat(8 << 10)), &steps));
        assert!((0..100).all(|_| !picture.fits("/a/picture/of/somebody.gif", &steps)));
        assert!(steps.are_left());
    }
}
