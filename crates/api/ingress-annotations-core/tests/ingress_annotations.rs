//! No annotation value causes a panic or reaches a header with a control character.

use knarr_ingress_annotations_core::{NGINX, Review, Settings};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

const VALUES: &str = concat!(
    r"(https?://|/|\$scheme://)?",
    r"(\$host|\$\{uri\}|\$[0-9]|[$/:?#,{}*. é\r\n\x00]|[a-z0-9]{1,4}|[kmgs]){0,8}"
);

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(34), ..Config::default() })]

    #[test]
    fn annotation_values_cannot_inject_control_characters(value in VALUES) {
        for name in Settings::NAMES {
            let review = Review::new([(&*format!("{NGINX}{name}"), &*value)]);
            let shown =
                format!("{:?} {:?} {:?}", review.settings, review.refusal(), review.warning());
            prop_assert!(!["\\r", "\\n", "\\0"].iter().any(|it| shown.contains(it)), "{shown}");
            let is_reported = review.is_refused() || review.warning().is_some();
            prop_assert!(review.applied.len() == 1 || is_reported);
        }
    }
}

#[test]
fn docs_list_every_annotation() {
    let page = include_str!("../../../../docs/reference/ingress-annotations.md");
    for name in Settings::NAMES {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}
