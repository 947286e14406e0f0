//! Tests the cost limit and the errors of selectors. The expected values are from upstream's
//! `cel/compile_test.go` (v1.36.2).

use knarr_dra_core::{CheckError, Selector};

const ATTRIBUTES: &str = r#"device.attributes["dra.example.com"]"#;
const CAPACITY: &str = r#"device.capacity["dra.example.com"]"#;
const COSTS: [(&str, u64); 21] = [
    (r#"A["no"].isGreaterThan(quantity("0"))"#, 6),
    (r#""no-such-domain" in device.attributes"#, 3),
    (r#"device.driver == """#, 2),
    (r#"device.driver == "dra.example.com""#, 4),
    ("A.name", 4),
    ("cel.bind(dra, A, dra.name)", 15),
    ("A.name > 0", 5),
    (r#"A.name == "fish""#, 5),
    (r#"A.name.isGreaterThan(semver("0.0.1"))"#, 6),
    (r#"A.name.isGreaterThan(semver("v0.0.1", true)) && isSemver("v1.0.0", true)"#, 7),
    (r#"C.name.isGreaterThan(quantity("1Ki"))"#, 6),
    (r#""name" in C && C.name.isGreaterThan(quantity("1Ki"))"#, 10),
    (r#"!("name" in C) || C.name.isGreaterThan(quantity("1Ki"))"#, 11),
    ("A.a && A.b && A.c", 12),
    (r#"device.attributes.exists_one(x, x == "dra.example.com")"#, 164),
    (r#"A.exists_one(x, x == "services")"#, 133),
    (r#"A.services.split("example").size() >= 2"#, 19),
    (r#"A.services.matches("[^a]?sym")"#, 18),
    (r#"device.capacity.exists_one(x, x == "dra.example.com")"#, 164),
    (r#"C.exists_one(x, x == "memory")"#, 133),
    ("device.allowMultipleAllocations == true", 3),
];

fn written_out(expression: &str) -> String {
    expression
        .replace("A.", &format!("{ATTRIBUTES}."))
        .replace("A[", &format!("{ATTRIBUTES}["))
        .replace("A,", &format!("{ATTRIBUTES},"))
        .replace("C.", &format!("{CAPACITY}."))
        .replace("C ", &format!("{CAPACITY} "))
        .replace("C)", &format!("{CAPACITY})"))
}

#[test]
fn selector_costs_match_upstream() {
    for (expression, cost) in COSTS {
        assert_eq!(Selector::max_cost(&written_out(expression)), Ok(cost), "{expression}");
    }
}

#[test]
fn invalid_or_too_complex_selectors_are_rejected() {
    let cases = [
        ("1", "must evaluate to bool or the unknown type, not int"),
        ("?!", "Syntax error"),
        (r#"device.attributes["a"].b.includes("c")"#, "undeclared reference to 'includes'"),
    ];
    for (expression, expected) in cases {
        let Err(CheckError::Invalid(error)) = Selector::check(expression) else {
            panic!("{expression} was taken")
        };
        assert!(error.contains(expected), "{error}");
    }

    let ten = "[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]";
    let mut expression = "int('1'.find('[0-9]*')) < 100".to_owned();
    for depth in 0..7 {
        expression = format!("{ten}.all(x{depth}, {expression})");
    }
    assert!(matches!(Selector::check(&expression), Err(CheckError::TooComplex)));
}
