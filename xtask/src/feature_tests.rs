//! Checks that the files which `docs/contributing/feature-tests.md` lists exist.

use std::fs;
use std::path::Path;

const PAGE: &str = "docs/contributing/feature-tests.md";

/// Returns one message per missing file.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let Ok(page) = fs::read_to_string(root.join(PAGE)) else {
        return vec![format!("{PAGE} cannot be read")];
    };
    let paths = page.split('`').skip(1).step_by(2).filter(|code| code.contains('/'));
    let missing = paths.filter(|path| !root.join(path).exists());
    missing.map(|path| format!("{PAGE}: there is no {path}")).collect()
}
