//! Templates with known results. Those in `recorded.json` are kubectl 1.36.4's.

use knarr_json_core::{Value, json};
use knarr_jsonpath_core::{Error, JsonPath, MAX_DEPTH, MissingKeys, complete};

fn run(case: &Value, object: &Value) -> Result<String, Error> {
    let missing = if case["strict"] == true { MissingKeys::Error } else { MissingKeys::Allow };
    let path = JsonPath::parse(case["template"].as_str().unwrap())?.with_missing_keys(missing);
    if case["json"] == true { path.render_json(object) } else { path.render(object) }
}

#[test]
fn jsonpath_results_and_errors_match_kubectl() {
    let recorded: Value = serde_json::from_str(include_str!("recorded.json")).unwrap();
    for case in recorded["cases"].as_array().unwrap() {
        let (key, text) = match run(case, &recorded["object"]) {
            Ok(output) => ("output", output),
            Err(error) => ("error", error.to_string()),
        };
        assert_eq!(case[key].as_str(), Some(text.as_str()), "{case}");
    }
}

#[test]
fn range_template_can_be_rendered_twice() {
    let path = JsonPath::parse("<{range [*]}{@},{end}>").unwrap();
    assert_eq!(path.render(&json!([1, 2])).unwrap(), "<1,2,>");
    assert_eq!(path.render(&json!([3])).unwrap(), "<3,>");
}

#[test]
fn nesting_is_limited() {
    let render = |depth: usize| {
        let template = format!("{}x{}", "{range @}".repeat(depth), "{end}".repeat(depth));
        JsonPath::parse(&template).unwrap().render(&json!({}))
    };
    assert_eq!(render(MAX_DEPTH).unwrap(), "x");
    assert_eq!(render(MAX_DEPTH + 1), Err(Error::TooDeep));
}

#[test]
fn exponential_templates_stop_at_the_limit() {
    let nested = (0..60).fold(json!(1), |inner, _| json!([inner]));
    for template in [format!("{{{}}}", "[0,0]".repeat(60)), "{range @}".repeat(MAX_DEPTH)] {
        let path = JsonPath::parse(&template).unwrap().with_limit(10_000);
        assert_eq!(path.render(&nested), Err(Error::TooManyValues), "{template}");
    }
}

#[test]
fn repeated_large_value_stops_at_the_output_limit() {
    let document = json!(["x".repeat(1000)]);
    let path = |template| JsonPath::parse(template).unwrap().with_limit(100);
    assert_eq!(path("{[0]}").render(&document).unwrap().len(), 1000);
    assert_eq!(path("{[0,0]}").render(&document), Err(Error::TooMuchOutput));
    assert_eq!(path("{[0,0]}").render_json(&document), Err(Error::TooMuchOutput));
}

#[test]
fn relaxed_jsonpath_forms_are_normalized() {
    for path in ["a.b", ".a.b", "{a.b}", "{.a.b}"] {
        assert_eq!(complete(path).unwrap(), "{.a.b}");
    }
    assert_eq!(complete("..a").unwrap(), "{..a}");
    assert_eq!(complete("").unwrap(), "");
    for path in ["{}", "{a", "a}", "{a}{b}"] {
        assert!(complete(path).is_err(), "{path}");
    }
}

#[test]
fn long_strings_in_filters_count_against_the_limit() {
    let document = json!({"a": [{"b": "x".repeat(1 << 20)}]});
    let path = JsonPath::parse("{.a[?(@.b==@.b)]}").unwrap();
    assert!(path.find(&document).is_ok());
    assert!(path.with_limit(100).find(&document).is_err());
}
