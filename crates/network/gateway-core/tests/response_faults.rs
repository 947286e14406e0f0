//! Redirects that repeat their request.

use knarr_gateway_core::{Place, ResponseFault};

fn fault(method: &str, path: &str, location: &str) -> Option<ResponseFault> {
    let request = Place {
        method,
        scheme: "https",
        host: "a.test",
        authority: "a.test",
        port: 443,
        path,
        prefix: 0,
        query: "",
    };
    ResponseFault::of_redirect(&request, location)
}

#[test]
fn only_a_redirect_to_the_same_url_is_a_loop() {
    assert_eq!(fault("GET", "/", "https://a.test/"), Some(ResponseFault::RootRedirectLoop));
    assert_eq!(fault("HEAD", "/x", "/x"), Some(ResponseFault::RedirectLoop));

    assert_eq!(fault("POST", "/x", "/x"), None);
    for other in ["http://a.test/x", "https://a.test:8443/x", "https://a.test.b/x", "/x/", "/x?a"] {
        assert_eq!(fault("GET", "/x", other), None, "{other}");
    }
}
