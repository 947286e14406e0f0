//! Tests of the S3 client: against a server that enforces AWS's rules, against botocore, and with
//! scripted responses that AWS would not send.

use std::io::{Read as _, Write as _};

use super::test_server::{TestServer, credentials};
use super::*;

/// Has characters that URLs, signatures and XML each treat specially.
const ODD_KEY: &str = "a b//./ü+$&<%41=~*.knarr";

fn upload(object: Object, content: &[u8]) -> io::Result<()> {
    let mut upload = object.write(0)?;
    upload.write_all(content)?;
    upload.finish()
}

fn download(object: Object) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    object.read()?.read_to_end(&mut content)?;
    Ok(content)
}

/// Content in which a missing or repeated range shows.
fn content() -> Vec<u8> {
    (0..5000_u32).flat_map(u32::to_be_bytes).collect()
}

/// `compare.py` makes the same calls with botocore.
#[test]
fn requests_and_signatures_equal_those_of_botocore() {
    let server = TestServer::start("cut-get page-size=1");
    let object = || server.object(ODD_KEY);

    assert!(!object().exists().unwrap());
    object().write(0).unwrap().abort();
    upload(object(), &content()).unwrap();
    assert_eq!(download(object()).unwrap(), content());
    upload(server.object("a c"), b"c").unwrap();
    assert_eq!(Vec::from_iter(server.object("a ").suffixes().unwrap()), [&ODD_KEY[2..], "c"]);
    object().delete().unwrap();

    server.compare_with_botocore(ODD_KEY);
}

#[test]
fn upload_has_equal_parts_of_a_size_that_fits_the_archive() {
    let server = TestServer::start("");
    let content = content().repeat(1000);
    let mut upload = server.object("k").write(110 << 30).unwrap();
    upload.write_all(&content).unwrap();
    upload.finish().unwrap();

    assert_eq!(server.part_sizes(), [17 << 20, content.len() - (17 << 20)]);
    assert!(download(server.object("k")).unwrap() == content);

    let error = server.object("k").write(u64::MAX).err().unwrap().to_string();
    assert!(error.contains("write it to a file"), "{error}");
}

#[test]
fn stalled_part_is_sent_again_and_stalled_download_resumes() {
    let server = TestServer::start("stall-part stall-get");
    // If load makes another request time out, that one is repeated too.
    let object = || Object { stall_timeout: Duration::from_secs(2), ..server.object("k") };

    upload(object(), &content()).unwrap();
    assert_eq!(download(object()).unwrap(), content());
}

#[test]
fn completion_may_outlast_the_stall_timeout_while_the_server_sends_white_space() {
    let server = TestServer::start("slow-complete");
    let object = Object { stall_timeout: Duration::from_secs(2), ..server.object("k") };
    let started = object.fetch_text(&Call::new(Method::POST, &[("uploads", "")])).unwrap();

    // Each attempt takes longer than the timeout, and ends with an error in the body.
    let query = [("uploadId", element(&started, "UploadId").unwrap())];
    let error = object.fetch_text(&Call::new(Method::POST, &query)).unwrap_err().to_string();
    assert!(error.contains("MalformedXML"), "{error}");
}

#[test]
fn any_response_may_be_lost() {
    let server = TestServer::start("lost-create lost-part lost-complete lost-get lost-delete");
    upload(server.object("k"), &content()).unwrap();
    assert_eq!(download(server.object("k")).unwrap(), content());

    server.object("k").delete().unwrap();
    assert!(!server.object("k").exists().unwrap());
}

#[test]
fn failed_completion_is_not_mistaken_for_a_lost_response() {
    let server = TestServer::start("");
    let ours = content();
    for theirs in [None, Some(vec![7; ours.len()]), Some(ours.repeat(2)), Some(vec![7])] {
        let mut pending = server.object("k").write(0).unwrap();
        pending.write_all(&[&ours[..], b"!"].concat()).unwrap();
        if let Some(theirs) = theirs {
            upload(server.object("k"), &[&theirs[..], b"!"].concat()).unwrap();
        }

        // The upload disappears after its last part.
        server.inject("forget-complete");
        let error = pending.finish().unwrap_err().to_string();
        assert!(error.contains("NoSuchUpload"), "{error}");
    }
}

#[test]
fn error_in_the_body_of_a_completion_is_retried() {
    let server = TestServer::start("error-complete");
    upload(server.object("k"), &content()).unwrap();
    assert_eq!(download(server.object("k")).unwrap(), content());
}

#[test]
fn download_does_not_resume_with_another_version() {
    let server = TestServer::start("cut-get");
    upload(server.object("k"), &content()).unwrap();
    let mut download = server.object("k").read().unwrap();
    upload(server.object("k"), &content().repeat(2)).unwrap();

    let error = io::copy(&mut download, &mut io::sink()).unwrap_err().to_string();
    assert!(error.contains("replaced during the download"), "{error}");
}

#[test]
fn refused_head_request_is_explained() {
    for (fault, code, remedy) in [
        ("other-secret", "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
        ("skewed-clock", "RequestTimeTooSkewed", "clock"),
        ("no-list-permission", "AccessDenied", "s3:ListBucket"),
    ] {
        let error = TestServer::start(fault).object("k").exists().unwrap_err().to_string();
        assert!(error.contains(code) && error.contains(remedy), "{error}");
    }
}

#[test]
fn host_header_has_no_default_port() {
    for (endpoint, expected) in [
        ("https://S3.invalid:443", "s3.invalid"),
        ("http://s3.invalid:443", "s3.invalid:443"),
        ("http://[::1]:80", "[::1]"),
    ] {
        assert_eq!(host(&endpoint.parse().unwrap()), expected);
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
    Object::new(Some(endpoint), "b", "k", credentials().unwrap()).unwrap()
}

const BEGUN: (&str, &str) = ("200 OK", "<Result><UploadId>1</UploadId></Result>");
const STORED: (&str, &str) = ("200 OK\r\netag: e", "");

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
    object.write(0).unwrap().finish().unwrap();
}

#[test]
fn upload_fails_unless_its_completion_is_confirmed() {
    for body in ["<?xml version=\"1.0\"?>", "<a/>", "<Error><Code>InvalidPart</Code></Error>"] {
        let (object, _) = scripted(&[BEGUN, STORED, ("200 OK", body), ("404 Not Found", "")]);
        object.write(0).unwrap().finish().unwrap_err();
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
    let resume = |rest: &[(&str, &str)]| {
        let cut = ("200 OK\r\netag: e\r\ncontent-length: 5", "ab");
        download(scripted(&[&[cut], rest].concat()).0).ok()
    };

    let nothing = ("206 Partial Content\r\ncontent-length: 3", "");
    let rest = ("206 Partial Content\r\netag: e\r\ncontent-range: bytes 2-4/5", "cde");
    assert_eq!(resume(&[nothing, nothing, rest]).as_deref(), Some(&b"abcde"[..]));
    assert_eq!(resume(&[&[nothing; ATTEMPTS as usize][..], &[rest]].concat()), None);

    for wrong in [
        ("200 OK", "abcde"),
        ("206 Partial Content\r\netag: other", "cde"),
        ("206 Partial Content\r\ncontent-range: bytes 0-2/5", "abc"),
    ] {
        assert_eq!(resume(&[wrong]), None, "{wrong:?}");
    }
}

#[test]
fn deletion_fails_unless_the_object_is_gone() {
    scripted(&[("404 Not Found", "")]).0.delete().unwrap();
    scripted(&[("403 Forbidden", "")]).0.delete().unwrap_err();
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
    object.write(0).unwrap();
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
