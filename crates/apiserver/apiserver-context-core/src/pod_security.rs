//! Parses the Pod Security level and version from a namespace's labels.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use knarr_api_core::Cause;
use knarr_json_core::Value;

/// The prefix of a namespace's labels that PodSecurity reads.
const PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security level, in ascending order of strictness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Allows everything.
    #[default]
    Privileged,
    /// Refuses known ways out of a container.
    Baseline,
    /// Requires hardened Pods.
    Restricted,
}

impl Level {
    /// Reads `privileged`, `baseline` or `restricted`.
    ///
    /// # Errors
    /// A message that lists the valid values.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        Ok(match text {
            "privileged" => Self::Privileged,
            "baseline" => Self::Baseline,
            "restricted" => Self::Restricted,
            _ => return Err("must be one of privileged, baseline, restricted"),
        })
    }
}

/// The Kubernetes minor version whose rules apply; `None` is `latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version(pub Option<u32>);

impl Version {
    /// Reads `latest` or `v1.x`.
    ///
    /// # Errors
    /// A sentence with the forms there are.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text == "latest" {
            return Ok(Self(None));
        }
        let minor = text.strip_prefix("v1.").filter(|minor| {
            minor.bytes().all(|byte| byte.is_ascii_digit())
                && (*minor == "0" || !minor.starts_with('0'))
        });
        let minor = minor.and_then(|minor| minor.parse().ok());
        minor.map(|minor| Self(Some(minor))).ok_or("must be \"latest\" or \"v1.x\"")
    }
}

/// A level of one version, shown as `restricted:latest`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelVersion {
    /// The level.
    pub level: Level,
    /// By which version's rules.
    pub version: Version,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.version.0 {
            None => write!(f, "{level}:latest"),
            Some(minor) => write!(f, "{level}:v1.{minor}"),
        }
    }
}

/// A namespace's Pod Security policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Pods that violate this are refused.
    pub enforce: LevelVersion,
    /// Violations of this level are recorded in the audit log.
    pub audit: LevelVersion,
    /// Pods and workloads that violate this are warned about.
    pub warn: LevelVersion,
}

impl Policy {
    /// The policy for a namespace's labels. An invalid label adds a cause, and counts as
    /// `restricted` for enforce and `privileged` otherwise.
    pub fn of(labels: &Value, defaults: Self) -> (Self, Vec<Cause>) {
        let mut policy = defaults;
        let mut labels = Labels { labels, causes: Vec::new() };

        // Each level is `None` without a label, and `Some(None)` with an invalid one.
        let enforce = labels.read("enforce", Level::parse);
        labels.read_version("enforce-version", &mut policy.enforce);
        let audit = labels.read("audit", Level::parse);
        labels.read_version("audit-version", &mut policy.audit);
        let warn = labels.read("warn", Level::parse);
        let has_warn_version = labels.read_version("warn-version", &mut policy.warn);

        if let Some(level) = enforce {
            policy.enforce.level = level.unwrap_or(Level::Restricted);
        }
        if let Some(level) = audit {
            policy.audit.level = level.unwrap_or(Level::Privileged);
        }
        match (warn, enforce) {
            (Some(level), _) => policy.warn.level = level.unwrap_or(Level::Privileged),
            // The warn level defaults to the enforce level, if that is stricter.
            (None, Some(Some(level))) if level > policy.warn.level => {
                policy.warn.level = level;
                if !has_warn_version {
                    policy.warn.version = policy.enforce.version;
                }
            }
            _ => {}
        }

        (policy, labels.causes)
    }

    /// Whether no mode restricts anything.
    pub fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|mode| mode.level == Level::Privileged)
    }
}

/// A namespace's labels, and the errors found in them so far.
struct Labels<'a> {
    labels: &'a Value,
    causes: Vec<Cause>,
}

impl Labels<'_> {
    /// Reads a label: `None` if it is absent, `Some(None)` if it is invalid.
    fn read<T>(
        &mut self,
        mode: &str,
        parse: fn(&str) -> Result<T, &'static str>,
    ) -> Option<Option<T>> {
        let label: String = PREFIX.to_owned() + mode;
        let value = self.labels.get(&label)?;
        let parsed = parse(value.as_str().unwrap_or_default());
        if let Err(why) = parsed {
            let field = format!("metadata.labels[{label}]");
            self.causes.push(Cause::invalid(field, value, why));
        }
        Some(parsed.ok())
    }

    fn read_version(&mut self, mode: &str, into: &mut LevelVersion) -> bool {
        let found = self.read(mode, Version::parse);
        if let Some(version) = found {
            into.version = version.unwrap_or_default();
        }
        found.is_some()
    }
}
