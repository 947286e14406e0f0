//! Test cases from cel-spec, cel-go and Kubernetes.
//!
//! A line is `EXPRESSION`, which is true, or `EXPRESSION => VALUE`, or `EXPRESSION => ! WHY`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::value::Value;
use crate::{Activation, Decision, Environment, Estimate, Extension, Scope, Type};

struct Allows(BTreeMap<&'static str, Value>);

impl Activation for Allows {
    fn resolve(&self, name: &str) -> Option<Result<Value, crate::Error>> {
        self.0.resolve(name)
    }

    fn authorize(&self, _: &crate::Attributes) -> Decision {
        Decision { allowed: true, ..Decision::default() }
    }
}

fn authorizer() -> (Environment, Allows) {
    let ty = Type::object("kubernetes.authorization.Authorizer");
    let value = Extension::Authorizer(Scope::Authorizer, <_>::default()).into();
    let environment = Environment::default().variable("authorizer", ty);
    (environment, Allows([("authorizer", value)].into()))
}

/// Evaluates without homogeneous-literal checks or constant folding.
fn run(source: &str) -> Result<Value, String> {
    let ast = Environment::default().check(source).map_err(|issues| issues.to_string())?;
    let variables = BTreeMap::<&str, Value>::new();
    let result = ast.plain().and_then(|program| program.evaluate(&variables, u64::MAX).result);
    result.map_err(|error| error.to_string())
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("# "))
}

fn check_case(line: &str) -> Result<(), String> {
    let (source, wanted) = line.rsplit_once(" => ").unwrap_or((line, "true"));
    let found = run(source);
    if let Some(why) = wanted.strip_prefix('!') {
        return match found {
            Err(text) if text.contains(why.trim()) => Ok(()),
            other => Err(format!("{other:?}")),
        };
    }
    let found = found?;
    let wanted = run(wanted)?;
    let is_same = found == wanted && found.type_of().name() == wanted.type_of().name();
    if is_same { Ok(()) } else { Err(format!("{found}")) }
}

fn check_cases(text: &str) {
    let wrong = |line| check_case(line).err().map(|found| format!("{line}\n    {found}\n"));
    let wrong: Vec<String> = lines(text).filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.concat());
}

#[test]
fn cel_conformance_cases_pass() {
    check_cases(include_str!("../tests/conformance.txt"));
}

#[test]
fn cel_libraries_match_kubernetes() {
    check_cases(include_str!("../tests/libraries.txt"));
}

/// `EXPRESSION => MIN..MAX [COST] [| NAME: TYPE; … | PATH SIZE; …]`
fn cost_of(line: &str) -> Result<(), String> {
    let (source, rest) = line.rsplit_once(" => ").expect("a line has an arrow");
    let mut parts = rest.split(" | ");
    let wanted = parts.next().unwrap_or_default();
    let variables = parts.next();

    let (mut environment, activation) = authorizer();
    let object = [("single_int32".into(), Type::Int), ("single_int64".into(), Type::Int)];
    environment = environment.object("All", object);
    for (name, ty) in
        variables.iter().flat_map(|v| v.split("; ")).filter_map(|v| v.split_once(": "))
    {
        environment = environment.variable(name, Type::read(ty).0);
    }

    let hints: BTreeMap<&str, u64> = parts
        .flat_map(|hints| hints.split("; "))
        .filter_map(|hint| hint.rsplit_once(' '))
        .map(|(path, size)| (path, size.parse().expect("a size is a number")))
        .collect();
    let sizes = |path: &[alloc::sync::Arc<str>], ty: &Type| match variables {
        Some(_) => hints.get(&*path.join(".")).map(|max| Estimate { min: 0, max: *max }),
        None => matches!(ty, Type::String | Type::Bytes).then_some(Estimate { min: 0, max: 12 }),
    };

    let ast = environment.check(source).map_err(|issues| issues.to_string())?;
    let Estimate { min, max } = ast.estimate(&sizes);
    let estimate = if wanted.starts_with('-') { "-".into() } else { format!("{min}..{max}") };
    let actual = match wanted.contains(' ') {
        true => {
            let program = ast.plain().map_err(|error| error.to_string())?;
            format!("{estimate} {}", program.evaluate(&activation, u64::MAX).cost)
        }
        false => estimate,
    };
    if actual == wanted { Ok(()) } else { Err(actual) }
}

#[test]
fn cel_costs_match_kubernetes() {
    let text = include_str!("../tests/costs.txt");
    let wrong = |line| cost_of(line).err().map(|found| format!("{line}\n    {found}\n"));
    let wrong: Vec<String> = lines(text).filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.concat());
}

#[test]
fn first_compile_error_matches_cel_go() {
    let wrong = |line: &str| {
        let (source, wanted) = line.rsplit_once(" => ").expect("a line has an arrow");
        let found = run(source).expect_err("it is wrong");
        let first = found.lines().next().unwrap_or_default().trim_start_matches("ERROR: <input>:");
        (first != wanted).then(|| format!("{line}\n    {first}\n"))
    };
    let wrong: Vec<String> = lines(include_str!("../tests/syntax.txt")).filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.concat());
}

#[test]
fn compile_error_points_to_its_source_position() {
    let source = "1 == 1 &&\n\t'\u{e4}' + 1 == ''";
    let wanted = "ERROR: <input>:2:6: found no matching overload for '_+_' applied to \
                  '(string, int)'\n |  '\u{e4}' + 1 == ''\n | ..\u{ff0e}..^";
    assert_eq!(run(source).expect_err("it is wrong"), wanted);
}

fn limited(source: &str, limit: u64) -> Result<(Result<Value, crate::Error>, u64), String> {
    let (environment, activation) = authorizer();
    let environment = environment.variable("a", Type::Dyn);
    let ast = environment.compile(source).map_err(|issues| issues.to_string())?;
    let evaluation = ast.program().map_err(|e| e.to_string())?.evaluate(&activation, limit);
    Ok((evaluation.result, evaluation.cost))
}

#[test]
fn constant_expressions_are_folded_before_costing() {
    let cost = |source| limited(source, 100).expect("it compiles").1;
    assert_eq!(cost("'b' in ['a', 'b']"), 0);
    assert_eq!(cost("duration('1s') == duration('1000ms')"), 1);
    assert_eq!(cost("[1, 2].map(x, x) == [1, 2]"), 28);
    assert!(limited("int('x') == 1", 1).expect_err("no number").starts_with("type conversion"));
}

#[test]
fn invalid_literals_are_rejected_at_compile_time() {
    for (source, expected) in [
        ("[1, 'a'] == []", "1:5: expected type 'int' but found 'string'"),
        ("{1: 1, 2: 'a'} == {}", "1:11: expected type 'int' but found 'string'"),
        ("duration('x') == duration('1s')", "1:10: invalid duration argument"),
        ("timestamp('x') == timestamp(1)", "1:11: invalid timestamp argument"),
        ("'a'.matches('[')", "1:13: invalid matches argument"),
        ("'%d'.format([1, 'a']) == ''", "1:12: too many arguments supplied to string.format"),
        ("'%d'.format(['a']) == ''", "1:14: error during formatting: decimal clause can only"),
        ("'%s %s'.format(['a', 1]) == '' && 1", "1:35: expected type 'bool' but found 'int'"),
    ] {
        let error = limited(source, 1).expect_err("it is wrong");
        assert!(error.contains(expected), "{source}: {error}");
    }
}

#[test]
fn evaluation_stops_at_the_cost_limit() {
    let large = "lists.range(1000000000).size()";
    assert_eq!(limited(large, 1_000_000).expect("it compiles").0, Err(crate::Error::CostLimit));
    let nested = "[1,2,3,4,5,6,7,8,9].all(a, [1,2,3,4,5,6,7,8,9].all(b, a * b > 0)) || true";
    assert_eq!(limited(nested, 100).expect("it compiles").0, Err(crate::Error::CostLimit));
    assert_eq!(limited(nested, 1000).expect("it compiles").0, Ok(true.into()));
}

/// Strings can double with each step, trees with each macro, and types with each comprehension.
#[test]
fn deep_or_exponential_expressions_terminate_without_panic() {
    for (first, step) in [
        ("optional.of('a')", ".optMap(a, a + a)"),
        ("[1]", ".map(a, {a: a})"),
        ("[[1]]", ".map(a, [a, a])"),
        ("1", " + 1"),
        ("a", ".a"),
        ("a", "[0]"),
        ("true", " && true"),
    ] {
        let source = first.to_string() + &step.repeat(5000);
        let _ = limited(&source, 1_000_000);
        let _ = limited(&(first.to_string() + &step.repeat(60)), 1_000_000);
    }

    for (open, middle, close) in
        [("(", "1", ")"), ("[", "", "]"), ("!", "true", ""), ("[1].map(a, ", "a", ")")]
    {
        for times in [200, 50_000] {
            let _ = run_on_small_stack(open.repeat(times) + middle + &close.repeat(times));
        }
    }
}

/// Runs all stages, and drops their results, on the stack that the crate asks of its callers.
fn run_on_small_stack(source: String) -> Result<(), String> {
    let run = move || {
        let ast = Environment::default().variable("a", Type::Dyn).compile(&source);
        let ast = ast.map_err(|issues| issues.to_string())?;
        ast.estimate(&|_, _| None);
        let program = ast.program().map_err(|error| error.to_string())?;
        program.evaluate(&BTreeMap::from([("a", Value::Int(1))]), 1_000_000);
        Ok(())
    };
    let thread = std::thread::Builder::new().stack_size(4 << 20).spawn(run);
    thread.expect("a thread can be started").join().expect("it does not panic")
}

#[test]
fn nesting_at_and_over_the_limits_fits_the_stack() {
    for (open, middle, close, deepest) in [
        ("(", "true", ")", 249),
        ("[", "a", "]", 249),
        ("{1: ", "a", "}", 249),
        ("dyn(", "a", ")", 249),
        ("optional.of(", "a", ")", 248),
        ("a[", "0", "]", 249),
        ("a + string(a).find(", "''", ")", 124),
        ("!(", "true", ")", 249),
        ("false ? 1 : ", "a", "", 249),
        ("", "a", " + 1", 249),
        ("", "a", ".b", 249),
        ("", "string(a)", ".trim()", 248),
        ("[1].all(b, ", "true", ")", 124),
        ("[1].map(b, ", "a", ")", 83),
        ("", "[a]", ".filter(b, true)", 245),
        ("false || true && 1 < 2 + 3 * dyn(", "a", ")", 41),
    ] {
        let nested = |times| open.repeat(times) + middle + &close.repeat(times);

        assert_eq!(run_on_small_stack(nested(deepest)), Ok(()), "{open}{middle}{close}");
        for times in [251, 2400] {
            let why = run_on_small_stack(nested(times)).expect_err("it is too deep");
            assert!(why.contains("recursion"), "{open}{middle}{close}: {why}");
        }
    }
}

#[test]
fn comprehensions_cannot_nest_values_without_limit() {
    let wrap = format!(".map(b, {}b{})", "[".repeat(120), "]".repeat(120));
    let chain = |times| format!("[a]{}", wrap.repeat(times));

    // The comparisons recurse on top of a deep syntax tree.
    let deepest = format!("[{}].all(b, b == b && b in [b]){}", chain(4), " == true".repeat(110));
    assert_eq!(run_on_small_stack(deepest), Ok(()));
    let why = run_on_small_stack(chain(120)).expect_err("it is too deep");
    assert!(why.contains("max recursion depth exceeded"), "{why}");
}

#[test]
fn variables_cannot_nest_values_without_limit() {
    let source = format!("{}a, a{}", "[".repeat(200), "]".repeat(200));
    let ast = Environment::default().variable("a", Type::Dyn).compile(&source);
    let program = ast.expect("it compiles").program().expect("it compiles");
    let wrap = |value| program.evaluate(&BTreeMap::from([("a", value)]), 1_000_000).result;

    let twice = wrap(Value::Null).and_then(wrap).expect("it is within the limit");
    assert!(wrap(twice).is_err());
}

#[test]
fn computed_patterns_are_charged_by_their_work() {
    let run = |patterns: &str| {
        let source = format!("lists.range(100).all(n, 'a'.matches({patterns}))");
        limited(&source, 1_000_000).expect("it compiles").0
    };

    assert_eq!(run("'^[a-z]+$|' + string(n)"), Ok(true.into()));
    // The same pattern is compiled once.
    assert_eq!(run(r"r'\pL{1,1000}' + ''"), Ok(true.into()));
    assert_eq!(run(r"r'\pL{1,1000}|' + string(n)"), Err(crate::Error::CostLimit));
    assert_eq!(run("'(a{1000}){1000}' + ''"), Err(crate::Error::CostLimit));
    assert_eq!(
        run(r"'(?i)' + lists.range(99).map(i, r'\p{Any}').join()"),
        Err(crate::Error::CostLimit)
    );
}

/// As in a policy that checks each of an object's names against a list from its parameters.
#[test]
fn list_of_computed_patterns_is_compiled_once() {
    let pattern = "'^registry-' + string(n) + '[.]example[.]com/[a-z]+$'";
    let source =
        format!("lists.range(100).all(i, lists.range(50).all(n, !'image'.matches({pattern})))");

    assert_eq!(limited(&source, 1_000_000).expect("it compiles").0, Ok(true.into()));
}

const WORDS: &str = "a b 1 -1 9223372036854775807 2u 0.5 'x' '' b'y' true null [ ] { } ( ) . , ? : \
    + - * / % ! == != < >= in && || [1,2] {'a':1} .map(x, .filter(x, .all(x, .exists(x,y, x \
    .optMap(x, .?a [?0] .size() size( .a has(a.b) string( int( duration('1h') timestamp(0) type( \
    .join(',') .split('') .format([ '%s%d%.3f' .matches('a*') lists.range( .sort() .sum() .max() \
    .substring( .replace('x', .slice( .flatten() quantity('1Gi') url('http://a') ip('::1') \
    cidr('10.0.0.0/8') semver('1.2.3') authorizer .group('') .resource('pods') .check('get') \
    .sortBy(x, .transformMap(k,v, .orValue( optional.of( .value() .lowerAscii() dyn( \"\u{1f600}\"";

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(4000))]

    #[test]
    fn arbitrary_source_is_rejected_or_stays_within_the_cost_limit(
        at in proptest::collection::vec(0_usize..1000, 1..14),
    ) {
        let words: Vec<&str> = WORDS.split_whitespace().collect();
        let source: String = at.iter().map(|at| words[at % words.len()]).collect();
        let open = source.matches('(').count().saturating_sub(source.matches(')').count());
        for source in [source.clone(), source + &")".repeat(open)] {
            if let Ok((result, cost)) = limited(&source, 10_000) {
                assert!(cost <= 10_000 || result == Err(crate::Error::CostLimit), "{source}");
            }
        }
    }
}
