//! The routes and the filter of `kubectl proxy`.

use knarr_kubeconfig_core::MemoryHost;
use knarr_kubectl_core::cli::{Action, Table, dispatch};
use knarr_kubectl_core::proxy::{Route, Router};

fn router(line: &str) -> Router {
    let host = MemoryHost::default();
    let args = Vec::from_iter(line.split(' ').map(String::from));
    let table = Table::new(&host);
    let Ok(Action::Run(flags)) = dispatch(&table, &host, &args, &mut Vec::new()) else {
        panic!("{line}")
    };
    Router::new(&flags, "https://server").unwrap()
}

#[test]
fn proxy_filter_decodes_escapes_and_checks_the_host() {
    let router = router("proxy");
    let get = |host, path| router.route("GET", host, path);
    assert_eq!(get("[::1]:8001", "/api/v1"), Route::Api("https://server/api/v1".into()));
    assert_eq!(get("example.com:8001", "/api/v1"), Route::Forbidden);
    assert_eq!(get("localhost", "/api/v1/namespaces/a/pods/b/%65xec"), Route::Forbidden);
    assert_eq!(get("localhost", "/x/%2e%2e/api/v1/namespaces/a/pods/b/exec"), Route::Forbidden);
}

#[test]
fn paths_with_empty_or_dot_segments_are_redirected() {
    let router = router("proxy --api-prefix=/custom");
    let get = |path| router.route("GET", "localhost", path);
    assert_eq!(get("//custom/a/../apis/"), Route::Redirect("/custom/apis/".into()));
    assert_eq!(get("/custom/apis/"), Route::Api("https://server/apis/".into()));
}

#[test]
fn static_file_paths_cannot_leave_their_directory() {
    let router = router("proxy --www=/site --api-prefix=/api/");
    let get = |path| router.route("GET", "localhost", path);
    assert_eq!(get("/static/a%20b"), Route::File("/site/a b".into()));
    assert_eq!(get("/static/%2e%2e/secret"), Route::NotFound);
}

#[test]
fn escaped_dot_segment_does_not_bypass_reject_paths() {
    let route = router("proxy").route("GET", "localhost", "/api/v1/namespaces/a/pods/b/exec/..%2F");
    assert_eq!(route, Route::Forbidden);
}

#[test]
fn empty_filter_matches_nothing() {
    let exec = |line| router(line).route("GET", "localhost", "/api/v1/namespaces/a/pods/b/exec");
    assert!(matches!(exec("proxy --reject-paths="), Route::Api(_)));
    assert_eq!(router("proxy --accept-hosts=").route("GET", "a", "/api/v1"), Route::Forbidden);
}
