//! Routes a request to one of the specification's endpoints.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::percent;

use crate::{Code, Digest, Error, Reference, Repository, Tag};

/// A parsed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// `GET /v2/`.
    Ping,
    /// `GET /v2/_catalog`.
    Catalog(TagPage),
    /// A request about one repository.
    On(Repository, Action),
}

/// What a request does in a repository. An upload is named by its session ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads a blob, or checks that it exists.
    GetBlob(Digest),
    /// Deletes a blob.
    DeleteBlob(Digest),
    /// Uploads a blob in one request.
    PostBlob(Digest),
    /// Adds a blob of another repository, or of any. Failing that, it starts an upload.
    MountBlob(Digest, Option<Repository>),
    /// Starts an upload.
    StartUpload,
    /// Reports how much of an upload has arrived.
    UploadStatus(String),
    /// Appends a chunk.
    AppendUpload(String),
    /// Appends the last chunk, and stores the blob.
    FinishUpload(String, Digest),
    /// Discards an upload.
    CancelUpload(String),
    /// Reads a manifest, or checks that it exists.
    GetManifest(Reference),
    /// Stores a manifest.
    PutManifest(Reference),
    /// Deletes a tag, or a manifest with its tags.
    DeleteManifest(Reference),
    /// Lists tags.
    ListTags(TagPage),
}

/// The pagination of a tag list or of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagPage {
    limit: Option<usize>,
    after: String,
}

#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl Query<'_> {
    fn get(self, name: &str) -> Option<String> {
        let mut pairs = self.0.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| percent::decode_query(value).into())
    }

    fn digest(self, name: &str) -> Result<Option<Digest>, Error> {
        self.get(name).map(|text| Digest::parse(&text)).transpose()
    }
}

impl Operation {
    /// Parses a request line. `query` is still percent-encoded.
    pub fn parse(method: &str, path: &str, query: &str) -> Result<Self, Error> {
        let method = if method == "HEAD" { "GET" } else { method };
        let path = percent::decode(path);
        let query = Query(query);
        let parts: Vec<&str> = path.split('/').collect();

        let (name, action) = match &parts[..] {
            ["", "v2"] | ["", "v2", ""] if method == "GET" => return Ok(Self::Ping),
            ["", "v2", "_catalog"] if method == "GET" => return page(query).map(Self::Catalog),
            ["", "v2", name @ .., "blobs", "uploads", id] => (name, upload(method, id, query)),
            ["", "v2", name @ .., "blobs", "uploads"] => (name, upload(method, "", query)),
            ["", "v2", name @ .., "blobs", digest] => (name, blob(method, digest)),
            ["", "v2", name @ .., "manifests", reference] => (name, manifest(method, reference)),
            ["", "v2", name @ .., "tags", "list"] => (name, tags(method, query)),
            _ => return Err(Code::NoEndpoint.with("the registry has no such endpoint")),
        };

        let repository = Repository::parse(&name.join("/"))?;
        let unsupported = || Code::NoMethod.with(format!("this endpoint does not take {method}"));
        Ok(Self::On(repository, action?.ok_or_else(unsupported)?))
    }

    /// Whether it needs no write access.
    pub fn is_read(&self) -> bool {
        use Action::{GetBlob, GetManifest, ListTags};
        matches!(
            self,
            Self::Ping | Self::Catalog(_) | Self::On(_, GetBlob(_) | GetManifest(_) | ListTags(_))
        )
    }
}

fn upload(method: &str, id: &str, query: Query<'_>) -> Result<Option<Action>, Error> {
    Ok(Some(match (method, id) {
        ("POST", "") => start(query)?,
        (_, "") => return Ok(None),
        ("GET", id) => Action::UploadStatus(id.into()),
        ("PATCH", id) => Action::AppendUpload(id.into()),
        ("PUT", id) => {
            let missing = || Code::DigestInvalid.with("the query parameter digest is missing");
            Action::FinishUpload(id.into(), query.digest("digest")?.ok_or_else(missing)?)
        }
        ("DELETE", id) => Action::CancelUpload(id.into()),
        _ => return Ok(None),
    }))
}

fn start(query: Query<'_>) -> Result<Action, Error> {
    if query.get("digest-algorithm").is_some_and(|it| it != "sha256" && it != "sha512") {
        return Err(Code::DigestInvalid.with("digest-algorithm must be sha256 or sha512"));
    }
    if let Some(digest) = query.digest("mount")? {
        // `from` is only a hint, in which some clients name another registry's repository.
        let from = query.get("from").and_then(|name| Repository::parse(&name).ok());
        return Ok(Action::MountBlob(digest, from));
    }
    Ok(query.digest("digest")?.map_or(Action::StartUpload, Action::PostBlob))
}

fn blob(method: &str, digest: &str) -> Result<Option<Action>, Error> {
    let digest = Digest::parse(digest)?;
    Ok(match method {
        "GET" => Some(Action::GetBlob(digest)),
        "DELETE" => Some(Action::DeleteBlob(digest)),
        _ => None,
    })
}

fn manifest(method: &str, text: &str) -> Result<Option<Action>, Error> {
    let code = if method == "PUT" { Code::ManifestInvalid } else { Code::ManifestUnknown };
    let reference = match Tag::parse(text) {
        Some(tag) => Reference::Tag(tag),
        None if text.contains(':') => Reference::Digest(Digest::parse(text)?),
        None => return Err(code.with(format!("invalid tag {text:?}"))),
    };
    Ok(match method {
        "GET" => Some(Action::GetManifest(reference)),
        "PUT" => Some(Action::PutManifest(reference)),
        "DELETE" => Some(Action::DeleteManifest(reference)),
        _ => None,
    })
}

fn tags(method: &str, query: Query<'_>) -> Result<Option<Action>, Error> {
    Ok((method == "GET").then_some(Action::ListTags(page(query)?)))
}

fn page(query: Query<'_>) -> Result<TagPage, Error> {
    let limit = query.get("n").map(|text| text.parse()).transpose();
    let limit = limit.map_err(|_| Code::QueryInvalid.with("n must be a number"))?;
    Ok(TagPage { limit, after: query.get("last").unwrap_or_default() })
}

impl TagPage {
    /// The response's body, and its `Link` header if more tags follow.
    pub fn of(&self, name: &Repository, mut tags: Vec<String>) -> (String, Option<String>) {
        let link = self.select(&format!("{name}/tags/list"), &mut tags);
        let body = knarr_json_core::json!({"name": name.to_string(), "tags": tags});
        (body.to_string(), link)
    }

    /// The same for the catalog, given each [`Repository::file_name`].
    pub fn of_catalog(&self, file_names: &[String]) -> (String, Option<String>) {
        let mut names: Vec<String> = file_names.iter().map(|it| it.replace('+', "/")).collect();
        let link = self.select("_catalog", &mut names);
        (knarr_json_core::json!({"repositories": names}).to_string(), link)
    }

    /// Reduces `names` to this page, and returns the link to the next.
    fn select(&self, path: &str, names: &mut Vec<String>) -> Option<String> {
        names.retain(|name| *name > self.after);
        names.sort();

        let limit = self.limit.filter(|limit| names.len() > *limit)?;
        names.truncate(limit);
        names.last().map(|last| format!("</v2/{path}?n={limit}&last={last}>; rel=\"next\""))
    }
}

#[cfg(test)]
mod tests {
    use knarr_random_core::Random;

    use super::*;

    fn parse(line: &str) -> Result<Operation, Error> {
        let line = line.replace("HEX", &"a".repeat(64));
        let (method, target) = line.split_once(' ').unwrap();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Operation::parse(method, path, query)
    }

    #[test]
    fn endpoint_is_found_from_the_end_of_the_path() {
        for (line, name, action, is_read) in [
            ("HEAD /v2/a/blobs/blobs/sha256:HEX", "a/blobs", "GetBlob", true),
            ("GET /v2/tags/list/manifests/_v1.0", "tags/list", "GetManifest(Tag", true),
            ("GET /v2/a/manifests/sha256%3AHEX?ns=docker.io", "a", "GetManifest(Digest", true),
            ("GET /v2/a/manifests/tags/list", "a/manifests", "ListTags", true),
            ("POST /v2/a/blobs/uploads/", "a", "StartUpload", false),
            ("POST /v2/a/blobs/uploads/?digest=sha512%3AHEXHEX", "a", "PostBlob", false),
            ("POST /v2/a/blobs/uploads/?from=b%2Fc&mount=sha256:HEX", "a", "MountBlob", false),
            ("GET /v2/a/blobs/uploads/1", "a", "UploadStatus", false),
            ("PUT /v2/a/blobs/uploads/1?digest=sha256:HEX", "a", "FinishUpload", false),
            ("DELETE /v2/a/manifests/v1", "a", "DeleteManifest", false),
        ] {
            let operation = parse(line).unwrap();
            assert_eq!(operation.is_read(), is_read, "{line}");
            let Operation::On(repository, found) = operation else { panic!("{line}") };
            assert_eq!(repository.to_string(), name);
            assert!(format!("{found:?}").starts_with(action), "{line}: {found:?}");
        }
    }

    #[test]
    fn malformed_requests_get_the_specified_code() {
        for (line, expected) in [
            ("GET /v2/../manifests/v1", (400, "NAME_INVALID")),
            ("GET /v2/a%2F%2E%2E/manifests/v1", (400, "NAME_INVALID")),
            ("GET /v2/App/tags/list", (400, "NAME_INVALID")),
            ("GET /v2/tags/list", (400, "NAME_INVALID")),
            ("GET /v2/a/manifests/..", (404, "MANIFEST_UNKNOWN")),
            ("PUT /v2/a/manifests/.hidden", (400, "MANIFEST_INVALID")),
            ("PUT /v2/a/manifests/sha256:baddigeststring", (400, "DIGEST_INVALID")),
            ("GET /v2/a/blobs/md5:HEX", (400, "DIGEST_INVALID")),
            ("PUT /v2/a/blobs/uploads/1", (400, "DIGEST_INVALID")),
            ("POST /v2/a/blobs/uploads/?digest-algorithm=md5", (400, "DIGEST_INVALID")),
            ("PUT /v2/a/blobs/sha256:HEX", (405, "UNSUPPORTED")),
            ("GET /v2/a/referrers/sha256:HEX", (404, "UNSUPPORTED")),
        ] {
            assert_eq!(parse(line).unwrap_err().code.wire(), expected, "{line}");
        }
    }

    #[test]
    fn tags_are_sorted_and_paginated() {
        let page = |query: &str| {
            let parsed = parse(&format!("GET /v2/a/tags/list?{query}")).unwrap();
            let Operation::On(name, Action::ListTags(page)) = parsed else { panic!() };
            page.of(&name, ["c", "a", "B"].map(String::from).into())
        };
        let body = |tags: &str| format!(r#"{{"name":"a","tags":[{tags}]}}"#);
        let next = "</v2/a/tags/list?n=2&last=a>; rel=\"next\"";
        assert_eq!(page("n=2"), (body(r#""B","a""#), Some(next.into())));
        assert_eq!(page("n=1&last=a"), (body(r#""c""#), None));
        assert_eq!(page("n=0"), (body(""), None));
    }

    #[test]
    fn accepted_names_are_single_path_components() {
        let pieces = ["a", "b/", "0", ".", "..", "/", "%2F", "%2e", "%00", "+", ":", "@", "_", "é"];
        let mut random = Random(1);
        let mut accepted = 0;

        for _ in 0..20_000 {
            let mut word =
                || -> String { (0..=random.below(4)).map(|_| random.pick(&pieces)).collect() };
            let line = format!("PUT /v2/{}/manifests/{}", word(), word());
            if let Ok(Operation::On(name, Action::PutManifest(tag))) = parse(&line) {
                accepted += 1;
                for file in [name.file_name(), tag.to_string()] {
                    assert!(!file.contains(['/', '\0']) && !file.starts_with('.'), "{line}");
                }
                assert_eq!(name.file_name().replace('+', "/"), name.to_string());
            }
        }

        assert!(accepted > 10, "{accepted}");
    }

    #[test]
    fn catalog_lists_repositories() {
        let Operation::Catalog(page) = parse("GET /v2/_catalog?n=1").unwrap() else { panic!() };
        let (body, next) = page.of_catalog(&["c".into(), "a+b".into()]);

        assert_eq!(body, r#"{"repositories":["a/b"]}"#);
        assert_eq!(next.unwrap(), "</v2/_catalog?n=1&last=a/b>; rel=\"next\"");
    }
}
