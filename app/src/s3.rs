//! Objects of S3, or of anything that speaks its language, for backups: written in parts, and read
//! as they come. Requests are signed by AWS's Signature Version 4, with the variables that AWS's
//! own tools read.

use std::env;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use knarr_images::Connector;
use knarr_pki::Trust;
use sha2::{Digest as _, Sha256};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::process::{Fatal, now};

/// Bytes of a part. There may be 10,000 of them, and all but the last need 5 MiB; Cloudflare R2
/// needs them to be equal.
const PART: usize = 16 << 20;
/// How long one request may take until its answer begins, and the next bytes of that.
const PATIENCE: Duration = Duration::from_secs(300);
/// How often a request is sent again that found nobody, or a server that could not answer.
const ATTEMPTS: u32 = 5;
/// The longest answer that is read whole.
const LONGEST: usize = 1 << 20;

/// Where S3 is.
#[derive(Clone, Debug, Args)]
pub(crate) struct S3Flags {
    /// For s3://BUCKET/KEY: the server, if it is not AWS's. Credentials and region are those of the
    /// usual variables, AWS_ACCESS_KEY_ID and so on.
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    endpoint_url: Option<String>,
}

/// Who asks.
struct Credentials {
    id: String,
    secret: String,
    token: Option<String>,
    region: String,
}

/// One object.
pub(crate) struct Object {
    /// Scheme and authority.
    server: Uri,
    path: String,
    credentials: Credentials,
    client: Client<HttpsConnector<Connector>, Full<Bytes>>,
    runtime: Runtime,
}

type Query<'a> = &'a [(&'a str, &'a str)];

impl Object {
    /// The object that a URL such as `s3://BUCKET/KEY` names; `None` if it is none of S3's.
    ///
    /// # Errors
    /// What is missing.
    pub(crate) fn named(url: &str, flags: &S3Flags) -> Result<Option<Self>, Fatal> {
        let Some(place) = url.strip_prefix("s3://") else { return Ok(None) };
        let named =
            place.split_once('/').filter(|(bucket, key)| !bucket.is_empty() && !key.is_empty());
        let (bucket, key) = named.ok_or_else(|| Fatal(format!("{url} is not s3://BUCKET/KEY")))?;
        let credentials = Credentials::of_environment()?;
        let (server, path) = locate(flags.endpoint_url.as_deref(), &credentials.region, bucket);
        let path = format!("{path}/{key}");
        let server: Uri = server.parse().map_err(|error| Fatal(format!("{server}: {error}")))?;
        if server.scheme().is_none() || server.authority().is_none() || server.path() != "/" {
            return Err(Fatal(format!("--endpoint-url {server} is not such as https://HOST:PORT")));
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Some(Self {
            server,
            path: encoded(&path, "/"),
            credentials,
            client: client()?,
            runtime,
        }))
    }

    /// Whether it is there already.
    pub(crate) fn exists(&self) -> io::Result<bool> {
        let asked = self.runtime.block_on(self.ask(Method::HEAD, &[], Bytes::new()));
        match asked {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Begins to write it. Nothing is there before [`Upload::finish`].
    pub(crate) fn write(self) -> io::Result<Upload> {
        let begun = self.told(Method::POST, &[("uploads", "")], Bytes::new())?;
        let id = element(&begun, "UploadId").ok_or_else(|| io::Error::other("no UploadId"))?;
        Ok(Upload { id: id.to_owned(), object: self, part: Vec::new(), tags: Vec::new() })
    }

    /// Begins to read it.
    pub(crate) fn read(self) -> io::Result<Download> {
        let answer = self.runtime.block_on(self.ask(Method::GET, &[], Bytes::new()))?;
        Ok(Download { body: answer.into_body(), piece: Bytes::new(), object: self })
    }

    /// Asks, and reads all of the answer.
    fn told(&self, method: Method, query: Query<'_>, body: Bytes) -> io::Result<String> {
        self.runtime.block_on(async { text(self.ask(method, query, body).await?).await })
    }

    /// Asks until there is an answer that is none of a server in trouble.
    async fn ask(
        &self,
        method: Method,
        query: Query<'_>,
        body: Bytes,
    ) -> io::Result<Response<Incoming>> {
        let mut pause = Duration::from_millis(250);
        for attempt in 1.. {
            let request = self.request(&method, query, body.clone())?;
            let answer = timeout(PATIENCE, self.client.request(request)).await;
            let error = match answer.map_err(io::Error::from)?.map_err(io::Error::other) {
                Ok(answer) if answer.status().is_success() => return Ok(answer),
                Ok(answer) => {
                    let status = answer.status();
                    let region = answer.headers().get("x-amz-bucket-region");
                    if let Some(region) = region.and_then(|region| region.to_str().ok())
                        && status.is_redirection()
                    {
                        let why =
                            format!("the bucket is in another region: set AWS_REGION={region}");
                        return Err(io::Error::other(why));
                    }
                    let error = refused(status, &text(answer).await.unwrap_or_default());
                    let is_busy =
                        status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                    if !is_busy {
                        return Err(error);
                    }
                    error
                }
                Err(error) => error,
            };
            if attempt == ATTEMPTS {
                return Err(error);
            }
            sleep(pause).await;
            pause *= 2;
        }
        unreachable!("the last attempt returns")
    }

    fn request(
        &self,
        method: &Method,
        query: Query<'_>,
        body: Bytes,
    ) -> io::Result<Request<Full<Bytes>>> {
        let authority = self.server.authority().map(|authority| authority.as_str());
        let asked = Asked {
            method: method.as_str(),
            host: authority.unwrap_or_default(),
            path: &self.path,
            query: &query_text(query),
            body: &hex(&Sha256::digest(&body)),
            time: &now().strftime("%Y%m%dT%H%M%SZ").to_string(),
        };
        let scheme = self.server.scheme_str().unwrap_or("https");
        let sign = if asked.query.is_empty() { "" } else { "?" };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{scheme}://{}{}{sign}{}", asked.host, asked.path, asked.query))
            .header("authorization", self.credentials.sign(&asked));
        for (name, value) in self.credentials.headers(&asked) {
            request = request.header(name, value);
        }
        if method == Method::PUT {
            // Buckets with Object Lock refuse a part without a checksum.
            request = request.header("content-md5", STANDARD.encode(md5::Md5::digest(&body)));
        }
        request.body(Full::new(body)).map_err(io::Error::other)
    }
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

fn client() -> Result<Client<HttpsConnector<Connector>, Full<Bytes>>, Fatal> {
    let tls = knarr_pki::client_config(Trust::System, None);
    let tls = tls.map_err(|error| Fatal(format!("no TLS: {error}")))?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    let tls = HttpsConnectorBuilder::new().with_tls_config((*tls).clone()).https_or_http();
    let connector = tls.enable_http1().wrap_connector(Connector::new(tcp));
    Ok(Client::builder(TokioExecutor::new()).build(connector))
}

/// What a signature is made of.
struct Asked<'a> {
    method: &'a str,
    host: &'a str,
    path: &'a str,
    query: &'a str,
    /// The body's sha256.
    body: &'a str,
    /// Such as 20130524T000000Z.
    time: &'a str,
}

impl Credentials {
    fn of_environment() -> Result<Self, Fatal> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let needed = |name| variable(name).ok_or_else(|| Fatal(format!("s3: {name} is not set")));
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        Ok(Self {
            id: needed("AWS_ACCESS_KEY_ID")?,
            secret: needed("AWS_SECRET_ACCESS_KEY")?,
            token: variable("AWS_SESSION_TOKEN"),
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
        })
    }

    /// What is signed of the headers, in order.
    fn headers<'a>(&'a self, asked: &Asked<'a>) -> Vec<(&'static str, &'a str)> {
        let token = self.token.as_deref().map(|token| ("x-amz-security-token", token));
        let headers = [
            ("host", asked.host),
            ("x-amz-content-sha256", asked.body),
            ("x-amz-date", asked.time),
        ];
        headers.into_iter().chain(token).collect()
    }

    /// The value of `Authorization`.
    fn sign(&self, asked: &Asked<'_>) -> String {
        let headers = self.headers(asked);
        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let lines: String =
            headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let Asked { method, path, query, body, time, .. } = asked;
        let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body}");
        let day = &time[..8];
        let scope = format!("{day}/{}/s3/aws4_request", self.region);
        let sum = hex(&Sha256::digest(canonical));
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{sum}");
        let key = format!("AWS4{}", self.secret).into_bytes();
        let key = [day, &self.region, "s3", "aws4_request"]
            .iter()
            .fold(key, |key, part| mac(&key, part).as_ref().to_vec());
        let signature = hex(mac(&key, &text).as_ref());
        let id = &self.id;
        format!(
            "AWS4-HMAC-SHA256 Credential={id}/{scope},SignedHeaders={names},Signature={signature}"
        )
    }
}

fn mac(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

/// An object that is being written.
pub(crate) struct Upload {
    object: Object,
    id: String,
    part: Vec<u8>,
    /// What the server says of each part.
    tags: Vec<String>,
}

impl Upload {
    fn send(&mut self) -> io::Result<()> {
        let number = (self.tags.len() + 1).to_string();
        let query = [("partNumber", &*number), ("uploadId", &self.id)];
        let part = Bytes::from(std::mem::take(&mut self.part));
        let object = &self.object;
        let answer = object.runtime.block_on(object.ask(Method::PUT, &query, part))?;
        let tag = answer.headers().get("etag").and_then(|tag| tag.to_str().ok());
        self.tags.push(tag.ok_or_else(|| io::Error::other("a part has no ETag"))?.to_owned());
        Ok(())
    }

    /// Has the object be there, whole.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.send()?;
        let part = |(at, tag): (usize, &String)| {
            let tag = tag.replace('&', "&amp;").replace('<', "&lt;");
            format!("<Part><PartNumber>{}</PartNumber><ETag>{tag}</ETag></Part>", at + 1)
        };
        let parts: String = self.tags.iter().enumerate().map(part).collect();
        let body = format!(
            "<CompleteMultipartUpload xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{parts}\
             </CompleteMultipartUpload>"
        );
        let told = self.object.told(Method::POST, &[("uploadId", &self.id)], body.into())?;
        // It may begin to answer before it knows how that ends.
        match element(&told, "Code") {
            Some(_) => Err(refused(StatusCode::OK, &told)),
            None => Ok(()),
        }
    }

    /// Has the server forget what it was sent.
    pub(crate) fn abort(self) {
        let told = self.object.told(Method::DELETE, &[("uploadId", &self.id)], Bytes::new());
        if let Err(error) = told {
            tracing::warn!(%error, "the server keeps an unfinished upload, {}", self.id);
        }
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

/// An object that is being read.
pub(crate) struct Download {
    object: Object,
    body: Incoming,
    piece: Bytes,
}

impl Read for Download {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let next = async { timeout(PATIENCE, self.body.frame()).await };
            match self.object.runtime.block_on(next)? {
                Some(frame) => {
                    let frame = frame.map_err(io::Error::other)?;
                    self.piece = frame.into_data().unwrap_or_default();
                }
                None => return Ok(0),
            }
        }
        let count = buf.len().min(self.piece.len());
        buf[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}

async fn text(answer: Response<Incoming>) -> io::Result<String> {
    let body = http_body_util::Limited::new(answer.into_body(), LONGEST);
    let read = timeout(PATIENCE, body.collect()).await?;
    Ok(String::from_utf8_lossy(&read.map_err(io::Error::other)?.to_bytes()).into_owned())
}

/// What an answer says of an error.
fn refused(status: StatusCode, told: &str) -> io::Error {
    let code = element(told, "Code").unwrap_or(status.as_str());
    let message = element(told, "Message").or(status.canonical_reason()).unwrap_or_default();
    let kind = match status {
        StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, format!("the server says {code}: {message}"))
}

/// The text of the first element of this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once("</").map(|(text, _)| text)
}

/// A query as it is signed: parameters in order, each with its value.
fn query_text(query: Query<'_>) -> String {
    let mut query: Vec<String> = query
        .iter()
        .map(|(name, value)| format!("{}={}", encoded(name, ""), encoded(value, "")))
        .collect();
    query.sort_unstable();
    query.join("&")
}

/// Text as a URL has it, with some bytes that need not be encoded there.
fn encoded(text: &str, plain: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        let is_plain = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        match is_plain || plain.as_bytes().contains(&byte) {
            true => out.push(char::from(byte)),
            false => _ = write!(out, "%{byte:02X}"),
        }
    }
    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// "Signature Calculations for the Authorization Header", Amazon S3 API Reference.
    #[test]
    fn signatures_are_those_that_aws_has_published() {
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
            let signed = credentials.sign(&Asked {
                method: "GET",
                host: "examplebucket.s3.amazonaws.com",
                path: "/",
                query: &query_text(query),
                body: &hex(&Sha256::digest("")),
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
    fn a_bucket_with_dots_is_not_in_the_host_name() {
        let place = |bucket| <[String; 2]>::from(locate(None, "eu-west-1", bucket)).concat();
        assert_eq!(place("a.b"), "https://s3.eu-west-1.amazonaws.com/a.b");
        assert_eq!(place("ab"), "https://ab.s3.eu-west-1.amazonaws.com");
    }

    #[test]
    fn parts_are_equal_and_have_a_checksum() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = format!("http://{}", listener.local_addr().expect("an address"));
        let parts = std::thread::spawn(move || {
            let mut stream = io::BufReader::new(listener.accept().expect("a client").0);
            let part = |_| {
                let lines = io::BufRead::lines(&mut stream).map(|line| line.expect("a header"));
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
                let length = header("content-length: ").expect("a length").parse().expect("digits");
                io::copy(&mut (&mut stream).take(length), &mut io::sink()).expect("the body");
                let answer = b"HTTP/1.1 200 OK\r\netag: e\r\ncontent-length: 0\r\n\r\n";
                stream.get_mut().write_all(answer).expect("the answer");
                (length, header("content-md5: ").map(str::to_owned))
            };
            [0, 1].map(part)
        });
        let word = || "x".to_owned();
        let object = Object {
            server: server.parse().expect("a URL"),
            path: "/b/k".to_owned(),
            credentials: Credentials { id: word(), secret: word(), token: None, region: word() },
            client: client().expect("a client"),
            runtime: Builder::new_current_thread().enable_all().build().expect("a runtime"),
        };
        let mut upload = Upload { object, id: word(), part: Vec::new(), tags: Vec::new() };
        upload.write_all(&[vec![0; PART], b"abc".to_vec()].concat()).expect("written");
        upload.send().expect("the last part");
        let [first, last] = parts.join().expect("the server");
        assert_eq!(first.0, PART as u64);
        // The digest of "abc" in RFC 1321.
        assert_eq!(last, (3, Some("kAFQmDzST7DWlj99KOF/cg==".to_owned())));
    }

    #[test]
    fn keys_are_encoded_as_they_are_signed() {
        assert_eq!(encoded("/a b/ü+$.knarr", "/"), "/a%20b/%C3%BC%2B%24.knarr");
    }
}
