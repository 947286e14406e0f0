//! Two probers on a simulated link with a virtual clock, and the plans that follow from them.

use std::collections::VecDeque;
use std::time::Duration;

use knarr_json_core::json;
use knarr_kube_proxy_core::Cidr;
use knarr_pod_routes_core::paths::PodRouting;
use knarr_pod_routes_core::paths::PodRouting::{Auto, PreferVxlan, Vxlan};
use knarr_pod_routes_core::paths::Transport;
use knarr_pod_routes_core::paths::Transport::{Direct, Tunnel};
use knarr_pod_routes_core::paths::{
    POD_ROUTING, Path, PathReport, PathState, Probe, ProbeKind, Prober, Selection,
};
use knarr_pod_routes_core::{NodeTable, POD_ROUTERS, RouteKind, RoutePlan, tunnel_rules};
use knarr_reconcile_core::Change;

const TICK: Duration = Duration::from_millis(10);

fn pods(node: usize) -> Cidr {
    format!("10.{}.{}.0/24", 42 + node / 256, node % 256).parse().unwrap()
}

fn path(local: usize, peer: usize, routing: PodRouting) -> Path {
    Path {
        node: format!("n{peer}"),
        next_hop: format!("10.0.{}.{}", peer / 256, peer % 256).parse().unwrap(),
        router: None,
        is_session_down: false,
        pods: pods(peer),
        own_pods: pods(local),
        routing,
    }
}

struct Pair {
    routing: PodRouting,
    probers: [Prober; 2],
    results: [(Selection, PathReport); 2],
    now: Duration,
    route_changes: usize,
    /// For how long the ends have used different transports.
    asymmetry: Duration,
    sent: usize,
}

impl Pair {
    fn new(routing: PodRouting) -> Self {
        let mut pair = Self {
            routing,
            probers: [0, 1].map(|token| Prober::new(token, Selection::default())),
            results: Default::default(),
            now: Duration::ZERO,
            route_changes: 0,
            asymmetry: Duration::ZERO,
            sent: 0,
        };
        pair.restart(0);
        pair.restart(1);
        pair
    }

    fn restart(&mut self, end: usize) {
        self.probers[end] = Prober::new(end as u64, self.results[end].0.clone());
        self.probers[end].set_paths(&[path(end, 1 - end, self.routing)], self.now);
    }

    /// `passes` gets the sending end and the transport of each packet.
    fn run(&mut self, seconds: u64, mut passes: impl FnMut(usize, Transport) -> bool) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += TICK;
            self.step(0, &mut passes);
            self.step(1, &mut passes);

            let [first, second] = self.transports();
            self.asymmetry += TICK * u32::from(first != second);
        }
    }

    fn step(&mut self, end: usize, passes: &mut impl FnMut(usize, Transport) -> bool) {
        let requests = self.probers[end].handle_timeout(self.now);
        let mut wire: VecDeque<_> = requests.into_iter().map(|(_, probe)| (end, probe)).collect();

        while let Some((from, probe)) = wire.pop_front() {
            self.sent += 1;
            let to = 1 - from;
            let has_tunnel = self.results[to].0 != Selection::default();
            if passes(from, probe.transport) && (probe.transport == Direct || has_tunnel) {
                let probe = Probe::decode(&probe.encode()).unwrap();
                let reply = self.probers[to].handle_probe(&probe, self.now);
                wire.extend(reply.map(|(_, reply)| (to, reply)));
            }
        }

        if let Some(result) = self.probers[end].poll_change() {
            self.route_changes += usize::from(result.0.tunnelled != self.results[end].0.tunnelled);
            self.results[end] = result;
        }
    }

    fn transports(&self) -> [Transport; 2] {
        self.results.each_ref().map(|it| if it.0.tunnelled.is_empty() { Direct } else { Tunnel })
    }

    fn states(&self) -> [Option<PathState>; 2] {
        self.results.each_ref().map(|(_, report)| report.paths.keys().next().copied())
    }
}

#[test]
fn transport_follows_the_setting_and_the_network() {
    let cases: [(_, &[Transport], _, _); 8] = [
        (Auto, &[Direct, Tunnel], Direct, None),
        (Auto, &[Direct], Direct, None),
        (Auto, &[Tunnel], Tunnel, Some(PathState::TunnelFallback)),
        (Auto, &[], Direct, Some(PathState::Down)),
        (PreferVxlan, &[Direct, Tunnel], Tunnel, Some(PathState::Tunnel)),
        (PreferVxlan, &[Direct], Direct, Some(PathState::DirectFallback)),
        (Vxlan, &[Direct], Tunnel, Some(PathState::TunnelDown)),
        (PodRouting::Direct, &[Tunnel], Direct, Some(PathState::DirectDown)),
    ];

    for (routing, working, transport, state) in cases {
        let mut pair = Pair::new(routing);
        pair.run(4, |_, transport| working.contains(&transport));
        assert_eq!(pair.transports(), [transport; 2], "{routing:?} {working:?}");
        assert_eq!(pair.states(), [state; 2], "{routing:?} {working:?}");

        // Neither a silent peer nor its restart moves a route.
        pair.run(60, |_, _| false);
        pair.restart(0);
        pair.run(4, |_, transport| working.contains(&transport));
        assert_eq!(pair.states(), [state; 2], "{routing:?} {working:?}");
        assert_eq!(pair.route_changes, if transport == Tunnel { 2 } else { 0 });
    }
}

#[test]
fn both_ends_follow_a_filter_in_one_direction_and_its_removal() {
    let mut pair = Pair::new(Auto);
    pair.run(4, |_, _| true);
    pair.restart(1);
    pair.run(1, |_, _| true);
    assert_eq!(pair.results[0].0, Selection::default(), "no tunnel link is needed");

    let one_way = |from, transport| from == 0 || transport == Tunnel;
    pair.run(15, one_way);
    assert_eq!(pair.transports(), [Tunnel; 2]);

    pair.sent = 0;
    pair.run(100, one_way);
    assert!(pair.sent < 150, "{}", pair.sent);

    pair.run(11, |_, _| true);
    assert_eq!(pair.transports(), [Direct; 2]);
    assert_eq!(pair.route_changes, 4);
    assert!(pair.asymmetry < Duration::from_secs(1), "{:?}", pair.asymmetry);
}

fn routed_plan(end: usize, selection: &Selection) -> RoutePlan {
    routed_plan_of(["0.6.0"; 2], end, selection)
}

/// The plan of one of two nodes, each behind a router of its own subnet.
fn routed_plan_of(releases: [&str; 2], end: usize, selection: &Selection) -> RoutePlan {
    let mut table = NodeTable::default();
    for (index, release) in releases.into_iter().enumerate() {
        let node = json!({
            "metadata": {"name": format!("n{index}"),
                "annotations": {POD_ROUTING: "auto", POD_ROUTERS: format!("10.0.{index}.1")}},
            "spec": {"podCIDRs": [pods(index).to_string()]},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("10.0.{index}.9")}],
                "nodeInfo": {"kubeletVersion": format!("v1.36.2+knarr{release}")}},
        });
        table.apply(&Change::Put(serde_json::to_vec(&node).unwrap().into(), 1)).unwrap();
    }

    let links = [format!("10.0.{end}.0/24").parse().unwrap()];
    table.selected_routes(&format!("n{end}"), &links, selection)
}

#[test]
fn both_ends_tunnel_while_one_lacks_its_bgp_session_without_a_change_of_the_nodes() {
    let mut pair = Pair::new(Auto);
    let set_session = |pair: &mut Pair, end: usize, is_up: bool| {
        let mut plan = routed_plan(end, &Selection::default());
        plan.note_sessions(plan.paths[0].router.filter(|_| is_up).as_slice());
        pair.probers[end].set_paths(&plan.paths, pair.now);
    };
    let routes = |pair: &Pair| {
        [0, 1].map(|end| routed_plan(end, &pair.results[end].0).routes.first().unwrap().to_string())
    };
    let native = ["10.42.1.0/24 via 10.0.0.1", "10.42.0.0/24 via 10.0.1.1"];

    set_session(&mut pair, 0, true);
    set_session(&mut pair, 1, true);
    pair.run(1, |_, _| true);
    assert_eq!(routes(&pair), native);

    set_session(&mut pair, 0, false);
    pair.run(11, |_, _| true);
    assert_eq!(routes(&pair), native, "the router still has the route");

    pair.run(5, |from, transport| from == 0 || transport == Tunnel);
    let tunnelled = ["10.42.1.0/24 in packets to 10.0.1.9", "10.42.0.0/24 in packets to 10.0.0.9"];
    assert_eq!(routes(&pair), tunnelled);

    set_session(&mut pair, 0, true);
    pair.run(2, |_, _| true);
    assert_eq!(routes(&pair), native);
}

/// Before 0.6.0, a node follows the routers in the Nodes' annotations, and answers no routed probe.
#[test]
fn inherited_tunnel_is_kept_only_for_a_routed_peer_that_can_answer() {
    let native = "10.42.1.0/24 via 10.0.0.1";
    let tunnelled = "10.42.1.0/24 in packets to 10.0.1.9";
    let inherited = Selection { tunnelled: [pods(1)].into(), probes_tunnel: false };

    for (releases, expected) in [
        (["0.6.0", "0.6.0"], tunnelled),
        (["0.6.0", "0.5.0"], native),
        (["0.6.0", "0.4.1"], native),
        // The peer does not know of this node's upgrade yet.
        (["0.5.0", "0.6.0"], native),
    ] {
        let mut prober = Prober::new(7, inherited.clone());
        prober.set_paths(&routed_plan_of(releases, 0, &inherited).paths, Duration::ZERO);
        while let Some(now) = prober.deadline().filter(|now| now.as_secs() < 60) {
            prober.handle_timeout(now);
        }

        let (selection, report) = prober.poll_change().unwrap();
        let route = routed_plan_of(releases, 0, &selection).routes.pop_first().unwrap();
        assert_eq!(route.to_string(), expected, "{releases:?}");
        assert_eq!(report.paths.is_empty(), expected == native, "{releases:?}");
    }
}

#[test]
fn tunnel_to_a_routed_peer_ends_with_its_rollback() {
    let selection = Selection { tunnelled: [pods(1)].into(), probes_tunnel: true };

    assert!(routed_plan_of(["0.6.0", "0.6.0"], 0, &selection).has_tunnels());
    assert!(!routed_plan_of(["0.6.0", "0.5.0"], 0, &selection).has_tunnels());
}

#[test]
fn packet_loss_moves_no_route() {
    let mut pair = Pair::new(Auto);
    pair.run(1, |_, _| true);

    let mut random = 1_u32;
    pair.run(1800, |_, _| {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        random > u32::MAX / 4
    });

    assert_eq!(pair.route_changes, 0);
}

fn reply_to(request: Probe) -> Probe {
    let Probe { source, destination, .. } = request;
    Probe { source: destination, destination: source, kind: ProbeKind::Reply, ..request }
}

#[test]
fn reply_needs_the_token_of_the_request() {
    let mut prober = Prober::new(7, Selection::default());
    prober.set_paths(&[path(0, 1, PreferVxlan)], TICK);
    let reply = reply_to(prober.handle_timeout(TICK)[0].1);

    prober.handle_probe(&Probe { token: 8, ..reply }, TICK);
    assert!(prober.poll_change().unwrap().0.tunnelled.is_empty());

    prober.handle_probe(&reply, TICK);
    assert_eq!(prober.poll_change().unwrap().0.tunnelled, [pods(1)].into());
}

#[test]
fn truncated_probe_is_rejected() {
    for address in ["10.42.0.0", "fd42::"].map(|address| address.parse().unwrap()) {
        let kind = ProbeKind::Reply;
        let probe =
            Probe { source: address, destination: address, kind, transport: Tunnel, token: 7 };
        let packet = probe.encode();

        assert_eq!(Probe::decode(&[&packet[..], &[0, 0]].concat()), Some(probe));
        assert!((0..packet.len()).all(|length| Probe::decode(&packet[..length]).is_none()));
    }
}

#[test]
fn probe_rate_and_report_are_bounded_with_5000_peers() {
    let paths: Vec<Path> = (1..=5000).map(|peer| path(0, peer, Auto)).collect();
    let mut prober = Prober::new(7, Selection::default());
    prober.set_paths(&paths, Duration::ZERO);

    let mut per_second = [0; 600];
    while let Some(now) = prober.deadline().filter(|now| now.as_secs() < 600) {
        for (_, request) in prober.handle_timeout(now) {
            per_second[now.as_secs() as usize] += 1;
            if request.transport == Tunnel {
                prober.handle_probe(&reply_to(request), now);
            }
        }
    }

    let (selection, report) = prober.poll_change().unwrap();
    assert_eq!(selection.tunnelled.len(), 5000);
    assert!(report.annotation().unwrap().len() < 1000);
    assert!(per_second.iter().all(|count| *count <= 1000));
    assert!(per_second[60..].iter().all(|count| *count <= 20), "{per_second:?}");
}

/// The plan of the first of these nodes on one link. The last one is a server.
fn plan(settings: [Option<PodRouting>; 3], selection: &Selection) -> RoutePlan {
    let links = ["10.0.0.0/16".parse().unwrap()];
    let mut table = NodeTable::default();

    for (index, routing) in settings.into_iter().enumerate() {
        let role = if index == 2 { "node-role.kubernetes.io/control-plane" } else { "agent" };
        // A node without a setting is rolled back, and has kept its annotation.
        let version = if routing.is_some() { "v1.36.2+knarr0.4.0" } else { "v1.36.2+knarr0.3.0" };
        let node = json!({
            "metadata": {"name": format!("n{index}"), "labels": {role: ""},
                "annotations": {POD_ROUTING: routing.map_or("vxlan", PodRouting::name)}},
            "spec": {"podCIDRs": [pods(index).to_string()]},
            "status": {"addresses": [{"type": "InternalIP", "address": format!("10.0.1.{index}")}],
                "nodeInfo": {"kubeletVersion": version}},
        });
        table.apply(&Change::Put(serde_json::to_vec(&node).unwrap().into(), 1)).unwrap();
    }
    table.selected_routes("n0", &links, selection)
}

#[test]
fn both_ends_derive_the_same_setting() {
    let cases = [
        ([Auto, PreferVxlan, Auto], PreferVxlan),
        ([Auto, Auto, PreferVxlan], PreferVxlan),
        ([Auto, Vxlan, PodRouting::Direct], Vxlan),
        ([Vxlan, PodRouting::Direct, Auto], PodRouting::Direct),
    ];

    for ([first, second, server], expected) in cases {
        for settings in [[first, second, server], [second, first, server]] {
            let plan = plan(settings.map(Some), &Selection::default());
            assert_eq!(plan.paths[0].routing, expected, "{settings:?}");
            assert_eq!(plan.has_tunnels(), settings[0] == Vxlan || expected == Vxlan);
        }
    }
}

#[test]
fn peer_with_an_earlier_release_has_a_direct_route() {
    let selection = Selection { tunnelled: [pods(1), pods(2)].into(), probes_tunnel: true };

    for routing in [Auto, PreferVxlan, Vxlan] {
        let plan = plan([Some(routing), None, Some(Auto)], &selection);
        let routes: Vec<String> = plan.routes.iter().map(ToString::to_string).collect();
        assert_eq!(routes, ["10.42.1.0/24 via 10.0.1.1", "10.42.2.0/24 in packets to 10.0.1.2"]);
    }
}

#[test]
fn tunnel_without_routes_delivers_nothing() {
    for (routing, drops) in [(Auto, true), (Vxlan, false)] {
        let plan = plan([Some(routing); 3], &Selection::default());
        let rules = tunnel_rules(&plan, "kn1", "kn1wg").unwrap();

        let chain = rules.chains.last().unwrap().to_string();
        assert_eq!(chain.contains(r#"iifname "kn1vx*" drop"#), drops, "{chain}");
    }
}

#[test]
fn own_range_is_unreachable_unless_that_hides_another_route() {
    let cases = [("10.42.0.0/26", true), ("10.42.0.0/24", false), ("10.42.0.0/16", false)];

    for (foreign, is_unreachable) in cases {
        let mut plan = plan([None; 3], &Selection::default());
        plan.reject_unused_addresses(&[foreign.parse().unwrap()]);

        let local_route = plan.routes.iter().find(|route| route.pods == pods(0));
        assert_eq!(
            local_route.map(|route| route.way),
            is_unreachable.then_some(RouteKind::Unreachable)
        );
    }
}

#[test]
fn working_fallback_is_left_after_three_consecutive_replies() {
    let mut prober = Prober::new(7, Selection::default());
    prober.set_paths(&[path(0, 1, Auto)], TICK);

    let mut is_tunnelled = false;
    for (direct_replies, expected) in [("-----", true), ("++-+--++", true), ("+", false)] {
        for reply in direct_replies.chars() {
            let now = prober.deadline().unwrap();
            for (_, request) in prober.handle_timeout(now) {
                if reply == '+' || request.transport == Tunnel {
                    prober.handle_probe(&reply_to(request), now);
                }
            }
        }

        if let Some((selection, _)) = prober.poll_change() {
            is_tunnelled = !selection.tunnelled.is_empty();
        }
        assert_eq!(is_tunnelled, expected, "{direct_replies}");
    }
}
