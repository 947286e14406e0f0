//! `$(NAME)` expansion, and the limits on what references add to a container's configuration.
//!
//! A reference of a few bytes can stand for megabytes, and variables that refer to each other grow
//! exponentially. The kubelet may share its process with the API server, so each copy is counted
//! before it is made.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;

use knarr_typed_core::Pod;

/// The longest argument or variable that `execve` takes (`MAX_ARG_STRLEN`).
const MAX_STRING: usize = 128 << 10;
/// The total size that `execve` accepts with the default stack limit (`ARG_MAX`).
const MAX_CONTAINER: usize = 2 << 20;
/// The expansion budget of a Pod in bytes, shared equally by its containers.
const MAX_POD: usize = 8 << 20;

/// Variables by name.
pub(crate) type Variables<'a> = BTreeMap<&'a str, &'a str>;

/// The bytes that references may still add to one part of a container's configuration.
pub(crate) struct Budget {
    limit: usize,
    used: usize,
}

impl Budget {
    /// The budget for one of a Pod's containers.
    pub(crate) fn of(pod: &Pod) -> Self {
        let containers = pod.spec.as_ref().map_or(0, |spec| {
            let inits = spec.init_containers.iter().flatten().count();
            spec.containers.len() + inits + spec.ephemeral_containers.iter().flatten().count()
        });
        Self { limit: MAX_CONTAINER.min(MAX_POD / containers.max(1)), used: 0 }
    }

    /// Counts bytes that a reference adds.
    pub(crate) fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.used += bytes;
        match self.used <= self.limit {
            true => Ok(()),
            false => Err(format!("references add more than {} bytes to the container", self.limit)),
        }
    }

    /// Expands `$(NAME)`. `$$` is a literal dollar, and unknown names are left unchanged. An error
    /// contains no value, which may be secret.
    pub(crate) fn expand<'v>(
        &mut self,
        text: &str,
        mut lookup: impl FnMut(&str) -> Option<&'v str>,
    ) -> Result<String, String> {
        let mut out = String::with_capacity(text.len());
        // Find the tail without `)` once. Rescanning it for each `$(` would take quadratic time.
        let unclosed_tail_len = text.rsplit(')').next().map_or(0, str::len);
        let mut rest = text;

        while let Some(dollar) = rest.find('$') {
            out.push_str(&rest[..dollar]);
            rest = &rest[dollar + 1..];

            let inner = rest.strip_prefix('(').filter(|inner| inner.len() > unclosed_tail_len);
            let Some((name, after)) = inner.and_then(|inner| inner.split_once(')')) else {
                // Not a reference: keep the dollar, and skip the second one of `$$`.
                out.push('$');
                rest = rest.strip_prefix('$').unwrap_or(rest);
                continue;
            };

            match lookup(name) {
                Some(value) if out.len() + value.len() > MAX_STRING => {
                    return Err(format!("$({name}) makes it longer than {MAX_STRING} bytes"));
                }
                Some(value) => self.charge(value.len()).map(|()| out.push_str(value))?,
                None => out.extend(["$(", name, ")"]),
            }
            rest = after;
        }

        out.push_str(rest);
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_references_are_expanded_like_upstream() {
        let lookup = |name: &str| (name == "A").then_some("x");
        for (text, expected) in [
            ("$(A)", "x"),
            ("a$(A)b", "axb"),
            ("$$(A)", "$(A)"),
            ("$(B)", "$(B)"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("$$$$", "$$"),
            ("$", "$"),
            ("$()", "$()"),
            ("$(A)$($$", "x$($"),
        ] {
            let expanded = Budget::of(&Pod::default()).expand(text, lookup);
            assert_eq!(expanded.as_deref(), Ok(expected), "{text}");
        }
    }
}
