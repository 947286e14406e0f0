//! Nodes and servers on one link in virtual time: who answers for an address during faults.

use std::collections::BTreeMap;
use std::net::IpAddr;

use knarr_api_core::ip::Cidr;
use knarr_lb_speaker_core::virtual_ip::{ApiState, Server};
use knarr_lb_speaker_core::{
    Duties, Health, HealthCheck, Heartbeat, Host, INTERVAL, Layer2, Mac, Peers, Reaction, Standing,
    Time,
};

use crate::golden::Fixture;

const STEP: Time = Time::from_millis(10);
const SECOND: Time = Time::from_secs(1);
/// The stated failover time.
const FAILOVER: Time = Time::from_secs(2);
const API_TIMEOUT: Time = Time::from_millis(700);
/// The nodes rank n2, n1, n3, n4 for it.
const ADDRESS: &str = "192.0.2.12";

#[derive(Default)]
struct Machine {
    peers: Peers,
    health_check: HealthCheck,
    health: Option<Health>,
    layer2: Layer2,
    is_off: bool,
    is_unplugged: bool,
    is_on_other_subnet: bool,
    drops_heartbeats: bool,
    has_no_api: bool,
    /// Since when its request to the API runs.
    api_asked_at: Option<Time>,
    is_paused: bool,
    are_rules_failing: bool,
    /// The routes to Pods, if they are checked.
    routes: Option<&'static [&'static str]>,
    /// Set for a server, which competes for the virtual IP instead.
    api: Option<ApiState>,
    has_gateway: bool,
}

impl Machine {
    fn is_on_link(&self) -> bool {
        !self.is_off && !self.is_unplugged && !self.is_on_other_subnet
    }
}

#[derive(Default)]
struct Lan {
    api: Fixture,
    machines: BTreeMap<u8, Machine>,
    has_proxy_arp: bool,
    now: Time,
}

fn mac(number: u8) -> Mac {
    [2, 0, 0, 0, 0, number]
}

fn bgp_node(number: u8) -> String {
    format!("node n{number} {{address: 198.51.100.{number}, links: 198.51.100.0/24}}")
}

impl Lan {
    fn of_nodes(count: u8) -> Self {
        let mut lan = Self::default();
        for number in 1..=count {
            lan.api.line(&format!("node n{number} {{address: 198.51.100.{number}}}"));
            lan.machines.insert(number, Machine::default());
        }
        lan.api.line("pool lan {addresses: [192.0.2.0/24]}");
        lan.api.line(&format!("service mail {{ingress: [{ADDRESS}]}}"));
        lan
    }

    /// Nodes on one subnet, with a BGP pool.
    fn of_bgp_nodes(count: u8) -> Self {
        let mut lan = Self::of_nodes(count);
        (1..=count).for_each(|number| lan.api.line(&bgp_node(number)));
        lan.api.line("pool lan {addresses: [192.0.2.0/24], announcement: BGP}");
        lan
    }

    /// Runs for `time`, and returns the nodes that routers should then avoid.
    fn last_resorts_after(&mut self, time: Time) -> Vec<u8> {
        let deadline = self.now + time;
        while self.now < deadline {
            self.step();
        }

        let avoided = self.machines.iter().filter(|(_, it)| it.health_check.is_last_resort());
        avoided.map(|(number, _)| *number).collect()
    }

    /// The first is the leader.
    fn of_servers() -> Self {
        let server = |api| Machine { api: Some(api), has_gateway: true, ..Machine::default() };
        let states = [ApiState::Leader, ApiState::Follower, ApiState::Follower];
        Self { machines: (1..).zip(states.map(server)).collect(), ..Self::default() }
    }

    fn machine(&mut self, number: u8) -> &mut Machine {
        self.machines.get_mut(&number).unwrap()
    }

    fn holders(&self) -> Vec<u8> {
        let holds =
            |machine: &Machine| machine.is_on_link() && machine.layer2.addresses().count() > 0;
        self.machines.iter().filter(|(_, it)| holds(it)).map(|(number, _)| *number).collect()
    }

    fn step(&mut self) {
        self.now += STEP;
        for number in Vec::from_iter(self.machines.keys().copied()) {
            // Each machine has its own phase.
            let is_due = (self.now.as_millis() + u128::from(number) * 40)
                .is_multiple_of(INTERVAL.as_millis());
            if is_due && !self.machines[&number].is_off && !self.machines[&number].is_paused {
                self.reconcile(number);
            }
        }
    }

    fn reconcile(&mut self, number: u8) {
        let now = self.now;
        let machine = self.machine(number);
        if let Some(api) = machine.api {
            let has_carrier = !machine.is_unplugged;
            let server =
                Server { api, has_gateway: machine.has_gateway, has_carrier, mac: mac(number) };
            let address = ADDRESS.parse().unwrap();
            machine
                .layer2
                .set(&server.standing().map(|it| (address, it)).into_iter().collect(), now);
        } else {
            self.elect(number);
        }

        for due in self.machine(number).layer2.due(now) {
            due.frames(mac(number), None).iter().for_each(|frame| self.send(number, frame));
        }
    }

    /// Heartbeats travel on another link, which a node in another subnet does not have.
    fn elect(&mut self, number: u8) {
        let cluster = &self.api.views[&format!("n{number}")];
        let machine = self.machines.get_mut(&number).unwrap();
        let network: Option<Cidr> = "192.0.2.0/24".parse().ok().filter(|_| machine.is_on_link());
        let needs_api = machine.health_check.needs_api_check();
        machine.api_asked_at = needs_api.then(|| machine.api_asked_at.unwrap_or(self.now));
        let reaches_api = machine.api_asked_at.and_then(|asked_at| match machine.has_no_api {
            true => (self.now >= asked_at + API_TIMEOUT).then_some(false),
            false => Some(true),
        });

        let are_rules_failing = machine.are_rules_failing;
        let lacks_route = machine.routes.is_some_and(|routes| {
            let routes = routes.iter().map(|range| range.parse().unwrap()).collect();
            cluster.lacks_route(&["10.42.0.0/16".parse().unwrap()], &routes)
        });
        let host =
            Host { live_networks: network.as_slice(), are_rules_failing, lacks_route, reaches_api };
        let (report, contact) =
            machine.health_check.report(cluster, &machine.peers, host, self.now);
        let duties = Duties::of(cluster, &machine.peers, &report, contact, self.now);
        machine.health = Some(report.health);
        machine.layer2.set(&duties.addresses, self.now);
        if machine.is_on_other_subnet {
            return;
        }

        let datagram = Heartbeat::Report(report).encode();
        for (other, machine) in &mut self.machines {
            let is_peer =
                duties.peers().any(|it| it.address == IpAddr::from([198, 51, 100, *other]));
            if is_peer && !machine.drops_heartbeats && !machine.is_on_other_subnet {
                let heartbeat = Heartbeat::decode(&datagram).unwrap();
                machine.peers.receive_heartbeat([198, 51, 100, number].into(), heartbeat, self.now);
            }
        }
    }

    fn send(&mut self, sender: u8, frame: &[u8]) {
        if !self.machines[&sender].is_on_link() {
            return;
        }

        let now = self.now;
        let mut answers = Vec::new();
        for (number, machine) in &mut self.machines {
            let is_addressed = frame[..6] == mac(*number) || frame[..6] == [0xff; 6];
            if *number != sender
                && is_addressed
                && machine.is_on_link()
                && let Some(Reaction::Answer(answer)) =
                    machine.layer2.handle(frame, mac(*number), now)
            {
                answers.push(answer);
            }
        }

        let mut router = Layer2::default();
        let everything = [(ADDRESS.parse().unwrap(), Standing::Holder)];
        router.set(&everything.into(), now);
        if self.has_proxy_arp
            && let Some(Reaction::Answer(answer)) = router.handle(frame, mac(99), now)
        {
            answers.push(answer);
        }
        for answer in answers {
            self.machine(sender).layer2.handle(&answer, mac(sender), now);
        }
    }

    /// Runs for `time`, and then for a minute in which one machine must be the only holder.
    #[track_caller]
    fn settle(&mut self, time: Time) -> u8 {
        let deadline = self.now + time;
        while self.now < deadline {
            self.step();
        }

        let holders = self.holders();
        assert_eq!(holders.len(), 1, "{holders:?} hold the address");
        while self.now < deadline + 60 * SECOND {
            self.step();
            assert_eq!(self.holders(), holders, "{:?} after the deadline", self.now - deadline);
        }
        holders[0]
    }
}

#[test]
fn next_node_answers_within_a_second_of_a_power_cut() {
    for phase in 0..15 {
        let mut lan = Lan::of_nodes(3);
        assert_eq!(lan.settle(SECOND + STEP * phase), 2);
        lan.machine(2).is_off = true;
        assert_eq!(lan.settle(SECOND), 1);
    }
}

#[test]
fn restart_does_not_undo_a_failover() {
    let mut lan = Lan::of_nodes(3);
    lan.settle(SECOND);
    lan.machine(1).is_off = true;
    lan.machine(2).is_off = true;
    assert_eq!(lan.settle(SECOND), 3);

    *lan.machine(3) = Machine::default();
    assert_eq!(lan.settle(FAILOVER), 3);
    *lan.machine(2) = Machine::default();
    assert_eq!(lan.settle(SECOND), 2);
}

#[test]
fn node_without_a_carrier_stands_back_until_it_has_one() {
    let mut lan = Lan::of_nodes(3);
    lan.settle(SECOND);
    lan.machine(2).is_unplugged = true;
    assert_eq!(lan.settle(SECOND), 1);
    lan.machine(2).is_unplugged = false;
    assert_eq!(lan.settle(SECOND), 2);
}

#[test]
fn nodes_in_another_subnet_win_no_address() {
    let mut lan = Lan::of_nodes(4);
    lan.machine(2).is_on_other_subnet = true;
    assert_eq!(lan.settle(FAILOVER), 1, "before it has published its links");

    for number in 1..=3 {
        lan.machine(number).is_on_other_subnet = true;
        let node = format!("{{address: 198.51.100.{number}, links: 203.0.113.0/24}}");
        lan.api.line(&format!("node n{number} {node}"));
    }
    assert_eq!(lan.settle(SECOND), 4, "when all three best nodes are elsewhere");
}

#[test]
fn node_without_peers_and_api_yields() {
    for count in [2, 3] {
        let mut lan = Lan::of_nodes(count);
        lan.settle(SECOND);
        lan.machine(2).drops_heartbeats = true;
        assert_eq!(lan.settle(FAILOVER), 2, "it only has a firewall");
        lan.machine(2).has_no_api = true;
        assert_eq!(lan.settle(FAILOVER), 1);

        lan.machine(1).is_off = true;
        lan.machines.remove(&3);
        assert_eq!(lan.settle(FAILOVER), 2, "it is the best one that is left");
    }
}

#[test]
fn of_two_nodes_that_lose_each_other_the_one_with_the_api_answers() {
    for (cut_off, other) in [(1, 2), (2, 1)] {
        for phase in 0..15 {
            let mut lan = Lan::of_nodes(2);
            lan.settle(SECOND + STEP * phase);
            lan.machines.values_mut().for_each(|machine| machine.drops_heartbeats = true);
            lan.machine(cut_off).has_no_api = true;
            assert_eq!(lan.settle(FAILOVER), other);
        }
    }
}

#[test]
fn server_that_was_stalled_asks_before_it_takes_the_virtual_ip() {
    let mut lan = Lan::of_servers();
    lan.settle(SECOND);
    lan.machines.values_mut().for_each(|server| server.api = Some(ApiState::Down));
    for is_paused in [true, false] {
        lan.machine(2).is_paused = is_paused;
        assert_eq!(lan.settle(Time::ZERO), 1);
    }
}

#[test]
fn node_with_stale_rules_stands_back() {
    let mut lan = Lan::of_nodes(3);
    lan.api.line("cut n2");
    assert_eq!(lan.settle(SECOND), 2, "nothing has changed that it would miss");

    lan.api.line("ready mail n3");
    assert_eq!(lan.settle(FAILOVER + SECOND), 1);
    lan.api.line("back n2");
    assert_eq!(lan.settle(SECOND), 2);

    lan.machine(2).are_rules_failing = true;
    assert_eq!(lan.settle(SECOND), 1);
    lan.machines.values_mut().for_each(|machine| machine.are_rules_failing = true);
    assert_eq!(lan.settle(SECOND), 2);
}

#[test]
fn node_without_a_route_to_an_endpoint_stands_back() {
    let mut lan = Lan::of_nodes(3);
    lan.machine(2).routes = Some(&["10.42.1.0/24"]);
    lan.api.line("ready mail n2");
    assert_eq!(lan.settle(FAILOVER + SECOND), 2, "its own Pods need no route");

    lan.api.line("ready mail n2 n3");
    let later = lan.now + SECOND;
    while lan.now < later {
        lan.step();
    }
    assert_eq!(lan.holders(), [2], "the route may be on its way");
    assert_eq!(lan.settle(FAILOVER), 1);
    for routes in [&["10.42.0.0/26"], &["10.42.0.0/16"]] {
        lan.machine(2).routes = Some(routes);
        assert_eq!(lan.settle(FAILOVER + SECOND), 2);
    }
}

#[test]
fn bgp_node_learns_from_its_neighbours_that_it_is_stale() {
    let mut lan = Lan::of_bgp_nodes(8);
    lan.api.line("cut n1");
    lan.api.line("ready mail n3");
    lan.api.line(&bgp_node(1).replace('}', ", ready: false}"));

    assert_eq!(lan.last_resorts_after(FAILOVER + SECOND), [1]);
    let stale = lan.machines.iter().filter(|(_, it)| it.health == Some(Health::StaleRules));
    assert_eq!(Vec::from_iter(stale.map(|(number, _)| *number)), [1]);

    lan.machine(1).drops_heartbeats = true;
    lan.machine(1).has_no_api = true;
    for _ in 0..50 {
        assert_eq!(lan.last_resorts_after(INTERVAL), [1], "it is no better without neighbours");
    }
}

#[test]
fn isolated_bgp_node_is_a_last_resort() {
    for count in [2, 3, 8] {
        let mut lan = Lan::of_bgp_nodes(count);
        lan.machine(2).has_no_api = true;
        assert_eq!(lan.last_resorts_after(10 * SECOND), [0; 0], "it still hears its neighbours");

        lan.machine(2).drops_heartbeats = true;
        assert_eq!(lan.last_resorts_after(4 * SECOND), [2]);

        lan.machine(2).has_no_api = false;
        assert_eq!(lan.last_resorts_after(SECOND), [0; 0], "it only has a firewall");
        lan.machine(2).has_no_api = true;
        assert_eq!(lan.last_resorts_after(SECOND), [0; 0], "one failed request moves no route");
    }
}

#[test]
fn one_node_answers_when_a_firewall_drops_all_heartbeats() {
    let mut lan = Lan::of_nodes(3);
    lan.machines.values_mut().for_each(|machine| machine.drops_heartbeats = true);
    assert_eq!(lan.settle(SECOND), 2);
    lan.machine(2).is_off = true;
    assert_eq!(lan.settle(FAILOVER), 1);
}

#[test]
fn proxy_arp_only_delays_a_failover_without_heartbeats() {
    let mut lan = Lan { has_proxy_arp: true, ..Lan::of_nodes(3) };
    lan.machines.values_mut().for_each(|machine| machine.drops_heartbeats = true);
    assert_eq!(lan.settle(SECOND), 2);

    lan.machine(2).is_off = true;
    lan.api.line("node n2 {address: 198.51.100.2, ready: false}");
    assert_eq!(lan.settle(SECOND), 1);
}

#[test]
fn virtual_ip_stays_with_a_gateway_without_quorum_and_returns_to_a_leader() {
    let mut lan = Lan::of_servers();
    assert_eq!(lan.settle(SECOND), 1);
    lan.machines.values_mut().for_each(|server| server.api = Some(ApiState::Down));
    assert_eq!(lan.settle(Time::ZERO), 1);

    lan.machine(1).is_off = true;
    lan.machine(2).has_gateway = false;
    assert_eq!(lan.settle(FAILOVER), 3);
    lan.machine(2).api = Some(ApiState::Leader);
    assert_eq!(lan.settle(INTERVAL), 2);
}

#[test]
fn follower_stands_in_for_a_leader_without_a_carrier() {
    let mut lan = Lan::of_servers();
    lan.machine(2).api = Some(ApiState::Down);
    lan.settle(SECOND);
    lan.machine(1).is_unplugged = true;
    assert_eq!(lan.settle(FAILOVER), 3, "a working API ranks above a gateway");

    // Both hold the address until the follower's next probe.
    lan.machine(1).is_unplugged = false;
    assert_eq!(lan.settle(FAILOVER + SECOND), 1);
}
