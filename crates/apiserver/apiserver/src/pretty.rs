//! Indented JSON for people: with `?pretty=true`, and by default for curl, Wget and browsers.

use knarr_apiserver_core::{Body, Request, Response};

const AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];

pub(crate) fn is_wanted(request: &Request) -> bool {
    match request.query.split('&').find_map(|pair| pair.strip_prefix("pretty=")) {
        None | Some("") => AGENTS.iter().any(|agent| request.user_agent.starts_with(agent)),
        Some(value) => ["1", "t", "T", "true", "True", "TRUE"].contains(&value),
    }
}

/// Indents a JSON body. Streams stay as they are.
pub(crate) fn indent(response: &mut Response) {
    if let Body::Chunks(chunks) = &mut response.body
        && response.content_type.starts_with("application/json")
    {
        *chunks = vec![indented(chunks.iter().flatten().copied()).into()];
    }
}

/// As Go's `json.Indent` with two spaces.
fn indented(json: impl Iterator<Item = u8>) -> Vec<u8> {
    let mut json = json.peekable();
    let mut out = Vec::new();
    let mut depth = 0_usize;

    let break_line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth, b' ');
    };

    while let Some(byte) = json.next() {
        if matches!(byte, b'}' | b']') {
            depth = depth.saturating_sub(1);
            break_line(&mut out, depth);
        }

        if !byte.is_ascii_whitespace() {
            out.push(byte);
        }
        match byte {
            b'"' => copy_string(&mut json, &mut out),
            b':' => out.push(b' '),
            b',' => break_line(&mut out, depth),
            b'{' | b'[' => match json.next_if(|next| matches!(next, b'}' | b']')) {
                Some(end) => out.push(end),
                None => {
                    depth += 1;
                    break_line(&mut out, depth);
                }
            },
            _ => {}
        }
    }

    out.push(b'\n');
    out
}

/// Copies up to and including the closing quote.
fn copy_string(json: &mut impl Iterator<Item = u8>, out: &mut Vec<u8>) {
    while let Some(byte) = json.next() {
        out.push(byte);
        match byte {
            b'\\' => out.extend(json.next()),
            b'"' => return,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use knarr_apiserver_core::{Credential, Method};
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn pretty_output_matches_serde_json() {
        let tree = json!({"a": [1, {}, [], {"b": null}], "c\\": "{\"[: ,\\", "d": {"é": true}});
        assert_eq!(indented(tree.to_string().bytes()), format!("{tree:#}\n").as_bytes());
    }

    #[test]
    fn pretty_parameter_overrides_the_user_agent() {
        let wanted = |agent: &str, query: &str| {
            let request = Request::new(Method::Get, "/api", Credential::None);
            is_wanted(&Request { user_agent: agent.into(), query: query.into(), ..request })
        };
        assert!(wanted("curl/8.5.0", "limit=1") && wanted("kubectl/v1.36.2", "a=b&pretty=1"));
        assert!(!wanted("curl/8.5.0", "pretty=false") && !wanted("kubectl/v1.36.2", ""));
    }
}
