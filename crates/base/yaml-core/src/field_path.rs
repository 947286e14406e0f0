//! Finds the place of a validation error from the field path that it starts with.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::{Node, Position};

impl Node {
    /// Adds a position to each line of an error that starts with a path such as `rules[0].level`.
    /// For a missing field, it is the position of the nearest parent.
    pub fn locate(&self, error: &str) -> String {
        let locate = |line: &str| match self.find(line.split([':', ' ']).next()?) {
            Some(at) if !line.starts_with("line ") => Some(format!("{at}: {line}")),
            _ => None,
        };
        let lines = error.lines().map(|line| locate(line).unwrap_or_else(|| line.into()));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn find(&self, path: &str) -> Option<Position> {
        let steps = path.split(['.', '[']).scan(self, |node, step| {
            let (start, child) = match step.strip_suffix(']') {
                Some(index) => node.items()?.get(index.parse::<usize>().ok()?).map(|it| (it, it)),
                None => node.entries()?.find(|(key, _)| key.text() == Some(step)),
            }?;
            *node = child;
            Some(start.at)
        });
        steps.last()
    }
}
