//! The etcd flags that knarr accepts and ignores, so that existing unit files and manifests work.
//!
//! Each value is validated as etcd would, and logged with the reason that it has no effect. A value
//! that would be unsafe to ignore is rejected.

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use knarr_process::parse::{duration_or_zero, parse_bool};
use tracing::info;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Bool,
    Number,
    Duration,
    Text,
    /// One of these words.
    Word(&'static [&'static str]),
}

/// Flags that are ignored for the same reason.
#[derive(Debug)]
struct FlagGroup {
    kind: Kind,
    /// The only accepted values; if empty, any value of the type is accepted.
    harmless: &'static [&'static str],
    reason: &'static str,
    names: &'static [&'static str],
}

const fn ignored(kind: Kind, why: &'static str, names: &'static [&'static str]) -> FlagGroup {
    FlagGroup { kind, harmless: &[], reason: why, names }
}

const fn only(
    kind: Kind,
    harmless: &'static [&'static str],
    why: &'static str,
    names: &'static [&'static str],
) -> FlagGroup {
    FlagGroup { kind, harmless, reason: why, names }
}

const OWN_WAY: &str = "knarr's Raft implementation has no such setting";
const FILES: &str = "the store does not use etcd's file format";
const CHECKED: &str =
    "checksums are verified at each start, and state hashes every --corrupt-check-time";
const INCREMENTAL_COMPACTION: &str = "compaction is incremental and does not block writes";
const NO_DISCOVERY: &str = "discovery is not supported; list the members in --initial-cluster";
const NO_V2: &str = "the v2 API is not served";
const NO_PROXY: &str = "the v2 proxy is not supported";
const NO_TRACES: &str = "tracing is not supported";
const NO_SLOW_LOG: &str = "slow requests are not logged";
const GROUPS: &[FlagGroup] = &[
    ignored(
        Kind::Number,
        OWN_WAY,
        &[
            "max-learners",
            "snapshot-catchup-entries",
            "experimental-snapshot-catchup-entries",
            "experimental-snapshot-catch-up-entries",
        ],
    ),
    ignored(
        Kind::Bool,
        OWN_WAY,
        &[
            "initial-election-tick-advance",
            "pre-vote",
            "strict-reconfig-check",
            "peer-skip-client-san-verification",
            "experimental-peer-skip-client-san-verification",
            "experimental-enable-lease-checkpoint",
            "experimental-enable-lease-checkpoint-persist",
        ],
    ),
    ignored(
        Kind::Duration,
        OWN_WAY,
        &[
            "raft-read-timeout",
            "raft-write-timeout",
            "downgrade-check-time",
            "experimental-downgrade-check-time",
        ],
    ),
    ignored(
        Kind::Text,
        "--peer-cert-file is also the peer client certificate",
        &["peer-client-cert-file", "peer-client-key-file"],
    ),
    only(
        Kind::Text,
        &[""],
        "not supported; revoked or wrongly named peer certificates would be accepted",
        &["peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"],
    ),
    ignored(
        Kind::Number,
        FILES,
        &[
            "snapshot-count",
            "max-snapshots",
            "max-wals",
            "backend-batch-limit",
            "bootstrap-defrag-threshold-megabytes",
            "experimental-bootstrap-defrag-threshold-megabytes",
        ],
    ),
    ignored(Kind::Duration, FILES, &["backend-batch-interval"]),
    ignored(
        Kind::Word(&["array", "map"]),
        FILES,
        &["backend-bbolt-freelist-type", "experimental-backend-bbolt-freelist-type"],
    ),
    ignored(
        Kind::Bool,
        FILES,
        &[
            "experimental-txn-mode-write-with-shared-buffer",
            "experimental-stop-grpc-service-on-defrag",
        ],
    ),
    ignored(Kind::Text, "the write-ahead log is always in --data-dir", &["wal-dir"]),
    ignored(
        Kind::Bool,
        "every write is synced to disk before it is acknowledged",
        &["unsafe-no-fsync"],
    ),
    ignored(Kind::Bool, "memory is never locked", &["memory-mlock", "experimental-memory-mlock"]),
    ignored(
        Kind::Bool,
        CHECKED,
        &["experimental-initial-corrupt-check", "experimental-compact-hash-check-enabled"],
    ),
    ignored(
        Kind::Duration,
        CHECKED,
        &["compact-hash-check-time", "experimental-compact-hash-check-time"],
    ),
    ignored(Kind::Text, "there are no feature gates", &["feature-gates"]),
    ignored(
        Kind::Number,
        INCREMENTAL_COMPACTION,
        &["compaction-batch-limit", "experimental-compaction-batch-limit"],
    ),
    ignored(
        Kind::Duration,
        INCREMENTAL_COMPACTION,
        &["compaction-sleep-interval", "experimental-compaction-sleep-interval"],
    ),
    only(
        Kind::Text,
        &[""],
        NO_DISCOVERY,
        &[
            "discovery",
            "discovery-srv",
            "discovery-srv-name",
            "discovery-token",
            "discovery-endpoints",
        ],
    ),
    ignored(Kind::Word(&["exit", "proxy"]), NO_DISCOVERY, &["discovery-fallback"]),
    ignored(
        Kind::Text,
        NO_DISCOVERY,
        &[
            "discovery-proxy",
            "discovery-cert",
            "discovery-key",
            "discovery-cacert",
            "discovery-user",
            "discovery-password",
        ],
    ),
    ignored(
        Kind::Duration,
        NO_DISCOVERY,
        &[
            "discovery-dial-timeout",
            "discovery-request-timeout",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
        ],
    ),
    ignored(
        Kind::Bool,
        NO_DISCOVERY,
        &["discovery-insecure-transport", "discovery-insecure-skip-tls-verify"],
    ),
    ignored(Kind::Bool, NO_V2, &["enable-v2"]),
    ignored(Kind::Text, NO_V2, &["experimental-enable-v2v3", "v2-deprecation"]),
    only(Kind::Text, &["off"], NO_PROXY, &["proxy"]),
    ignored(
        Kind::Number,
        NO_PROXY,
        &[
            "proxy-failure-wait",
            "proxy-refresh-interval",
            "proxy-dial-timeout",
            "proxy-write-timeout",
            "proxy-read-timeout",
        ],
    ),
    only(
        Kind::Text,
        &[""],
        "not supported; revoked client certificates would be accepted",
        &["client-crl-file"],
    ),
    only(
        Kind::Text,
        &[""],
        "not supported; client certificates with other names would be accepted",
        &["client-cert-allowed-hostname", "client-cert-allowed-cn"],
    ),
    only(
        Kind::Text,
        &["*"],
        "not supported; requests with any Host header would be accepted",
        &["host-whitelist"],
    ),
    only(Kind::Text, &["TLS1.3"], "TLS 1.3 cannot be disabled", &["tls-max-version"]),
    ignored(
        Kind::Text,
        "cipher suites are fixed: those of TLS 1.3, and ECDHE with AES-GCM or ChaCha20 for TLS 1.2",
        &["cipher-suites"],
    ),
    ignored(Kind::Text, "cross-origin requests are never allowed", &["cors"]),
    ignored(
        Kind::Text,
        "the server makes no client connections to itself",
        &["client-cert-file", "client-key-file"],
    ),
    ignored(
        Kind::Number,
        "the validity of generated certificates is fixed",
        &["self-signed-cert-validity"],
    ),
    ignored(Kind::Duration, "client pings are not rate-limited", &["grpc-keepalive-min-time"]),
    ignored(
        Kind::Bool,
        "SO_REUSEADDR is always set, and SO_REUSEPORT never",
        &["socket-reuse-port", "socket-reuse-address"],
    ),
    ignored(Kind::Bool, "pprof is not supported", &["enable-pprof"]),
    ignored(
        Kind::Duration,
        NO_SLOW_LOG,
        &[
            "warning-apply-duration",
            "experimental-warning-apply-duration",
            "warning-unary-request-duration",
            "experimental-warning-unary-request-duration",
        ],
    ),
    ignored(Kind::Word(&["zap", "capnslog"]), "use --log-format", &["logger"]),
    ignored(Kind::Text, "--log-level applies to all packages", &["log-package-levels"]),
    ignored(
        Kind::Bool,
        "log files are not rotated; rename the file and restart",
        &["enable-log-rotation"],
    ),
    ignored(Kind::Text, "log files are not rotated", &["log-rotation-config-json"]),
    ignored(
        Kind::Bool,
        NO_TRACES,
        &["enable-distributed-tracing", "experimental-enable-distributed-tracing"],
    ),
    ignored(
        Kind::Number,
        NO_TRACES,
        &["distributed-tracing-sampling-rate", "experimental-distributed-tracing-sampling-rate"],
    ),
    ignored(
        Kind::Text,
        NO_TRACES,
        &[
            "distributed-tracing-address",
            "experimental-distributed-tracing-address",
            "distributed-tracing-service-name",
            "experimental-distributed-tracing-service-name",
            "distributed-tracing-instance-id",
            "experimental-distributed-tracing-instance-id",
        ],
    ),
];

/// Whether a flag takes a duration.
pub(crate) fn is_duration(name: &str) -> bool {
    let group = GROUPS.iter().find(|group| group.names.contains(&name));
    group.is_some_and(|group| group.kind == Kind::Duration)
}

impl FlagGroup {
    /// Accepts a value if it is of the right type and safe to ignore.
    fn check(&self, text: &str) -> Result<String, String> {
        let checked = match self.kind {
            Kind::Bool => parse_bool(text).map(drop),
            Kind::Number => {
                text.parse::<i64>().map(drop).map_err(|_| format!("invalid integer {text:?}"))
            }
            Kind::Duration => duration_or_zero(text).map(drop),
            Kind::Word(words) if !words.contains(&text) => {
                Err(format!("must be one of {}", words.join(", ")))
            }
            Kind::Word(_) | Kind::Text => Ok(()),
        };
        checked?;

        match self.harmless.is_empty() || self.harmless.contains(&text) {
            true => Ok(text.to_owned()),
            false => Err(self.reason.to_owned()),
        }
    }

    fn arg(&'static self, name: &'static str) -> Arg {
        let arg = Arg::new(name).long(name).hide(true);
        let arg = arg.value_parser(move |text: &str| self.check(text));
        if self.kind == Kind::Bool { arg.num_args(0..=1).require_equals(true) } else { arg }
    }
}

/// The ignored flags that were given: name, value and reason.
#[derive(Clone, Debug)]
pub struct IgnoredFlags(Vec<(&'static str, String, &'static str)>);

impl IgnoredFlags {
    /// Logs each flag with the reason that it is ignored.
    pub fn log(&self) {
        for (name, value, why) in &self.0 {
            let value = if name.contains("password") { "…" } else { value };
            info!("ignoring --{name}={value}: {why}");
        }
    }
}

impl Args for IgnoredFlags {
    fn augment_args(command: Command) -> Command {
        let args = GROUPS.iter().flat_map(|group| group.names.iter().map(|name| group.arg(name)));
        command.args(args)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for IgnoredFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |group: &'static FlagGroup, name: &'static str| {
            Some((name, matches.get_one::<String>(name)?.clone(), group.reason))
        };
        let flags =
            GROUPS.iter().flat_map(|group| group.names.iter().map(move |name| given(group, name)));
        Ok(Self(flags.flatten().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
