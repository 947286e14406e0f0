//! Checks that relative links in the documentation lead to files that exist and are not empty.

use std::fs;
use std::path::{Path, PathBuf};

use crate::tidy::children;

/// Returns one message per broken link.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let mut broken = Vec::new();
    for page in pages(root) {
        let text = fs::read_to_string(&page).unwrap_or_default();
        let name = page.strip_prefix(root).unwrap_or(&page).display();
        for target in targets(&text).filter(|target| is_missing(&page.with_file_name(target))) {
            broken.push(format!("{name}: the linked file {target} is missing or empty"));
        }
    }
    broken
}

fn pages(root: &Path) -> impl Iterator<Item = PathBuf> {
    let dirs = [root.to_owned(), root.join("docs")].into_iter().chain(children(&root.join("docs")));
    dirs.flat_map(|dir| children(&dir)).filter(|path| path.extension().is_some_and(|it| it == "md"))
}

/// The paths of a page's relative links, without anchors.
fn targets(text: &str) -> impl Iterator<Item = &str> {
    let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    links.filter(|link| !link.is_empty() && !link.contains("://"))
}

fn is_missing(path: &Path) -> bool {
    !path.is_dir() && fs::read(path).unwrap_or_default().trim_ascii().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_empty_targets_are_reported() {
        let root = tempfile::tempdir().expect("a directory");
        let links = "[a](docs) [b](#x) [c](https://example.com) [d](docs/empty.md#x) [e](gone.md)";
        fs::create_dir(root.path().join("docs")).expect("a directory");
        fs::write(root.path().join("docs/empty.md"), "\n").expect("a file");
        fs::write(root.path().join("README.md"), links).expect("a file");
        let expected = ["docs/empty.md", "gone.md"]
            .map(|target| format!("README.md: the linked file {target} is missing or empty"));
        assert_eq!(check(root.path()), expected);
    }
}
