//! Process-level support: errors, logging, signals, pid files and state versions. The lowest layer.

pub(crate) mod address;
pub(crate) mod confirm;
pub(crate) mod fatal;
pub(crate) mod host_loopback;
pub(crate) mod init;
pub(crate) mod invocation;
pub(crate) mod journal;
pub(crate) mod kubeconfig;
pub(crate) mod log_file;
pub(crate) mod log_filter;
pub(crate) mod log_queue;
pub(crate) mod logging;
pub(crate) mod output;
pub(crate) mod parse;
pub(crate) mod pid_file;
pub(crate) mod process;
pub(crate) mod sd_notify;
pub(crate) mod selection;
pub(crate) mod state_file;
pub(crate) mod state_format;
pub(crate) mod umask;
pub(crate) mod version;
pub(crate) mod version_skew;
