//! The names of nodes. A node chooses its name and addresses, so it must not be able to take a name
//! that Pods use for something else.

/// The precedence of a node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeName {
    /// A single label, which is answered without asking upstream.
    Local,
    /// A name with dots, which is answered only if upstream says that it does not exist.
    Fallback,
}

impl NodeName {
    /// `None` if a node of this name is not answered. `search` has the node's search domains:
    /// clients try `example.com.lan` before `example.com`.
    pub fn of(name: &str, search: &[impl AsRef<str>]) -> Option<Self> {
        let mut relative = search.iter().filter_map(|domain| {
            name.strip_suffix(domain.as_ref()).and_then(|rest| rest.strip_suffix('.'))
        });
        match name.contains('.') {
            false => (name != "localhost").then_some(Self::Local),
            true => relative.all(|rest| !rest.contains('.')).then_some(Self::Fallback),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_cannot_take_a_public_name_through_the_search_path() {
        let of = |name| NodeName::of(name, &["lan"]);
        assert_eq!(of("pi"), Some(NodeName::Local));
        assert_eq!([of("pi.lan"), of("example.com")], [Some(NodeName::Fallback); 2]);
        assert_eq!([of("example.com.lan"), of("localhost")], [None; 2]);
    }
}
