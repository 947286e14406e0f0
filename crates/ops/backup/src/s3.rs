//! A blocking S3 client for backups: multipart upload and streaming download. Requests are signed
//! with AWS Signature Version 4, using the standard AWS environment variables.

use std::env;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, Uri};
use knarr_gostd_core::hex;
use knarr_gostd_core::percent;
use knarr_http_client::redirect::{MAX_REDIRECTS, location, origin, without_query};
use knarr_http_client::{
    ExternalClient, ExternalOptions, RequestError, Retries, is_transient_status, with_causes,
};
use knarr_os::clock::now;
use knarr_pki::Trust;
use sha2::{Digest as _, Sha256};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::Error;

/// The part size of a multipart upload. S3 allows 10,000 parts, all but the last of at least 5 MiB;
/// Cloudflare R2 requires them to be equal.
const PART: usize = 16 << 20;
const MAX_PARTS: usize = 10_000;
/// Timeout for the response headers, and for each chunk of the body.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of attempts after transient errors. The pauses add up to 16 seconds.
const ATTEMPTS: u32 = 7;
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
/// The error codes that AWS's SDKs retry whatever the status.
const TRANSIENT: [&str; 4] = ["InternalError", "RequestTimeout", "ServiceUnavailable", "SlowDown"];
/// Maximum size of a response that is buffered.
const MAX_RESPONSE: usize = 1 << 20;

struct Credentials {
    id: String,
    secret: String,
    token: Option<String>,
    region: String,
}

/// The location of an S3 object, with a client for it.
pub struct Object {
    /// The endpoint. Its path is also the start of `path` and `bucket_path`.
    server: Uri,
    path: String,
    /// The path of the bucket; empty if its name is in the authority.
    bucket_path: String,
    key: String,
    credentials: Credentials,
    client: ExternalClient,
    runtime: Runtime,
}

type Query<'a> = &'a [(&'a str, &'a str)];

/// A request for an object.
struct Call<'a> {
    method: Method,
    query: Query<'a>,
    /// Headers that are not signed.
    headers: &'a [(&'a str, &'a str)],
    body: Bytes,
}

impl<'a> Call<'a> {
    fn new(method: Method, query: Query<'a>) -> Self {
        Self { method, query, headers: &[], body: Bytes::new() }
    }
}

/// A failed attempt.
enum Failure {
    Transient(io::Error),
    Permanent(io::Error),
}

impl Object {
    /// Parses `s3://BUCKET/KEY`; `None` for any other scheme. `endpoint` overrides AWS's.
    ///
    /// Fails if the URL is invalid or the environment has no credentials.
    pub fn from_url(url: &str, endpoint: Option<&str>) -> Result<Option<Self>, Error> {
        let Some(location) = url.strip_prefix("s3://") else { return Ok(None) };
        let parts =
            location.split_once('/').filter(|(bucket, key)| !bucket.is_empty() && !key.is_empty());
        let (bucket, key) =
            parts.ok_or_else(|| Error::S3(format!("{url} is not s3://BUCKET/KEY")))?;

        let credentials = Credentials::of_environment()?;
        Self::new(endpoint, bucket, key, credentials).map(Some)
    }

    fn new(
        endpoint: Option<&str>,
        bucket: &str,
        key: &str,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        let (server, bucket_path) = locate(endpoint, &credentials.region, bucket);
        let server: Uri =
            server.parse().map_err(|error| Error::S3(format!("{server}: {error}")))?;
        if server.scheme().is_none() || server.authority().is_none() || server.query().is_some() {
            return Err(Error::S3(format!(
                "invalid --endpoint-url {server}: expected https://HOST[:PORT][/PATH]"
            )));
        }

        let prefix = percent::decode(server.path().trim_end_matches('/')).into_owned();
        let bucket_path = format!("{prefix}{bucket_path}");
        let path = format!("{bucket_path}/{key}");

        let ca_bundle = env::var_os(CA_BUNDLE).filter(|file| !file.is_empty());
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self {
            server,
            path: percent::encode(&path, "/"),
            bucket_path: percent::encode(&bucket_path, "/"),
            key: key.to_owned(),
            credentials,
            client: client(ca_bundle.as_deref().map(Path::new))?,
            runtime,
        })
    }

    /// Whether the object exists.
    pub fn exists(&self) -> io::Result<bool> {
        let first_byte = Call { headers: &[("range", "bytes=0-0")], ..Call::new(Method::GET, &[]) };
        let response = self.send(&Call::new(Method::HEAD, &[])).or_else(|error| {
            // The response to HEAD has no body that could explain a 400.
            let is_unexplained = error.kind() == io::ErrorKind::InvalidInput;
            if is_unexplained { self.send(&first_byte) } else { Err(error) }
        });
        match response {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes the object.
    pub fn delete(&self) -> io::Result<()> {
        self.fetch_text(&Call::new(Method::DELETE, &[])).map(drop)
    }

    /// Lists the keys that begin with this one (ListObjectsV2), and returns what follows it.
    pub fn suffixes(mut self) -> io::Result<Vec<String>> {
        self.path = if self.bucket_path.is_empty() { "/".into() } else { self.bucket_path.clone() };
        let mut suffixes = Vec::new();
        let mut token = None::<String>;

        loop {
            let mut query = vec![("list-type", "2"), ("max-keys", "200"), ("prefix", &*self.key)];
            query.extend(token.as_deref().map(|token| ("continuation-token", token)));
            let page = self.fetch_text(&Call::new(Method::GET, &query))?;
            check_complete(&page)?;

            let keys = page.split("<Contents>").skip(1).filter_map(|it| element(it, "Key"));
            let keys = keys.map(unescape);
            suffixes.extend(keys.filter_map(|key| Some(key.strip_prefix(&self.key)?.to_owned())));

            let next = element(&page, "NextContinuationToken").map(unescape);
            if next.is_none() || next == token {
                return Ok(suffixes);
            }
            token = next;
        }
    }

    /// Starts a multipart upload. The object appears only after [`Upload::finish`].
    pub fn write(self) -> io::Result<Upload> {
        let begun = self.fetch_text(&Call::new(Method::POST, &[("uploads", "")]))?;
        let id = element(&begun, "UploadId").ok_or_else(|| io::Error::other("no UploadId"))?;
        Ok(Upload { id: unescape(id), object: self, part: Vec::new(), tags: Vec::new() })
    }

    /// Aborts the upload with this [ID](Upload::id), so that the server deletes its parts.
    pub fn abort(&self, id: &str) {
        if let Err(error) = self.fetch_text(&Call::new(Method::DELETE, &[("uploadId", id)])) {
            tracing::warn!(%error, upload = id, "failed to abort the multipart upload");
        }
    }

    /// Starts a download.
    pub fn read(self) -> io::Result<Download> {
        let answer = self.send(&Call::new(Method::GET, &[]))?;
        let tag = header(&answer, "etag").map(str::to_owned);
        let (piece, received, resumed_at) = Default::default();
        Ok(Download { body: answer.into_body(), object: self, piece, tag, received, resumed_at })
    }

    /// Sends a request and buffers the response body. S3 may send status 200 before it knows the
    /// outcome, and report an error in the body.
    fn fetch_text(&self, call: &Call<'_>) -> io::Result<String> {
        self.runtime.block_on(with_retries(async || {
            let body = text(self.attempt(call).await?).await.map_err(Failure::Transient)?;
            match element(&body, "Code") {
                Some(_) => Err(refused(StatusCode::OK, &body)),
                None => Ok(body),
            }
        }))
    }

    fn send(&self, call: &Call<'_>) -> io::Result<Response<Incoming>> {
        self.runtime.block_on(with_retries(async || self.attempt(call).await))
    }

    async fn attempt(&self, call: &Call<'_>) -> Result<Response<Incoming>, Failure> {
        let response = self.exchange(call).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let target = location(&self.server.to_string(), &response);
        let region = header(&response, "x-amz-bucket-region").map(str::to_owned);
        let body = text(response).await.unwrap_or_default();
        let region = region.as_deref().or(element(&body, "Region")).unwrap_or_default();

        let is_other_region = !region.is_empty() && region != self.credentials.region;
        if is_other_region && (status.is_redirection() || status == StatusCode::BAD_REQUEST) {
            let message = format!("the bucket is in another region: set AWS_REGION={region}");
            return Err(Failure::Permanent(io::Error::other(message)));
        }
        if let Some(target) = target {
            let message = format!(
                "the server redirects to {}: if you trust that endpoint, set --endpoint-url",
                without_query(&target)
            );
            return Err(Failure::Permanent(io::Error::other(message)));
        }
        Err(refused(status, &body))
    }

    /// Follows 307 and 308 with a new signature, but only within the endpoint's origin: another one
    /// would get the session token and the backup.
    async fn exchange(&self, call: &Call<'_>) -> Result<Response<Incoming>, Failure> {
        let mut path = self.path.clone();
        for _ in 0..MAX_REDIRECTS {
            let request = self.request(call, &path).map_err(Failure::Permanent)?;
            let url = request.uri().to_string();
            let response = self.client.send_once(request).await.map_err(|error| match error {
                RequestError::Connection(_) => Failure::Transient(io::Error::other(error)),
                // A timeout has already taken five minutes.
                _ => Failure::Permanent(io::Error::other(error)),
            })?;

            let keeps_method = matches!(response.status().as_u16(), 307 | 308);
            let target = location(&url, &response).filter(|target| origin(target) == origin(&url));
            match target.and_then(|target| target.parse::<Uri>().ok()) {
                Some(target) if keeps_method => target.path().clone_into(&mut path),
                _ => return Ok(response),
            }
        }
        Err(Failure::Permanent(io::Error::other(format!("more than {MAX_REDIRECTS} redirects"))))
    }

    fn request(&self, call: &Call<'_>, path: &str) -> io::Result<Request<Bytes>> {
        let Call { method, query, headers, body } = call;
        let authority = self.server.authority().map(|authority| authority.as_str());
        let canonical = CanonicalRequest {
            method: method.as_str(),
            host: authority.unwrap_or_default(),
            path,
            query: &query_text(query),
            body: &hex::encode(&Sha256::digest(body)),
            time: &now().strftime("%Y%m%dT%H%M%SZ").to_string(),
        };

        let scheme = self.server.scheme_str().unwrap_or("https");
        let separator = if canonical.query.is_empty() { "" } else { "?" };
        let mut request = Request::builder()
            .method(method)
            .uri(format!(
                "{scheme}://{}{}{separator}{}",
                canonical.host, canonical.path, canonical.query
            ))
            .header("authorization", self.credentials.sign(&canonical));
        for (name, value) in [&self.credentials.headers(&canonical)[..], headers].concat() {
            request = request.header(name, value);
        }

        if [Method::POST, Method::PUT].contains(method) {
            // Google Cloud Storage requires it even without a body.
            request = request.header("content-length", body.len());
        }
        if method == Method::PUT {
            // Buckets with Object Lock refuse a part without a checksum.
            request = request.header("content-md5", STANDARD.encode(md5::Md5::digest(body)));
        }

        request.body(body.clone()).map_err(io::Error::other)
    }
}

/// Repeats an attempt with exponential backoff. `Retry-After` is not used: a long one would end the
/// whole backup at the first throttled part.
async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T, Failure>) -> io::Result<T> {
    let mut retries = Retries::new(ATTEMPTS);
    loop {
        let error = match attempt().await {
            Ok(result) => return Ok(result),
            Err(Failure::Permanent(error)) => return Err(error),
            Err(Failure::Transient(error)) => error,
        };
        if !retries.wait(None).await {
            return Err(error);
        }
    }
}

fn header<'a>(response: &'a Response<Incoming>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// The server and the path of a bucket. AWS's certificate does not cover a bucket name with dots,
/// so that goes into the path.
fn locate(endpoint: Option<&str>, region: &str, bucket: &str) -> (String, String) {
    let in_path = format!("/{bucket}");
    match endpoint {
        Some(server) => (server.trim_end_matches('/').to_owned(), in_path),
        None if bucket.contains('.') => (format!("https://s3.{region}.amazonaws.com"), in_path),
        None => (format!("https://{bucket}.s3.{region}.amazonaws.com"), String::new()),
    }
}

/// A client that trusts the system's CAs and those in `ca_bundle`.
fn client(ca_bundle: Option<&Path>) -> Result<ExternalClient, Error> {
    let pem = ca_bundle.map(std::fs::read_to_string).transpose();
    let pem = pem.map_err(|error| Error::S3(format!("failed to read {CA_BUNDLE}: {error}")))?;
    let trust = pem.as_deref().map_or(Trust::System, Trust::SystemAnd);
    let tls = knarr_pki::client_config(trust, None);
    let tls = tls.map_err(|error| Error::S3(format!("failed to configure TLS: {error}")))?;

    let options = ExternalOptions {
        timeout: TIMEOUT,
        requires_tls: false,
        ..ExternalOptions::new(CA_BUNDLE)
    };
    Ok(ExternalClient::new(tls, options))
}

/// The signed parts of a request.
struct CanonicalRequest<'a> {
    method: &'a str,
    host: &'a str,
    path: &'a str,
    query: &'a str,
    /// The body's sha256.
    body: &'a str,
    /// The timestamp, such as 20130524T000000Z.
    time: &'a str,
}

impl Credentials {
    fn of_environment() -> Result<Self, Error> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let needed =
            |name| variable(name).ok_or_else(|| Error::S3(format!("s3: {name} is not set")));
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        Ok(Self {
            id: needed("AWS_ACCESS_KEY_ID")?,
            secret: needed("AWS_SECRET_ACCESS_KEY")?,
            token: variable("AWS_SESSION_TOKEN"),
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
        })
    }

    /// The signed headers, in canonical order.
    fn headers<'a>(&'a self, asked: &CanonicalRequest<'a>) -> Vec<(&'static str, &'a str)> {
        let token = self.token.as_deref().map(|token| ("x-amz-security-token", token));
        let headers = [
            ("host", asked.host),
            ("x-amz-content-sha256", asked.body),
            ("x-amz-date", asked.time),
        ];
        headers.into_iter().chain(token).collect()
    }

    /// The value of `Authorization`.
    fn sign(&self, request: &CanonicalRequest<'_>) -> String {
        let headers = self.headers(request);
        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let lines: String =
            headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let CanonicalRequest { method, path, query, body, time, .. } = request;
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body}");

        let day = &time[.."YYYYMMDD".len()];
        let scope = format!("{day}/{}/s3/aws4_request", self.region);
        let sum = hex::encode(&Sha256::digest(canonical));
        let string_to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{sum}");

        let key = format!("AWS4{}", self.secret).into_bytes();
        let key = [day, &self.region, "s3", "aws4_request"]
            .iter()
            .fold(key, |key, part| mac(&key, part).as_ref().to_vec());
        let signature = hex::encode(mac(&key, &string_to_sign).as_ref());

        let id = &self.id;
        format!(
            "AWS4-HMAC-SHA256 Credential={id}/{scope},SignedHeaders={names},Signature={signature}"
        )
    }
}

fn mac(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

/// A multipart upload in progress.
pub struct Upload {
    object: Object,
    id: String,
    part: Vec<u8>,
    /// The ETag of each uploaded part.
    tags: Vec<String>,
}

impl Upload {
    /// The server's ID of the upload.
    pub fn id(&self) -> &str {
        &self.id
    }

    fn send(&mut self) -> io::Result<()> {
        if self.tags.len() == MAX_PARTS {
            let limit = (MAX_PARTS as u64 * PART as u64) >> 30;
            let why = format!("a backup in S3 has at most {limit} GiB: write it to a file");
            return Err(io::Error::other(why));
        }
        let number = (self.tags.len() + 1).to_string();
        let query = [("partNumber", &*number), ("uploadId", &self.id)];
        let body = Bytes::from(std::mem::take(&mut self.part));
        let answer = self.object.send(&Call { body, ..Call::new(Method::PUT, &query) })?;
        let tag = header(&answer, "etag").ok_or_else(|| io::Error::other("a part has no ETag"))?;
        self.tags.push(tag.to_owned());
        Ok(())
    }

    /// Uploads the last part and completes the object.
    pub fn finish(&mut self) -> io::Result<()> {
        self.send()?;

        let part = |(index, tag): (usize, &String)| {
            let tag = tag.replace('&', "&amp;").replace('<', "&lt;");
            format!("<Part><PartNumber>{}</PartNumber><ETag>{tag}</ETag></Part>", index + 1)
        };
        let parts: String = self.tags.iter().enumerate().map(part).collect();
        let body = format!(
            "<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{parts}\
             </CompleteMultipartUpload>"
        );

        let query = [("uploadId", &*self.id)];
        let call = Call { body: body.into(), ..Call::new(Method::POST, &query) };
        let response = self.object.fetch_text(&call)?;

        // Servers differ in how the element's name ends: `Result` or `Response`.
        if !response.contains("<CompleteMultipartUpload") {
            return Err(io::Error::other("the server did not confirm that the upload is complete"));
        }
        check_complete(&response)
    }

    /// Aborts the upload, so that the server deletes its parts.
    pub fn abort(self) {
        self.object.abort(&self.id);
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() >= PART {
            self.send()?;
        }
        let taken = bytes.len().min(PART - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A download in progress.
pub struct Download {
    object: Object,
    body: Incoming,
    piece: Bytes,
    /// The ETag, which keeps a resumed download from mixing two versions of the object.
    tag: Option<String>,
    received: u64,
    /// The value of `received` when the download was last resumed.
    resumed_at: Option<u64>,
}

impl Download {
    /// The number of bytes that are yet to arrive, if the server has stated it.
    pub fn size(&self) -> Option<u64> {
        hyper::body::Body::size_hint(&self.body).exact()
    }

    /// Requests the rest after a broken connection, unless the last request brought nothing.
    fn resume(&mut self, error: io::Error) -> io::Result<()> {
        let has_advanced = self.resumed_at.replace(self.received) != Some(self.received);
        let Some(tag) = self.tag.as_deref().filter(|_| has_advanced) else { return Err(error) };
        let range = format!("bytes={}-", self.received);
        let headers = [("range", &*range), ("if-match", tag)];
        let answer =
            self.object.send(&Call { headers: &headers, ..Call::new(Method::GET, &[]) })?;
        if answer.status() != StatusCode::PARTIAL_CONTENT {
            return Err(error);
        }
        self.body = answer.into_body();
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let next = async { timeout(TIMEOUT, self.body.frame()).await };
            match self.object.runtime.block_on(next)? {
                Some(Ok(frame)) => {
                    self.piece = frame.into_data().unwrap_or_default();
                    self.received += self.piece.len() as u64;
                }
                Some(Err(error)) => self.resume(io::Error::other(with_causes(&error)))?,
                None => return Ok(0),
            }
        }

        let count = buf.len().min(self.piece.len());
        buf[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}

async fn text(answer: Response<Incoming>) -> io::Result<String> {
    let body = http_body_util::Limited::new(answer.into_body(), MAX_RESPONSE);
    let read = timeout(TIMEOUT, body.collect()).await?;
    Ok(String::from_utf8_lossy(&read.map_err(io::Error::other)?.to_bytes()).into_owned())
}

/// Converts an error response.
fn refused(status: StatusCode, response: &str) -> Failure {
    let code = element(response, "Code").unwrap_or(status.as_str());
    let message = element(response, "Message").or(status.canonical_reason()).unwrap_or_default();
    let kind = match status {
        StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
        StatusCode::BAD_REQUEST => io::ErrorKind::InvalidInput,
        _ => io::ErrorKind::Other,
    };
    let error = io::Error::new(kind, format!("S3 error {code}: {}", unescape(message)));

    match is_transient_status(status.as_u16()) || TRANSIENT.contains(&code) {
        true => Failure::Transient(error),
        false => Failure::Permanent(error),
    }
}

/// The text of the first element of this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}

/// Fails unless the XML root element is closed. HTTP cannot detect truncation of a response that
/// has neither a length nor chunks.
fn check_complete(xml: &str) -> io::Result<()> {
    let root = xml.split('<').skip(1).find(|tag| !tag.starts_with(['?', '!']));
    let is_closed = root.is_some_and(|tag| {
        let name = tag.split(|sign: char| sign == '>' || sign.is_whitespace()).next();
        tag.trim_end().ends_with("/>") || name.is_some_and(|it| xml.contains(&format!("</{it}>")))
    });
    is_closed.then_some(()).ok_or_else(|| io::Error::other("the server's response was cut off"))
}

/// Replaces XML's predefined entities and character references.
fn unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(';').and_then(|(name, rest)| Some((entity(name)?, rest))) {
            Some((character, rest)) => plain.extend([character].into_iter().chain(rest.chars())),
            None => plain.extend(["&", part]),
        }
    }
    plain
}

fn entity(name: &str) -> Option<char> {
    let predefined = [("lt", '<'), ("gt", '>'), ("quot", '"'), ("apos", '\''), ("amp", '&')];
    match (name.strip_prefix("#x"), name.strip_prefix('#')) {
        (Some(digits), _) => char::from_u32(u32::from_str_radix(digits, 16).ok()?),
        (_, Some(digits)) => char::from_u32(digits.parse().ok()?),
        _ => predefined.iter().find(|(entity, _)| *entity == name).map(|(_, character)| *character),
    }
}

/// The canonical query string: sorted, with a value for each parameter.
fn query_text(query: Query<'_>) -> String {
    let mut query: Vec<String> = query
        .iter()
        .map(|(name, value)| {
            format!("{}={}", percent::encode(name, ""), percent::encode(value, ""))
        })
        .collect();
    query.sort_unstable();
    query.join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_complete_only_with_the_end_of_its_root_element() {
        let whole = "<?xml version=\"1.0\"?>\n <Result xmlns=\"x\"><ETag>a</ETag></Result>";
        check_complete(whole).unwrap();
        check_complete("<Result/>\n").unwrap();
        for length in 0..whole.len() {
            check_complete(&whole[..length]).unwrap_err();
        }
    }

    /// "Signature Calculations for the Authorization Header", Amazon S3 API Reference.
    #[test]
    fn sigv4_signatures_match_the_aws_examples() {
        let credentials = Credentials {
            id: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            token: None,
            region: "us-east-1".to_owned(),
        };

        for (query, signature) in [
            (
                &[("lifecycle", "")][..],
                "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543",
            ),
            (
                &[("prefix", "J"), ("max-keys", "2")],
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            let signed = credentials.sign(&CanonicalRequest {
                method: "GET",
                host: "examplebucket.s3.amazonaws.com",
                path: "/",
                query: &query_text(query),
                body: &hex::encode(&Sha256::digest("")),
                time: "20130524T000000Z",
            });
            let expected = format!(
                "AWS4-HMAC-SHA256 \
                 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
                 SignedHeaders=host;x-amz-content-sha256;x-amz-date,Signature={signature}"
            );
            assert_eq!(signed, expected);
        }
    }

    #[test]
    fn bucket_with_dots_uses_a_path_style_url() {
        let place = |bucket| <[String; 2]>::from(locate(None, "eu-west-1", bucket)).concat();
        assert_eq!(place("a.b"), "https://s3.eu-west-1.amazonaws.com/a.b");
        assert_eq!(place("ab"), "https://ab.s3.eu-west-1.amazonaws.com");
    }

    /// An object on a server that sends these responses in turn, each as status and headers, and
    /// body. The thread returns the heads of the requests.
    fn scripted(responses: &[(&str, &str)]) -> (Object, std::thread::JoinHandle<Vec<String>>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());

        let encode = |(head, body): &(&str, &str)| match head.contains("content-length") {
            true => format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{body}"),
            false => {
                let length = format!("content-length: {}", body.len());
                format!("HTTP/1.1 {head}\r\n{length}\r\nconnection: close\r\n\r\n{body}")
            }
        };
        let responses: Vec<_> = responses.iter().map(encode).collect();

        let serve = move |response: String| {
            let mut stream = io::BufReader::new(listener.accept().unwrap().0);
            let lines = io::BufRead::lines(&mut stream).map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let length = length.map_or(0, |it| it.parse().unwrap());
            io::copy(&mut (&mut stream).take(length), &mut io::sink()).unwrap();
            stream.get_mut().write_all(response.as_bytes()).unwrap();
            head.join("\n") + "\n"
        };

        (object_at(&server), std::thread::spawn(|| responses.into_iter().map(serve).collect()))
    }

    fn object_at(endpoint: &str) -> Object {
        let credentials =
            Credentials { id: "x".into(), secret: "x".into(), token: None, region: "x".into() };
        Object::new(Some(endpoint), "b", "k", credentials).unwrap()
    }

    const BEGUN: (&str, &str) = ("200 OK", "<Result><UploadId>1</UploadId></Result>");
    const STORED: (&str, &str) = ("200 OK\r\netag: e", "");

    #[test]
    fn multipart_upload_has_fixed_size_parts_with_lengths_and_checksums() {
        let (object, requests) = scripted(&[BEGUN, STORED, STORED]);
        let mut upload = object.write().unwrap();
        upload.write_all(&[vec![0; PART], b"abc".to_vec()].concat()).unwrap();
        upload.send().unwrap();
        let requests = requests.join().unwrap();
        for (request, length) in requests.iter().zip([0, PART, 3]) {
            assert!(request.contains(&format!("content-length: {length}\n")), "{request}");
        }
        // The digest of "abc" in RFC 1321.
        assert!(requests[2].contains("content-md5: kAFQmDzST7DWlj99KOF/cg==\n"));
        upload.tags.resize(MAX_PARTS, String::new());
        assert!(upload.send().unwrap_err().to_string().contains("at most 156 GiB"));
    }

    #[test]
    fn transient_errors_of_an_upload_are_retried() {
        let (object, _) = scripted(&[
            BEGUN,
            ("400 Bad Request", "<Error><Code>RequestTimeout</Code></Error>"),
            ("503 Service Unavailable", ""),
            STORED,
            ("200 OK", "<Error><Code>InternalError</Code></Error>"),
            ("200 OK", "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>"),
        ]);
        object.write().unwrap().finish().unwrap();
    }

    #[test]
    fn upload_fails_unless_its_completion_is_confirmed() {
        for body in ["<?xml version=\"1.0\"?>", "<a/>", "<Error><Code>InvalidPart</Code></Error>"] {
            let (object, _) = scripted(&[BEGUN, STORED, ("200 OK", body)]);
            object.write().unwrap().finish().unwrap_err();
        }
    }

    #[test]
    fn wrong_region_is_named() {
        let error = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>y</Region></Error>";
        for responses in [
            &[("301 Moved Permanently\r\nx-amz-bucket-region: y", "")][..],
            &[("400 Bad Request\r\nx-amz-bucket-region: y", "")],
            &[("400 Bad Request", ""), ("400 Bad Request", error)],
        ] {
            let error = scripted(responses).0.exists().unwrap_err().to_string();
            assert!(error.ends_with("AWS_REGION=y"), "{error}");
        }
    }

    #[test]
    fn broken_download_resumes_only_with_the_rest_of_the_same_object() {
        let download = |rest| {
            let cut = ("200 OK\r\netag: e\r\ncontent-length: 5", "ab");
            let (object, requests) = scripted(&[cut, rest]);
            (io::read_to_string(object.read().unwrap()).ok(), requests.join().unwrap().remove(1))
        };

        let (text, request) = download(("206 Partial Content", "cde"));
        assert_eq!(text.as_deref(), Some("abcde"));
        assert!(request.contains("range: bytes=2-\n") && request.contains("if-match: e\n"));

        for rest in [
            ("200 OK", "abcde"),
            ("412 Precondition Failed", ""),
            ("206 Partial Content\r\ncontent-length: 3", ""),
        ] {
            assert_eq!(download(rest).0, None);
        }
    }

    #[test]
    fn character_references_are_decoded_once() {
        assert_eq!(unescape("a&#39;b&#x9;&quot;&amp;lt;&c;&"), "a'b\t\"&lt;&c;&");
    }

    #[test]
    fn object_keys_are_percent_encoded_for_signing() {
        assert_eq!(percent::encode("/a b/ü+$.knarr", "/"), "/a%20b/%C3%BC%2B%24.knarr");
    }

    #[test]
    fn endpoint_may_have_a_path() {
        let object = object_at("https://s3.invalid/storage/v1/");
        let request = object.request(&Call::new(Method::GET, &[]), &object.path).unwrap();
        assert_eq!(request.uri().to_string(), "https://s3.invalid/storage/v1/b/k");
        assert_eq!(object.bucket_path, "/storage/v1/b");
    }

    #[test]
    fn redirect_is_followed_only_within_the_origin() {
        let (object, requests) = scripted(&[("307 Moved\r\nlocation: /c/k?uploads=", ""), BEGUN]);
        object.write().unwrap();
        let request = requests.join().unwrap().remove(1);
        assert!(request.starts_with("POST /c/k?uploads= ") && request.contains("Signature="));

        let (other, _) = scripted(&[STORED]);
        let head = format!("307 Moved\r\nlocation: {}", other.server);
        let error = scripted(&[(head.as_str(), "")]).0.exists().unwrap_err().to_string();
        assert!(error.contains(&format!("redirects to {}", other.server)), "{error}");
    }

    #[test]
    fn private_ca_is_named_as_the_cause_and_trusted_from_a_bundle() {
        let dns = vec!["localhost".into()];
        let identity = knarr_pki::Identity { name: "s3".into(), dns, ..Default::default() };
        let signed = knarr_pki::self_signed(&identity).unwrap();
        let tls = knarr_pki::server_config(&signed, knarr_pki::Clients::Anyone).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();

        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let connection = rustls::ServerConnection::new(tls.clone()).unwrap();
                let mut stream = rustls::StreamOwned::new(connection, socket);
                let lines = io::BufRead::lines(io::BufReader::new(&mut stream));
                if lines.map_while(Result::ok).any(|line| line.is_empty()) {
                    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").unwrap();
                    stream.flush().unwrap();
                }
            }
        });

        let mut object = object_at(&format!("https://localhost:{port}"));
        let error = object.exists().unwrap_err().to_string();
        assert!(error.contains("UnknownIssuer") && error.ends_with(CA_BUNDLE), "{error}");

        let bundle = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(bundle.path(), &signed.certificate).unwrap();
        object.client = client(Some(bundle.path())).unwrap();
        assert!(object.exists().unwrap());
    }

    #[test]
    fn long_retry_after_does_not_end_the_retries() {
        let (object, _) = scripted(&[("503 Slow Down\r\nretry-after: 120", ""), STORED]);
        assert!(object.exists().unwrap());
    }
}
