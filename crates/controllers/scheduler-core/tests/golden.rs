//! Golden scripts: the placement of Pods, and the messages of unschedulable ones.
//!
//! A script is plain text: commands, each with the YAML documents that follow it, and below a line
//! `----` what the scheduler did. `KNARR_BLESS=1` rewrites the answers.

use std::collections::BTreeMap;
use std::fmt::Write;

use knarr_api_core::{ClientError, Features, ObjectKey, Reason, Status};
use knarr_json_core::Value;
use knarr_scheduler_core::{
    Action, BindingOutcome, Configuration, ExtenderCall, Kind, PodRef, PreBindRequest, Verb,
};
use knarr_test_runner::{golden, test_path};

use crate::cluster::Cluster;

/// How the fake API server handles bindings and pre-bind requests.
enum Api {
    Answers,
    Refuses(String),
    /// It carries out the request, but does not respond.
    CarriesOutSilently,
    /// It drops the request.
    Loses,
}

struct Script {
    cluster: Cluster,
    api: Api,
    /// The features of the schedulers that `configure` starts.
    features: Features,
    /// The extenders' responses by verb. A verb without one is unreachable.
    extenders: BTreeMap<String, Value>,
    log: String,
}

impl Script {
    /// Runs until idle, delivering the watch events of each action at once.
    fn settle(&mut self) {
        self.cluster.deliver_all();
        let mut left = 200;
        while let Some(action) = self.cluster.scheduler.poll(self.cluster.now) {
            self.execute(action);
            self.cluster.deliver_all();
            left -= 1;
            assert!(left > 0, "it never settles:\n{}", self.log);
        }
    }

    fn execute(&mut self, action: Action) {
        let Self { cluster, log, .. } = self;
        match action {
            Action::Bind(pod, binding) => {
                writeln!(log, "bind {} {binding}", pod.key).unwrap();
                let outcome = match std::mem::replace(&mut self.api, Api::Answers) {
                    Api::Answers => match cluster.bind(&pod, &binding) {
                        Ok(()) => BindingOutcome::Bound,
                        Err(why) => BindingOutcome::Refused(why),
                    },
                    Api::Refuses(why) => {
                        self.api = Api::Refuses(why.clone());
                        BindingOutcome::Refused(why)
                    }
                    Api::CarriesOutSilently => {
                        cluster.bind(&pod, &binding).unwrap();
                        BindingOutcome::Unknown
                    }
                    Api::Loses => BindingOutcome::Unknown,
                };
                cluster.scheduler.handle_binding(&pod, outcome, cluster.now);
            }
            Action::PreBind(pod, requests) => self.pre_bind(&pod, &requests),
            Action::Read(pod) => {
                writeln!(log, "read {}", pod.key).unwrap();
                let found = cluster.get(Kind::Pod, &pod.key);
                let found = found.map(|(tree, at)| (serde_json::to_vec(tree).unwrap(), *at));
                let found = found.as_ref().map(|(bytes, at)| (&**bytes, *at));
                cluster.scheduler.handle_read(&pod, found, cluster.now);
            }
            Action::PatchStatus(pod, patch) => {
                writeln!(log, "patch {} {patch}", pod.key).unwrap();
                if cluster.patch_status(&pod, &patch).is_err() {
                    cluster.scheduler.handle_status_lost(&pod);
                }
            }
            Action::Preempt(pod, patch) => {
                writeln!(log, "preempt {} {patch}", pod.key).unwrap();
                match std::mem::replace(&mut self.api, Api::Answers) {
                    Api::Refuses(_) => {
                        cluster.scheduler.handle_preemption_failed(&pod, cluster.now)
                    }
                    _ => {
                        cluster.preempt(&pod, &patch).unwrap();
                        cluster.scheduler.handle_preempted(&pod);
                    }
                }
            }
            Action::Extend(call) => self.extend(&call),
            Action::Record(event) => {
                let kind = event.kind;
                let reason = event.reason;
                writeln!(log, "event {}: {kind:?} {reason}: {}", event.pod.key, event.message)
                    .unwrap();
            }
        }
    }

    fn pre_bind(&mut self, pod: &PodRef, requests: &[PreBindRequest]) {
        let Self { cluster, log, .. } = self;
        for (at, request) in requests.iter().enumerate() {
            let what = match request.kind {
                Kind::ResourceClaim => "devices",
                Kind::Pod => "status",
                _ => "volume",
            };
            let key = &request.key;
            let body = &request.body;
            let verb = match request.verb {
                Verb::Patch => "",
                Verb::Create => "create ",
                Verb::Delete => "delete ",
            };
            writeln!(log, "{what} of {}: {verb}{key} {body}", pod.key).unwrap();

            let no_response = ClientError::Unknown("no response".to_owned());
            let answer = match std::mem::replace(&mut self.api, Api::Answers) {
                Api::Answers => cluster.pre_bind(request),
                Api::Refuses(why) => {
                    self.api = Api::Refuses(why.clone());
                    Err(ClientError::Refused(Status::new(Reason::Forbidden, why)))
                }
                Api::CarriesOutSilently => cluster.pre_bind(request).and(Err(no_response)),
                Api::Loses => Err(no_response),
            };
            if let Err(error) = answer {
                writeln!(log, "failed: {error}").unwrap();
                let now = cluster.now;
                return cluster.scheduler.handle_pre_bind_failed(pod, &requests[at..], &error, now);
            }
        }
    }

    fn extend(&mut self, call: &ExtenderCall) {
        let Self { cluster, log, .. } = self;
        let body = call.body(&|_, key| key.to_string().into());
        writeln!(log, "ask {}: {body}", call.verb).unwrap();
        let answer = self.extenders.get(&call.verb).cloned().ok_or("unreachable".into());
        if call.verb == "bind" && answer.is_ok() {
            let word = |name: &str| body[name].as_str().unwrap();
            let key = ObjectKey::new(word("PodNamespace"), word("PodName"));
            let mut pod = cluster.get(Kind::Pod, &key).unwrap().0.clone();
            pod["spec"]["nodeName"] = body["Node"].clone();
            cluster.put(pod);
        }
        cluster.scheduler.handle_extender(call, answer, cluster.now);
    }

    fn command(&mut self, line: &str, yaml: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        let key = |name: &str| {
            let (namespace, name) = name.split_once('/').unwrap_or(("", name));
            ObjectKey::new(namespace, name)
        };
        let kind = |plural: &str| {
            let mut kinds = Kind::watched(Features::ALL);
            kinds.find(|kind| kind.resource().plural == plural).unwrap()
        };

        match words.as_slice() {
            ["put"] => documents(yaml).into_iter().for_each(|tree| self.cluster.put(tree)),
            ["patch", plural, name] => {
                let mut tree = self.cluster.get(kind(plural), &key(name)).unwrap().0.clone();
                documents(yaml).iter().for_each(|change| merge(&mut tree, change));
                self.cluster.put(tree);
            }
            ["gone", plural, name] => self.cluster.remove(kind(plural), &key(name)),
            ["relist", plural] => self.cluster.relist(kind(plural)),
            ["wait", seconds] => self.cluster.wait(seconds.parse().unwrap()),
            ["extender", verb] => {
                let answer = documents(yaml).into_iter().next().unwrap();
                self.extenders.insert((*verb).to_owned(), answer);
            }
            ["extender", verb, "fails"] => drop(self.extenders.remove(*verb)),
            ["api", "answers"] => self.api = Api::Answers,
            ["api", "refuses", why @ ..] => self.api = Api::Refuses(why.join(" ")),
            ["api", "carries", "out", "silently"] => self.api = Api::CarriesOutSilently,
            ["api", "loses"] => self.api = Api::Loses,
            ["version", version] => {
                self.features = Features::of(version.parse().unwrap());
                self.restart(Configuration::default());
            }
            ["configure"] => match Configuration::read(&documents(yaml)[0]) {
                Ok(configuration) => self.restart(configuration),
                Err(why) => self.log += &format!("refused: {why}\n"),
            },
            ["watch", "of", plural, "lags"] => self.cluster.lagging = Some(kind(plural)),
            ["watch", "catches", "up"] => self.cluster.lagging = None,
            ["show"] => return self.show(),
            ["show", "incoming"] => return self.show_incoming(),
            _ => panic!("no such command: {line}"),
        }

        self.settle();
    }

    /// Starts again with an empty cluster.
    fn restart(&mut self, mut configuration: Configuration) {
        configuration.features = self.features;
        if configuration.has_ineffective_shape() {
            self.log += "the shape has no effect\n";
        }
        self.cluster = Cluster::configured(configuration, 1);
    }

    fn show_incoming(&mut self) {
        for ([event, queue], pods) in self.cluster.scheduler.take_incoming_pods() {
            writeln!(self.log, "{event} {queue} {pods}").unwrap();
        }
    }

    fn show(&mut self) {
        for (key, pod) in self.cluster.list(Kind::Pod) {
            writeln!(self.log, "{key} {}", pod["spec"]["nodeName"]).unwrap();
        }
        let pending = self.cluster.scheduler.pending();
        let attempts = self.cluster.scheduler.attempts();
        writeln!(self.log, "{pending:?}\n{attempts:?}").unwrap();
    }
}

fn documents(yaml: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(yaml).unwrap_or_else(|error| panic!("{error}\n{yaml}"))
}

/// A JSON merge patch.
fn merge(target: &mut Value, change: &Value) {
    let Value::Object(change) = change else {
        *target = change.clone();
        return;
    };
    for (key, value) in change {
        match value {
            Value::Null => drop(target.as_object_mut().unwrap().remove(key)),
            value => merge(&mut target[key], value),
        }
    }
}

/// Runs one script, and returns it with its output.
fn play(text: &str) -> String {
    let mut out = String::new();
    let mut script = Script {
        cluster: Cluster::new(0),
        api: Api::Answers,
        features: Features::default(),
        extenders: BTreeMap::new(),
        log: String::new(),
    };

    for block in text.split("\n\n") {
        let block = block.trim_matches('\n');
        let input: Vec<&str> = block.lines().take_while(|line| *line != "----").collect();
        writeln!(out, "{}", input.join("\n")).unwrap();

        let lines: Vec<&str> = input.into_iter().filter(|line| !line.starts_with('#')).collect();
        if let Some((first, yaml)) = lines.split_first() {
            script.command(first, &yaml.join("\n"));
        }

        let log = std::mem::take(&mut script.log);
        if !log.is_empty() {
            writeln!(out, "----\n{}", log.trim_end()).unwrap();
        }
        out.push('\n');
    }
    format!("{}\n", out.trim_end())
}

#[test]
fn scheduling_matches_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), play);
}
