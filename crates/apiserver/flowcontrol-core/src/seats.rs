//! The server's concurrency limit in seats, and its division among priority levels.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem;

use crate::classes::{Classes, Flow, Limited};
use crate::level::{Level, Refusal};
use crate::work::Work;

/// The maximum percentage of its level's seats that one request takes.
const MAX_PERCENT: u64 = 15;

/// Identifies a request.
pub type Ticket = u64;

/// The executing and waiting requests of a FlowSchema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "they say it")]
pub struct Figures {
    pub executing_requests: u32,
    pub executing_seats: u32,
    pub waiting_requests: u32,
    pub waiting_seats: u32,
}

/// All seats of the server. Times are seconds since any fixed origin.
#[derive(Clone, Debug)]
pub struct Seats {
    total: u32,
    levels: BTreeMap<String, Level>,
    /// The priority level of each request.
    guests: BTreeMap<Ticket, String>,
    /// The dispatched requests that have not been reported yet.
    called: Vec<Ticket>,
    next: Ticket,
}

impl Seats {
    /// Creates a server with `total` seats.
    pub fn new(total: u32) -> Self {
        Self {
            total,
            levels: BTreeMap::new(),
            guests: BTreeMap::new(),
            called: Vec::new(),
            next: 0,
        }
    }

    /// Divides the seats among the priority levels. A deleted level keeps its current requests.
    pub fn configure(&mut self, classes: &Classes) {
        let total_shares: u32 =
            classes.levels.keys().map(|name| nominal_shares(classes, name)).sum();

        self.levels.retain(|name, level| classes.levels.contains_key(name) || !level.is_empty());
        for (name, level) in &classes.levels {
            let level_shares = nominal_shares(classes, name);
            let nominal = (u64::from(self.total) * u64::from(level_shares))
                .div_ceil(u64::from(total_shares.max(1)));
            let state = self.levels.entry(name.clone()).or_default();
            state.configure(level, u32::try_from(nominal).unwrap_or(u32::MAX));
        }
    }

    /// The most seats that a request of a level may take: less than a flow's queues have together.
    pub fn widest(&self, level: &str) -> u32 {
        let Some(Level { limited, nominal, .. }) = self.levels.get(level) else { return 1 };
        // Without queues, only the global limit applies.
        let Some(queuing) = limited.as_ref().and_then(Limited::queuing) else { return u32::MAX };
        let share = (u64::from(*nominal) * MAX_PERCENT).div_ceil(100) as u32;
        share.min(nominal / queuing.hand_size.max(1) as u32).max(1)
    }

    /// A level's current limit: its nominal seats plus the unused ones that others lend, and never
    /// below its non-lendable share. Exempt levels lend and borrow too.
    fn limit(&self, name: &str) -> u32 {
        let Some(level) = self.levels.get(name) else { return 1 };
        let percent = |of: u32, part: u32| (u64::from(of) * u64::from(part) / 100) as u32;
        let mut lent = 0;
        let mut borrowed = 0;
        for (_, other) in self.levels.iter().filter(|(other, _)| *other != name) {
            let lendable = percent(other.nominal, other.lendable_percent);
            lent += lendable.min(other.nominal.saturating_sub(other.seats_in_use));
            borrowed += other.seats_in_use.saturating_sub(other.nominal);
        }
        let most = level.limited.as_ref().and_then(|limited| limited.borrowing_limit_percent);
        let most = most.map_or(u32::MAX, |most| percent(level.nominal, most));
        level.nominal + lent.saturating_sub(borrowed).min(most)
    }

    /// Enqueues a request. It runs once it is [dispatched](Seats::dispatch).
    ///
    /// # Errors
    /// Why it is not taken in.
    pub fn enqueue(&mut self, flow: &Flow, work: Work, now: f64) -> Result<Ticket, Refusal> {
        self.next += 1;
        let ticket = self.next;
        let limit = self.limit(&flow.level);
        let level = self.levels.entry(flow.level.clone()).or_default();
        if level.enter(ticket, (flow, work), (now, limit))? {
            self.called.push(ticket);
        }
        self.guests.insert(ticket, flow.level.clone());
        Ok(ticket)
    }

    /// Ends a request or its wait. If it returns a time in seconds, the ticket lingers on its seats
    /// that long and must then leave again.
    pub fn leave(&mut self, ticket: Ticket, now: f64) -> Option<f64> {
        let name = self.guests.get(&ticket)?;
        let limit = self.limit(name);
        let lingers = self.levels.get_mut(name)?.leave(ticket, (now, limit));
        if lingers.is_none() {
            self.guests.remove(&ticket);
        }
        lingers
    }

    /// The tickets to dispatch, after a request arrived or left.
    pub fn dispatch(&mut self, now: f64) -> Vec<Ticket> {
        let mut called = mem::take(&mut self.called);
        let waiting = self.levels.iter().filter(|(_, level)| level.waiting > 0);
        let waiting: Vec<String> = waiting.map(|(name, _)| name.to_owned()).collect();
        for name in waiting {
            loop {
                let limit = self.limit(&name);
                let next = self.levels.get_mut(&name).and_then(|level| level.dispatch(now, limit));
                let Some(next) = next else { break };
                called.push(next);
            }
        }
        called
    }

    /// The executing and waiting requests, by priority level and FlowSchema.
    pub fn figures(&self) -> BTreeMap<(String, String), Figures> {
        let mut by_flow = BTreeMap::<(String, String), Figures>::new();
        for (name, level) in &self.levels {
            level.count(|schema, is_executing, seats| {
                let figures = by_flow.entry((name.clone(), schema.to_owned())).or_default();
                let (requests, sum) = match is_executing {
                    true => (&mut figures.executing_requests, &mut figures.executing_seats),
                    false => (&mut figures.waiting_requests, &mut figures.waiting_seats),
                };
                *requests += 1;
                *sum += seats;
            });
        }
        by_flow
    }

    /// The seats of each level.
    pub fn nominal(&self) -> impl Iterator<Item = (&str, u32)> {
        self.levels.iter().map(|(name, level)| (name.as_str(), level.nominal))
    }
}

fn nominal_shares(classes: &Classes, level_name: &str) -> u32 {
    let Some(level) = classes.levels.get(level_name) else { return 0 };
    let limits: Option<&Limited> = level.limited.as_ref().or(level.exempt.as_ref());
    limits.map_or(0, |limits| limits.nominal_concurrency_shares)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use alloc::format;

    use knarr_json_core::{Value, json};

    use super::*;

    fn classes(levels: &[(&str, Value)]) -> Classes {
        let mut classes = Classes::default();
        for (name, spec) in levels {
            classes.put_level(name, Some(&json!({"metadata": {"uid": "u"}, "spec": spec})));
        }
        classes
    }

    fn limited(shares: u32, lendable: u32, queuing: Value) -> Value {
        let response = json!({"type": "Queue", "queuing": queuing});
        json!({"type": "Limited", "limited": {"nominalConcurrencyShares": shares,
            "lendablePercent": lendable, "limitResponse": response}})
    }

    fn seats(total: u32, levels: &[(&str, Value)]) -> Seats {
        let mut seats = Seats::new(total);
        seats.configure(&classes(levels));
        seats
    }

    fn reads(seats: u32) -> Work {
        Work::read(seats, u32::MAX)
    }

    fn flow(level: &str, who: &str) -> Flow {
        Flow {
            schema: "s".to_owned(),
            level: level.to_owned(),
            distinguisher: who.to_owned(),
            ..Flow::default()
        }
    }

    #[test]
    fn request_without_a_free_seat_is_queued_or_rejected() {
        let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 1});
        let reject = limited(1, 0, Value::Null);
        let exempt = json!({"type": "Exempt", "exempt": {}});
        let mut seats = seats(2, &[("a", limited(1, 0, queuing)), ("b", reject), ("c", exempt)]);
        let a = flow("a", "x");
        let b = flow("b", "x");
        let c = flow("c", "x");

        let first = seats.enqueue(&a, reads(1), 0.0).unwrap();
        assert_eq!(seats.dispatch(0.0), [first]);
        let second = seats.enqueue(&a, reads(1), 0.0).unwrap();
        assert!(seats.dispatch(0.0).is_empty());
        assert_eq!(seats.enqueue(&a, reads(1), 0.0), Err(Refusal::QueueFull));

        let other = seats.enqueue(&b, reads(1), 0.0).unwrap();
        assert_eq!(seats.enqueue(&b, reads(1), 0.0), Err(Refusal::ConcurrencyLimit));
        let free = [(); 9].map(|()| seats.enqueue(&c, reads(5), 0.0).unwrap());
        assert_eq!(seats.dispatch(0.0), [&[other][..], &free].concat());

        seats.leave(first, 1.0);
        assert_eq!(seats.dispatch(1.0), [second]);

        // A cancelled request frees its place in the queue.
        let third = seats.enqueue(&a, reads(1), 1.0).unwrap();
        seats.leave(third, 1.0);
        let fourth = seats.enqueue(&a, reads(1), 1.0).unwrap();
        seats.leave(second, 1.0);
        assert_eq!(seats.dispatch(1.0), [fourth]);
    }

    #[test]
    fn idle_seats_are_lent_and_reclaimed_on_demand() {
        let queuing = || json!({"queues": 8, "handSize": 2, "queueLengthLimit": 50});
        let mut seats =
            seats(20, &[("a", limited(1, 0, queuing())), ("b", limited(1, 50, queuing()))]);
        for _ in 0..20 {
            seats.enqueue(&flow("a", "x"), reads(1), 0.0).unwrap();
        }
        assert_eq!(seats.dispatch(0.0).len(), 15, "ten of its own and half of the others");
        for _ in 0..20 {
            seats.enqueue(&flow("b", "x"), reads(1), 0.0).unwrap();
        }
        assert_eq!(seats.dispatch(0.0).len(), 10, "what is its own is there at once");
    }

    #[test]
    fn write_holds_its_seats_for_watch_fan_out() {
        let write = |watches, max_seats| Work::write(watches, max_seats);
        assert_eq!(write(9, 10), reads(1));
        assert_eq!(write(10, 10), Work { initial: 1, last: 1, lingers: 0.005 });
        assert_eq!(write(95, 10), Work { initial: 1, last: 10, lingers: 0.005 });
        // With fewer seats, the same work takes longer.
        assert_eq!(write(1000, 20), Work { initial: 1, last: 10, lingers: 0.05 });
        assert_eq!(write(1000, 5), Work { initial: 1, last: 5, lingers: 0.1 });

        let queuing = json!({"queues": 1, "handSize": 1, "queueLengthLimit": 9});
        let mut seats = seats(4, &[("a", limited(1, 0, queuing))]);
        let wide = seats.enqueue(&flow("a", "x"), write(40, 4), 0.0).unwrap();
        assert_eq!(seats.dispatch(0.0), [wide]);
        let next = seats.enqueue(&flow("a", "y"), reads(1), 0.0).unwrap();
        assert!(seats.dispatch(0.0).is_empty());

        assert_eq!(seats.leave(wide, 1.0), Some(0.005));
        assert!(seats.dispatch(1.0).is_empty());
        assert_eq!(seats.leave(wide, 1.005), None);
        assert_eq!(seats.dispatch(1.005), [next]);
        assert_eq!(seats.leave(next, 2.0), None);
        assert!(seats.figures().is_empty());
    }

    #[test]
    fn exempt_requests_consume_lendable_seats() {
        let queuing = || json!({"queues": 1, "handSize": 1, "queueLengthLimit": 50});
        let exempt = json!({"type": "Exempt", "exempt": {}});
        let levels =
            [("a", limited(1, 0, queuing())), ("b", limited(1, 100, queuing())), ("c", exempt)];
        let mut seats = seats(20, &levels);

        for _ in 0..6 {
            seats.enqueue(&flow("c", "x"), reads(1), 0.0).unwrap();
        }
        assert_eq!(seats.dispatch(0.0).len(), 6);

        for _ in 0..20 {
            seats.enqueue(&flow("a", "x"), reads(1), 0.0).unwrap();
        }
        assert_eq!(seats.dispatch(0.0).len(), 14, "ten of its own and what is left of the others'");
        let exempt = ("c".to_owned(), "s".to_owned());
        assert_eq!(seats.figures()[&exempt].executing_requests, 6);
    }

    /// One flow floods the server with long requests, while many others send occasional ones.
    #[test]
    fn flooding_flow_does_not_delay_other_flows() {
        let queuing = json!({"queues": 64, "handSize": 6, "queueLengthLimit": 50});
        let mut seats = seats(4, &[("a", limited(1, 0, queuing))]);
        let mut running = Vec::<(f64, Ticket)>::new();
        let mut longest = 0.0_f64;
        let mut small = BTreeMap::<Ticket, f64>::new();

        for tick in 0..4000_u32 {
            let now = f64::from(tick) * 0.01;
            running.retain(|(end, ticket)| {
                if *end <= now {
                    seats.leave(*ticket, now);
                }
                *end > now
            });

            for _ in 0..4 {
                // Requests beyond its queues are rejected.
                let _ = seats.enqueue(&flow("a", "flood"), reads(1), now);
            }
            if tick % 20 == 0 {
                let user = format!("small{}", tick % 7);
                small.insert(seats.enqueue(&flow("a", &user), reads(1), now).unwrap(), now);
            }

            for ticket in seats.dispatch(now) {
                let is_small = small.remove(&ticket).is_some();
                running.push((now + if is_small { 0.02 } else { 0.2 }, ticket));
            }
            longest = small.values().fold(longest, |longest, since| longest.max(now - since));
            assert!(running.len() <= 4);
        }

        assert!(longest < 0.5, "a small request waited for {longest} s");
    }

    #[test]
    fn default_seat_limits_and_flow_classification_match_upstream() {
        let root = knarr_api_core::User::new("admin", &["system:masters"]);
        let mut classes = Classes::mandatory();
        let request = knarr_api_core::RequestAttributes {
            user: &root,
            verb: "create",
            path: None,
            group: "",
            version: "v1",
            resource: "namespaces",
            subresource: "",
            namespace: "",
            name: "",
        };
        let level = classes.flow(&request).level;
        assert!(classes.levels[&level].limited.is_none(), "before there is any object");

        for object in crate::defaults() {
            let name = object["metadata"]["name"].as_str().unwrap();
            match object["kind"].as_str() {
                Some("FlowSchema") => classes.put_schema(name, Some(&object)),
                _ => classes.put_level(name, Some(&object)),
            }
        }
        let mut seats = Seats::new(600);
        seats.configure(&classes);
        let nominal: Vec<String> =
            seats.nominal().map(|(name, seats)| format!("{name}={seats}")).collect();
        // The values of upstream's `apiserver_flowcontrol_nominal_limit_seats`.
        assert_eq!(
            nominal.join(" "),
            "catch-all=13 exempt=0 global-default=49 leader-election=25 node-high=98 system=74 \
             workload-high=98 workload-low=245"
        );

        let user = |name: &str, groups: &[&str]| knarr_api_core::User::new(name, groups);
        let node = user("system:node:n", &["system:nodes"]);
        let account = user("system:serviceaccount:kube-system:x", &["system:serviceaccounts"]);
        let other = user("system:serviceaccount:a:x", &["system:serviceaccounts"]);
        let ann = user("ann", &[]);
        const HEARTBEAT: &str = "update leases kube-node-lease";

        for (user, request, expected) in [
            (&root, "get /metrics", "exempt/exempt "),
            (&ann, "get /healthz/etcd", "probes/exempt "),
            (&ann, "get /metrics", "global-default/global-default ann"),
            (&node, "update nodes/status", "system-node-high/node-high system:node:n"),
            (&node, "get leases kube-node-lease", "system-node-high/node-high system:node:n"),
            (&node, "update leases a", "system-node-high/node-high system:node:n"),
            (&node, HEARTBEAT, "system-node-high/node-high system:node:n"),
            (&ann, HEARTBEAT, "global-default/global-default ann"),
            (&node, "get pods a", "system-nodes/system system:node:n"),
            (&account, "get pods a", "kube-system-service-accounts/workload-high a"),
            (&other, "get pods a", "service-accounts/workload-low system:serviceaccount:a:x"),
            (&ann, "get pods a", "global-default/global-default ann"),
        ] {
            let is_heartbeat = request == HEARTBEAT && user.name == node.name;
            let words: Vec<&str> = request.split(' ').collect();
            let path = words[1].starts_with('/').then_some(words[1]);
            let (resource, subresource) = words[1].split_once('/').unwrap_or((words[1], ""));
            let request = knarr_api_core::RequestAttributes {
                user,
                verb: words[0],
                path,
                group: if resource == "leases" { "coordination.k8s.io" } else { "" },
                version: "v1",
                resource,
                subresource,
                namespace: words.get(2).unwrap_or(&""),
                name: "",
            };
            let Flow { schema, level, distinguisher, is_node_heartbeat, .. } =
                classes.flow(&request);
            assert_eq!(is_node_heartbeat, is_heartbeat, "{words:?}");
            assert_eq!(format!("{schema}/{level} {distinguisher}"), expected, "{words:?}");
        }
    }
}
