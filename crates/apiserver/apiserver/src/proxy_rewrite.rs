//! Rewrites URLs in proxied responses, in `Location` headers and in HTML, so that they point
//! through the proxy, like upstream's `proxy.Transport`.

use std::ops::Range;

use html5gum::emitters::default::DefaultEmitter;
use html5gum::{Spanned, Token, Tokenizer};

/// Attributes whose value is a URL, by the tag that has them.
const URLS: &[(&str, &[&str])] = &[
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];

/// Rewrites links to go through a proxy.
pub(crate) struct Links {
    /// The proxy's path, without a trailing slash.
    pub(crate) prefix: String,
    /// The proxied server, `host:port`.
    pub(crate) server: String,
    /// The client's `Host` header.
    pub(crate) asked: String,
}

impl Links {
    /// The rewritten link; `None` if it is relative, external or already rewritten.
    pub(crate) fn through_proxy(&self, link: &str) -> Option<String> {
        let (origin, path) = split_origin(link);

        let host = origin.rsplit('/').next().unwrap_or_default();
        let is_external = !host.is_empty() && host != self.server && host != self.asked;
        if is_external || !path.starts_with('/') {
            return None;
        }

        // A link to the client's own host name counts as local.
        let origin = if host == self.asked { origin } else { "" };
        let prefix = if path.starts_with(&self.prefix) { "" } else { &*self.prefix };
        let rewritten = format!("{origin}{prefix}{path}");
        (rewritten != link).then_some(rewritten)
    }

    /// Rewrites the links of an HTML page.
    pub(crate) fn rewrite_page(&self, page: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(page.len() + page.len() / 8);
        let mut copied_up_to = 0;

        let mut emitter = DefaultEmitter::<usize>::new_with_span();
        emitter.naively_switch_states(true);
        let tokens = Tokenizer::new_with_emitter(page, emitter);

        for token in tokens.map(|Ok(token)| token) {
            let Token::StartTag(tag) = token else { continue };
            let tag_entry = URLS.iter().find(|(name, _)| name.as_bytes() == &**tag.name);
            let url_attributes = tag_entry.map_or(&[][..], |(_, attributes)| attributes);
            let mut values: Vec<&Spanned<_, usize>> = url_attributes
                .iter()
                .filter_map(|name| tag.attributes.get(name.as_bytes()))
                .collect();
            values.sort_by_key(|value| value.span.start);

            for value in values {
                let link = std::str::from_utf8(&value.value).unwrap_or_default();
                if let Some(link) = self.through_proxy(link) {
                    let written = written_value(page, value.span.start);
                    out.extend_from_slice(&page[copied_up_to..written.start]);
                    out.extend_from_slice(escaped(&link).as_bytes());
                    copied_up_to = written.end;
                }
            }
        }

        out.extend_from_slice(&page[copied_up_to..]);
        out
    }
}

/// Splits a link after `scheme://host` or `//host`. Without a host, the origin is empty.
fn split_origin(link: &str) -> (&str, &str) {
    match link.split_once("//") {
        Some((scheme, rest)) if scheme.is_empty() || scheme.ends_with(':') => {
            let host_length = rest.find(['/', '?', '#']).unwrap_or(rest.len());
            link.split_at(scheme.len() + "//".len() + host_length)
        }
        _ => ("", link),
    }
}

/// The range of the value of the attribute at `start`, without quotes.
fn written_value(page: &[u8], start: usize) -> Range<usize> {
    let find = |from: usize, ends: &dyn Fn(u8) -> bool| {
        page[from..].iter().position(|byte| ends(*byte)).map_or(page.len(), |at| from + at)
    };
    let equals = find(start, &|byte| byte == b'=');
    let begin = find((equals + 1).min(page.len()), &|byte| !byte.is_ascii_whitespace());
    match page.get(begin) {
        Some(quote @ (b'"' | b'\'')) => begin + 1..find(begin + 1, &|byte| byte == *quote),
        _ => begin..find(begin, &|byte| byte == b'>' || byte.is_ascii_whitespace()),
    }
}

/// Escapes text for an attribute value, quoted or not.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('"', "&#34;").replace('\'', "&#39;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIX: &str = "/api/v1/namespaces/x/pods/p/proxy";

    fn links() -> Links {
        Links {
            prefix: PREFIX.into(),
            server: "10.1.0.5:80".into(),
            asked: "localhost:8001".into(),
        }
    }

    /// The cases of upstream's `transport_test.go`.
    #[test]
    fn links_are_rewritten_through_the_proxy() {
        for (link, through) in [
            ("/rewriteme", Some(format!("{PREFIX}/rewriteme"))),
            ("/a/?q=1#here", Some(format!("{PREFIX}/a/?q=1#here"))),
            ("http://10.1.0.5:80/a", Some(format!("{PREFIX}/a"))),
            ("//10.1.0.5:80/a", Some(format!("{PREFIX}/a"))),
            ("http://localhost:8001/a", Some(format!("http://localhost:8001{PREFIX}/a"))),
            ("https://example.com/a", None),
            ("relative/a", None),
            ("?a=//b", None),
            ("#top", None),
            ("mailto:a@b.c", None),
            ("", None),
            (&format!("{PREFIX}/again"), None),
        ] {
            assert_eq!(links().through_proxy(link), through, "{link}");
        }
    }

    #[test]
    fn html_rewriting_changes_only_links() {
        let page = r#"<!DOCTYPE html><A class=b HREF='/a?x=1&amp;y=2'>/a</A > <img alt="/no" src=/i>
            <script>if (1 < 2) { "<a href='/no'>" }</script><!-- <a href="/no"> --><p href="/no">"#;
        let wanted = page
            .replace("HREF='/a", &format!("HREF='{PREFIX}/a"))
            .replace("src=/i", &format!("src={PREFIX}/i"));
        assert_eq!(String::from_utf8_lossy(&links().rewrite_page(page.as_bytes())), wanted);
    }
}
