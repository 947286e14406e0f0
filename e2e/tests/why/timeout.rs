//! `knarr why --timeout`, against an API server whose node never answers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::{fs, thread};

use knarr_e2e::alone;
use serde_json::json;

use crate::dashboard::assert_has;

/// Serves one Ready Pod, and leaves the requests for its subresources open.
fn serve(listener: &TcpListener) {
    let pod = json!({"metadata": {"name": "web", "namespace": "default"},
        "spec": {"nodeName": "one", "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "c", "ready": true, "state": {"running": {}}}]}});

    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        if head.contains("/pods/web/") {
            std::mem::forget(stream);
            continue;
        }

        let body = if head.contains("/pods/web ") { pod.to_string() } else { "{}".to_owned() };
        // The client may have given up.
        write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}").ok();
    }
}

#[test]
fn timeout_applies_to_logs_and_facts() {
    alone(|machine| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || serve(&listener));

        let config = json!({"current-context": "c",
            "clusters": [{"name": "c", "cluster": {"server": server}}],
            "contexts": [{"name": "c", "context": {"cluster": "c"}}]});
        fs::write(machine.path("mock"), config.to_string()).unwrap();

        let answer = machine.knarr("why pod/web --timeout 1 --kubeconfig @mock").success();
        assert_eq!(answer.matches("the node did not answer in 1 s").count(), 2, "{answer}");

        let refusal = machine.knarr("why pod/web --timeout 0 --kubeconfig @mock").failure();
        assert_has(&refusal, &["--timeout"]);
    });
}
