//! Process-level support: errors, logging, signals, pid files and state versions. The lowest layer.
#![allow(missing_docs, reason = "a layer of the binary, not a library")]
#![allow(clippy::print_stdout, reason = "commands print their results")]

pub mod address;
pub mod confirm;
pub mod fatal;
pub mod host_loopback;
pub mod init;
pub mod interrupt;
pub mod invocation;
pub mod journal;
pub mod kubeconfig;
pub mod log_file;
pub mod log_filter;
pub mod log_queue;
pub mod logging;
pub mod output;
pub mod parse;
pub mod pid_file;
pub mod process;
pub mod sd_notify;
pub mod selection;
pub mod state_file;
pub mod state_format;
pub mod umask;
pub mod version;
pub mod version_skew;
