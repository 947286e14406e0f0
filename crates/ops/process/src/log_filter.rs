//! `--log-filter`: a log level per module.

use std::fmt;
use std::str::FromStr;

use tracing_subscriber::filter::LevelFilter;

/// The crates that log, without the prefix `knarr-`.
const CRATES: &[&str] = &[
    "knarr",
    "acme",
    "apiserver",
    "backup",
    "client",
    "cni",
    "cni-plugins",
    "components",
    "config",
    "controller-manager",
    "cri",
    "csi",
    "dashboard",
    "data-plane",
    "dns",
    "etcd",
    "gateway",
    "hollow",
    "host-network",
    "http-client",
    "images",
    "import",
    "informer",
    "kube-proxy",
    "kubeconfig",
    "kubelet",
    "lb-speaker",
    "local-cluster",
    "manifests",
    "membership",
    "net",
    "network-policy",
    "node-identity",
    "peers",
    "pki",
    "pool",
    "process",
    "registry",
    "rootless",
    "runtime",
    "sandbox",
    "store",
    "tunnel",
    "wsstream",
];

/// The libraries that log through `tracing`.
const LIBRARIES: &[&str] = &["h2", "hyper-util", "tonic", "tower"];

/// The levels of the modules that do not follow `-v`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogFilter(Vec<ModuleLevel>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct ModuleLevel {
    /// A Rust module path, which is the target of its log lines.
    target: String,
    level: LevelFilter,
}

impl LogFilter {
    /// Joins the values of a repeated flag. The last level of a module applies.
    pub fn merge(filters: &[Self]) -> Self {
        Self(filters.iter().flat_map(|filter| &filter.0).cloned().collect())
    }

    /// The level of the innermost module that contains `target`.
    pub(crate) fn level_of(&self, target: &str) -> Option<LevelFilter> {
        let containing = self.0.iter().filter(|module| {
            let rest = target.strip_prefix(&module.target);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
        });
        containing.max_by_key(|module| module.target.len()).map(|module| module.level)
    }

    /// The most verbose level of any module.
    pub(crate) fn max_level(&self, default: LevelFilter) -> LevelFilter {
        self.0.iter().map(|module| module.level).fold(default, Ord::max)
    }
}

impl FromStr for LogFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(parse_item).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|module| write!(f, "{}={},", module.target, module.level))
    }
}

fn parse_item(item: &str) -> Result<ModuleLevel, String> {
    let Some((module, level)) = item.split_once('=') else {
        return Err(format!("{item:?} is not MODULE=LEVEL, such as kubelet=debug"));
    };

    // LevelFilter also parses numbers, on another scale than that of -v.
    let is_word = level.starts_with(char::is_alphabetic);
    let level = match level.parse() {
        Ok(parsed) if is_word => parsed,
        _ => {
            let levels = "off, error, warn, info, debug or trace";
            return Err(format!("unknown level {level:?}; use {levels}"));
        }
    };

    let module = module.replace('_', "-");
    let module = module.strip_prefix("knarr-").unwrap_or(&module);
    let crate_name = module.split("::").next().unwrap_or_default();
    let is_library = LIBRARIES.contains(&crate_name);
    if !is_library && !CRATES.contains(&crate_name) {
        let known = [CRATES, LIBRARIES].concat().join(", ");
        return Err(format!("unknown module {crate_name:?}; use one of {known}"));
    }

    let prefix = if is_library || crate_name == "knarr" { "" } else { "knarr_" };
    Ok(ModuleLevel { target: format!("{prefix}{}", module.replace('-', "_")), level })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_module_decides() {
        let filter: LogFilter = "cni::records=off, cni=debug,knarr=warn".parse().unwrap();

        assert_eq!(filter.level_of("knarr_cni"), Some(LevelFilter::DEBUG));
        assert_eq!(filter.level_of("knarr_cni::published"), Some(LevelFilter::DEBUG));
        assert_eq!(filter.level_of("knarr_cni::records"), Some(LevelFilter::OFF));
        assert_eq!(filter.level_of("knarr::cli"), Some(LevelFilter::WARN));
        assert_eq!(filter.level_of("knarr_cni_plugins"), None);
        assert_eq!(filter.to_string().parse(), Ok(filter));
    }

    #[test]
    fn library_has_its_own_level() {
        let filter: LogFilter = "h2=off,hyper-util::client=trace".parse().unwrap();

        assert_eq!(filter.level_of("h2::codec"), Some(LevelFilter::OFF));
        assert_eq!(filter.level_of("hyper_util::client::legacy"), Some(LevelFilter::TRACE));
        assert_eq!(filter.to_string().parse(), Ok(filter));
    }

    #[test]
    fn last_level_of_a_module_applies() {
        let filters: [LogFilter; 2] =
            ["cni=off,dns=warn", "cni=debug"].map(|it| it.parse().unwrap());
        let filter = LogFilter::merge(&filters);

        assert_eq!(filter.level_of("knarr_cni"), Some(LevelFilter::DEBUG));
        assert_eq!(filter.level_of("knarr_dns"), Some(LevelFilter::WARN));
    }

    #[test]
    fn invalid_filter_is_refused_with_its_cause() {
        let error = |text: &str| text.parse::<LogFilter>().unwrap_err();

        assert!(error("debug").contains("not MODULE=LEVEL"));
        assert!(error("kubelet=").contains("unknown level"));
        assert!(error("kubelet=2").contains("unknown level"));
        assert!(error("kublet=debug").contains("unknown module \"kublet\""));
    }

    #[test]
    fn every_crate_that_logs_is_listed() {
        let packages = include_str!("../../../../Cargo.lock").split("\nname = \"");
        let logging = packages.filter(|it| it.starts_with("knarr") && it.contains("\"tracing\","));

        let names = logging.map(|it| it.trim_start_matches("knarr-").split('"').next().unwrap());
        let names: Vec<_> = names.filter(|name| *name != "features").collect();
        assert_eq!(names, CRATES);
    }
}
