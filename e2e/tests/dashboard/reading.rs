//! Descriptions, the traffic path, lists, search, logs, charts and keys, on one cluster.

use knarr_e2e::{Browser, Machine, PATIENCE, alone, eventually};
use serde_json::json;

use super::{Dashboard, assert_has, check_layout, shop};

struct Session<'a> {
    machine: &'a Machine,
    dashboard: Dashboard,
    browser: Browser,
}

#[test]
fn cluster_is_read_through_descriptions_lists_search_and_logs() {
    alone(|machine| {
        let _up = shop(machine);
        let dashboard = Dashboard::start(machine, "@kubeconfig");
        let browser = dashboard.browser(machine);
        let mut session = Session { machine, dashboard, browser };

        session.default_cluster_raises_no_alarm();
        machine.apply(include_str!("front.yaml"));
        machine.wait("deploy/front -n shop", "condition=Available");

        session.charts_grow();
        session.path_and_descriptions_link_their_objects();
        session.lists_sort_and_filter_while_typing();
        session.search_and_keys_navigate();
        session.refresh_keeps_details_open();
        session.logs_are_merged_searched_and_downloaded();
        session.narrow_screen_shows_status_and_menu();
        assert_eq!(session.browser.errors, [""; 0]);
    });
}

impl Session<'_> {
    fn visit(&mut self, path: &str) -> &mut Browser {
        self.dashboard.visit(&mut self.browser, path);
        &mut self.browser
    }

    fn default_cluster_raises_no_alarm(&mut self) {
        self.browser.wait_for("[data-part=causes]", "No known problems");
        check_layout(&mut self.browser, "overview-healthy");
        let browser = self.visit("/sites");
        assert_has(&browser.text("main"), &["This cluster has no Raft group"]);
        check_layout(browser, "sites-single");
    }

    fn charts_grow(&mut self) {
        let browser = self.visit("/?namespace=shop");
        let points = "[...document.querySelectorAll('polyline')].map(it => it.points.length > 3)";
        eventually(PATIENCE, "four charts have three samples", || {
            browser.eval(points) == json!([true, true, true, true])
        });
        check_layout(browser, "overview-namespace");
    }

    fn path_and_descriptions_link_their_objects(&mut self) {
        let described = self.machine.kubectl("describe service front -n shop");
        let browser = self.visit("/objects/ingresses.networking.k8s.io/shop/front");
        let path = browser.wait_for("[data-part=traffic]", "2 of 2 Pods Ready");
        assert_has(&path, &["shop.example/api", "80 → 8080", "deployment/front", "pod/front-"]);
        assert_has(&browser.text(".hop.bad"), &["service/api does not exist"]);
        check_layout(browser, "ingress");

        browser.follow("service/front");
        let words = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
        let (described, _) = described.split_once("Endpoints:").unwrap();
        assert_has(&words(&browser.text(".description")), &[&words(described)]);
        check_layout(browser, "service");

        browser.follow("deployment/front");
        assert_has(&browser.text(".description"), &["busybox:1", "NewReplicaSet"]);
        check_layout(browser, "deployment");

        browser.follow("Its Pods");
        browser.press("j\r");
        assert_has(&browser.text(".description"), &["Restart Count", "Last State"]);
        browser.wait_for("[data-part=usage]", "request 16Mi · limit 64Mi");
        check_layout(browser, "pod");

        browser.follow("front");
        assert_has(&browser.text(".data"), &["\tworkers 2", "invoice\\u202Efdp.exe"]);
        check_layout(browser, "configmap");
        browser.follow("YAML");
        assert!(!browser.text("body").contains('\u{202e}'));

        let browser = self.visit("/objects/nodes/node-1");
        assert_has(&browser.text(".description"), &["Allocatable"]);
        assert_has(&browser.text(".description td a"), &["front-", "db-"]);
        check_layout(browser, "node");
    }

    fn lists_sort_and_filter_while_typing(&mut self) {
        let browser = self.visit("/objects/pods");
        browser.wait_for("[data-label=Memory]", "Mi");
        assert_has(&browser.text("tbody"), &["node-1", "10."]);
        browser.follow("Restarts");
        assert!(browser.text("tbody th").starts_with("front-"));
        check_layout(browser, "pods");
        browser.press("/shop !front !web");
        assert_eq!(browser.text("tbody th").lines().count(), 1);
        assert!(browser.url().contains("q=shop") && browser.url().contains("sort=-Restarts"));
        browser.press("\x1bge");
        assert_has(&browser.text("[aria-sort]"), &["Last Seen"]);
        check_layout(browser, "events");
    }

    fn search_and_keys_navigate(&mut self) {
        let browser = self.visit("/");
        browser.press(":fron\r");
        let kinds = ["ConfigMap", "Deployment", "EndpointSlice", "Ingress", "Pod", "Service"];
        assert_has(&browser.text("tbody"), &kinds);
        check_layout(browser, "search");

        browser.press("t-\x1bjy");
        assert_has(&browser.text(".yaml"), &["kind: Pod"]);
        browser.press("r");
        assert_has(&browser.text("main"), &["status updates", "created by"]);
        assert!(!browser.text("main").contains("containerID"));
        check_layout(browser, "pod-revisions");

        browser.press("\x1b?");
        assert_eq!(browser.text("h1"), "Pods");
        assert_has(&browser.text(":popover-open"), &["Keyboard shortcuts"]);
        check_layout(browser, "shortcuts");
    }

    fn refresh_keeps_details_open(&mut self) {
        let browser = self.visit("/objects/pods?namespace=shop");
        // Every further response differs, and has the same closed details.
        let script = "window.fetch = async () => new Response(`<details id=a></details>${++n}`)";
        browser.eval(&format!("let n = 0; {script}"));
        let details = "document.getElementById('a')";
        eventually(PATIENCE, "the details are opened", || {
            browser.eval(&format!("Object.assign({details}, {{open: true, title: 'old'}}).open"))
                == true
        });
        eventually(PATIENCE, "a refresh", || browser.eval(&format!("{details}.title")) == "");
        assert_eq!(browser.eval(&format!("{details}.open")), true);
    }

    fn logs_are_merged_searched_and_downloaded(&mut self) {
        let machine = self.machine;
        let browser = self.visit("/objects/deployments.apps/shop/front?tab=logs");
        let wait_for_lines = |browser: &mut Browser, word: &str, count: usize| {
            eventually(PATIENCE, word, || browser.text(".log").matches(word).count() == count);
        };
        wait_for_lines(browser, "/agent second run", 2);
        wait_for_lines(browser, "/server ERROR no cache", 2);
        assert_eq!(browser.text(".log .text .c1"), "ERROR\nERROR");
        machine.kubectl("scale deploy/front -n shop --replicas 3");
        wait_for_lines(browser, "/server ERROR no cache", 3);
        browser.eval("document.getElementById('timestamps').click()");
        let log = browser.text(".log");
        assert!(log.starts_with("20") && log.lines().is_sorted_by_key(|it| &it[..24]), "{log}");
        check_layout(browser, "workload-logs");
        browser.press("/Cache");
        assert!(!browser.text(".log").contains("run"));
        browser.wait_for("#log-state", "3 of ");
        check_layout(browser, "log-search");

        let downloads = json!({"behavior": "allow", "downloadPath": machine.path("downloads")});
        browser.call("Browser.setDownloadBehavior", downloads);
        browser.eval("document.querySelector('.download').click()");
        let file = machine.path("downloads/front.log");
        eventually(PATIENCE, "the log is saved", || {
            std::fs::read_to_string(&file).is_ok_and(|it| it.contains("/agent <==\n20"))
        });
        let browser = self.visit("/objects/services/shop/front?tab=logs");
        browser.follow("agent");
        browser.follow("Previous run");
        browser.wait_for(".log", "first run");
        assert!(!browser.text(".log").contains("second run"));
    }

    fn narrow_screen_shows_status_and_menu(&mut self) {
        let browser = self.visit("/objects/pods");
        browser.resize(390, 800);
        let edge = |it| format!("document.querySelector('{it}').getBoundingClientRect()");
        assert_eq!(browser.eval(&format!("{}.right < 390", edge("[data-label=Status]"))), true);
        assert_eq!(browser.eval(&format!("{}.top < 100", edge("main"))), true);
        browser.eval("document.querySelector('.menu').click()");
        browser.screenshot("menu-narrow");
        browser.follow("Secrets");
        assert_eq!(browser.text("h1"), "Secrets");
    }
}
