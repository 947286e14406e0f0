//! An operator who rotates the encryption key and the CA as the manual says, while servers stop,
//! are cut off and return, and clocks jump. Files are copied only to the servers that are
//! reachable, and to one that refuses to start.
//!
//! The decisions, the edits of the keys and the `pki` directories are the binary's. The order of
//! the steps follows `knarr encryption` and `knarr certificate rotate-ca`, and a Secret is only the
//! name of its key.
//!
//! Always: no Secret is acknowledged under a deleted key; a server that starts can read a Secret,
//! trusts the CA that signs and no retired one; and without `--force` no server signs with a
//! retired CA. At the end: all servers serve, and the operator's keys read every Secret.

use std::fs;
use std::path::Path;

use knarr_encryption_core::rotation as keys;
use knarr_json_core::{Value, json};
use knarr_membership::rotation::{absent_members, catch_up_ca, key_name, missing_keys};
use knarr_pki::rotation::{self as ca, CatchUp, Phase};
use knarr_pki::{Authority, split_certificates};
use knarr_store::Clock as _;
use knarr_store::mvcc::*;
use tempfile::TempDir;

use super::chaos::Coverage;
use super::fleet::Fleet;
use super::operator::{START, contents};
use super::world::ELECTION;

const ACTIONS: usize = 40;
const SERVERS: usize = 3;
const SECRETS: [&str; 2] = ["secrets/a", "secrets/b"];
/// The key of the published CA bundle.
const BUNDLE: &str = "bundle";

struct Server {
    /// Its `EncryptionConfiguration`.
    keys: Value,
    pki: TempDir,
    /// While it serves: the CAs that it trusts, as indexes of [`Run::cas`]. The first signs.
    trusted: Option<Vec<usize>>,
}

struct Run {
    fleet: Fleet,
    servers: [Server; SERVERS],
    /// The operator's `EncryptionConfiguration`.
    keys: Value,
    /// The certificates of all CAs, oldest first.
    cas: Vec<String>,
    /// The contents of the last `next-ca.pem`.
    next_ca: Vec<u8>,
    /// The number of CAs that a server has retired.
    retired: usize,
    has_forced: bool,
    seen: Coverage,
}

/// Plays a seed to the end, and checks it.
pub fn run(seed: u64) -> Coverage {
    let mut run = Run::new(seed);
    for _ in 0..ACTIONS {
        run.act();
        let millis = ELECTION + run.fleet.rng.below(4 * ELECTION);
        run.fleet.settle(millis);
        (0..SERVERS).for_each(|at| run.serve(at));
        let at = run.pick(SERVERS);
        let secret = SECRETS[run.pick(SECRETS.len())];
        run.write_secret(at, secret);
        run.check();
    }

    run.end();
    run.seen
}

fn can_read(config: &Value, secret: &KeyValue) -> bool {
    key_name(&secret.value).is_some_and(|name| keys::names(config)[0].contains(&name))
}

/// Makes the CA files of `to` those of `from`.
fn copy_ca(from: &Path, to: &Path) {
    for name in ["ca.crt", "ca.key", ca::PREVIOUS].iter().filter(|it| from.join(it).exists()) {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        let fleet = Fleet::new(seed, SERVERS, SERVERS);
        let keys = keys::initial(0, &[0; 32]);
        fleet.clock.set_wall(START);

        let server =
            |()| Server { keys: keys.clone(), pki: TempDir::new().unwrap(), trusted: None };
        let servers = [(); SERVERS].map(server);
        let cas =
            split_certificates(&Authority::load_or_create(servers[0].pki.path()).unwrap().bundle());
        servers[1..].iter().for_each(|it| copy_ca(servers[0].pki.path(), it.pki.path()));

        let (next_ca, retired, has_forced, seen) = Default::default();
        let mut run = Self { fleet, servers, keys, cas, next_ca, retired, has_forced, seen };
        (0..SERVERS).for_each(|at| run.serve(at));
        assert!(SECRETS.iter().all(|secret| run.write_secret(0, secret)));
        run
    }

    fn pick(&mut self, count: usize) -> usize {
        self.fleet.rng.below(count as u64) as usize
    }

    fn act(&mut self) {
        let at = self.pick(SERVERS);
        let are_all_up = self.reachable().len() == SERVERS;

        match self.pick(20) {
            0..3 if are_all_up => self.stop(at),
            3..5 if are_all_up => self.fleet.machines[at].is_isolated = true,
            0..2 => self.mend(),
            5 => self.fleet.clock.set_wall(START / 2 + self.fleet.rng.below(START)),
            6..9 => self.rotate_key(at),
            9..13 => self.prune_keys(at),
            _ => {
                // A server that misses two whole rotations is not recognized.
                let force = self.cas.len() == 2 && self.fleet.rng.one_in(3);
                (0..SERVERS).for_each(|at| self.rotate_ca(at, force));
            }
        }
    }

    fn note(&mut self, what: &'static str, at: usize) {
        self.seen.count(what);
        if super::is_replay() {
            eprintln!("{what}: server {at}");
        }
    }

    fn stop(&mut self, at: usize) {
        self.fleet.crash(at);
        self.servers[at].trusted = None;
    }

    fn mend(&mut self) {
        for at in 0..SERVERS {
            self.fleet.machines[at].is_isolated = false;
            if self.fleet.machines[at].process.is_none() {
                self.fleet.start(at, None);
            }
        }
    }

    /// The servers that the `kubernetes` Service lists.
    fn reachable(&self) -> Vec<usize> {
        let is_up = |at: &usize| {
            self.servers[*at].trusted.is_some() && !self.fleet.machines[*at].is_isolated
        };
        (0..SERVERS).filter(is_up).collect()
    }

    fn has_absent_members(&mut self, at: usize) -> bool {
        let store = self.fleet.process(at).store.clone();
        let standing =
            self.fleet.wait_for(ELECTION, store.standing(Vec::new())).and_then(Result::ok);

        let member = |member: knarr_etcd::SiteMember| {
            let status = standing.iter().flat_map(|it| &it.members).find(|it| it.id == member.id);
            let url = member.name.replace('n', "m");
            let is_reached =
                member.id == store.identity().member || self.fleet.dial(at, &url).is_some();
            json!({"name": member.name, "role": "voter", "unreachable": !is_reached,
                "late": status.map(|it| it.is_late)})
        };

        let members: Value =
            self.fleet.process(at).server.members_with_sites().into_iter().map(member).collect();
        !absent_members(&json!({"members": members})).is_empty()
    }

    /// A linearizable read of the Secrets and the published bundle.
    fn read(&mut self, at: usize) -> Option<(Vec<KeyValue>, String)> {
        let store = self.fleet.machines[at].process.as_ref()?.store.clone();
        self.fleet.wait_for(5 * ELECTION, store.fresh())?.ok()?;
        let (bundle, secrets): (Vec<_>, _) =
            contents(&store).into_iter().partition(|kv| kv.key == BUNDLE);
        Some((secrets, bundle.iter().map(|kv| String::from_utf8_lossy(&kv.value)).collect()))
    }

    /// Returns whether the write was acknowledged.
    fn put(&mut self, at: usize, key: &'static str, value: String) -> bool {
        let put = Op::Put { key: key.into(), value: value.into(), lease: LeaseId(0) };
        let store = self.fleet.process(at).store.clone();
        let txn = Txn { success: vec![put], ..Txn::default() };
        matches!(self.fleet.wait_for(5 * ELECTION, store.txn(txn)), Some(Ok(_)))
    }

    fn write_secret(&mut self, at: usize, secret: &'static str) -> bool {
        let key = keys::names(&self.servers[at].keys).remove(0).remove(0);
        let is_written = self.reachable().contains(&at)
            && self.put(at, secret, format!("k8s:enc:secretbox:v1:{key}:"));
        let is_known = keys::names(&self.keys)[0].contains(&key);
        assert!(is_known || !is_written, "server {at} wrote a Secret under the deleted {key}");
        is_written
    }

    fn indexes(&self, bundle: &str) -> Vec<usize> {
        let index = |ca: &String| self.cas.iter().position(|known| known == ca).unwrap();
        split_certificates(bundle).iter().map(index).collect()
    }

    fn bundle(&self, at: usize) -> String {
        Authority::load_or_create(self.servers[at].pki.path()).unwrap().bundle()
    }

    /// The start of an API server, once its store has quorum. The operator follows each refusal.
    fn serve(&mut self, at: usize) {
        if self.servers[at].trusted.is_some() {
            return;
        }
        let Some((secrets, published)) = self.read(at) else { return };

        let pki = self.servers[at].pki.path().to_owned();
        // Loading the CA completes a `switch`.
        self.bundle(at);
        match catch_up_ca(&pki, &published).unwrap() {
            CatchUp::NotBehind => {}
            CatchUp::Finished => self.note("rotations finished at a start", at),
            CatchUp::LacksKey => {
                let newest = (0..SERVERS).max_by_key(|at| self.indexes(&self.bundle(*at))[0]);
                copy_ca(self.servers[newest.unwrap()].pki.path(), &pki);
                return self.note("starts without the CA", at);
            }
        }

        let server_keys = &self.servers[at].keys;
        if !missing_keys(secrets.clone(), |kv| can_read(server_keys, &kv)).is_empty() {
            self.servers[at].keys = self.keys.clone();
            return self.note("starts without the key", at);
        }
        let is_blind = !secrets.is_empty() && !secrets.iter().any(|kv| can_read(server_keys, kv));
        assert!(!is_blind, "server {at} starts, and can read no Secret");

        let bundle = self.bundle(at);
        let trusted = self.indexes(&bundle);
        assert!(trusted.iter().all(|ca| *ca >= self.retired), "server {at} revives a retired CA");
        let signer = self.indexes(&published).first().copied();
        assert!(trusted.iter().copied().max() >= signer, "server {at} drops the signing CA");

        if self.put(at, BUNDLE, bundle) {
            self.retired = trusted.iter().copied().min().unwrap();
            self.servers[at].trusted = Some(trusted);
        }
    }

    /// Edits the keys, and copies them to the reachable servers, whose hashes the commands compare.
    fn edit_keys(&mut self, edit: impl FnOnce(&mut Value)) {
        edit(&mut self.keys);
        self.reachable().into_iter().for_each(|at| self.servers[at].keys = self.keys.clone());
    }

    fn rewrite(&mut self, at: usize) -> bool {
        self.edit_keys(|_| {});
        SECRETS.iter().all(|secret| self.write_secret(at, secret))
    }

    fn rotate_key(&mut self, at: usize) {
        if !self.reachable().contains(&at) {
            return;
        }
        let now = (self.fleet.clock.wall() / 1000) as i64;
        self.edit_keys(|config| keys::add(config, now, &[0; 32]));
        self.edit_keys(keys::promote);
        // The command may be interrupted.
        if !self.fleet.rng.one_in(4) && self.rewrite(at) {
            self.note("key rotations", at);
        }
    }

    fn prune_keys(&mut self, at: usize) {
        if !self.reachable().contains(&at) || keys::names(&self.keys)[0].len() == 1 {
            return;
        }
        if self.has_absent_members(at) || !self.rewrite(at) || self.has_absent_members(at) {
            return self.note("refused prunes", at);
        }
        self.edit_keys(keys::prune);
        self.note("prunes", at);
    }

    /// Takes a server's next step of the CA rotation, after which it restarts.
    fn rotate_ca(&mut self, at: usize, force: bool) {
        let reachable = self.reachable();
        if !reachable.contains(&at) {
            return;
        }

        let pki = self.servers[at].pki.path().to_owned();
        let new = self.cas.len() - 1;
        let others: Vec<_> =
            reachable.iter().flat_map(|at| self.servers[*at].trusted.clone()).collect();
        let signer = self.servers[at].trusted.as_ref().unwrap()[0];

        match ca::phase(&pki) {
            Phase::Idle if signer + 1 == new => {
                fs::write(pki.join(ca::NEXT), &self.next_ca).unwrap()
            }
            Phase::Idle if others.iter().all(|it| *it == [new]) => {
                ca::prepare(&[&pki]).unwrap();
                self.next_ca = fs::read(pki.join(ca::NEXT)).unwrap();
                self.cas.extend(split_certificates(&ca::next(&pki).unwrap().certificate));
            }
            Phase::Idle if signer == new => return,
            // `--force` has left it behind while it ran.
            Phase::Idle => {}
            phase => {
                let is_ready = |it: &Vec<usize>| match phase {
                    Phase::Prepared => it.contains(&new),
                    _ => it[0] == new,
                };
                if force {
                    self.has_forced = true;
                    self.note("forced steps", at);
                } else if self.has_absent_members(at) || !others.iter().all(is_ready) {
                    return self.note("refused steps", at);
                }
                match phase {
                    Phase::Prepared => ca::switch(&pki).map(|()| self.note("switches", at)),
                    _ => ca::finish(&pki).map(|()| self.note("finishes", at)),
                }
                .unwrap();
            }
        }

        self.servers[at].trusted = None;
        self.serve(at);
    }

    fn check(&self) {
        for (at, server) in self.servers.iter().enumerate().filter(|_| !self.has_forced) {
            let is_retired = server.trusted.as_ref().is_some_and(|it| it[0] < self.retired);
            assert!(!is_retired, "server {at} signs with a retired CA");
        }
    }

    fn end(&mut self) {
        self.mend();
        // A server may lack both the CA and the key.
        for _ in 0..4 {
            self.fleet.settle(8 * ELECTION);
            (0..SERVERS).for_each(|at| self.serve(at));
        }
        assert_eq!(self.reachable().len(), SERVERS);
        let (secrets, _) = self.read(0).unwrap();
        assert!(secrets.iter().all(|kv| can_read(&self.keys, kv)), "a Secret is lost");
    }
}
