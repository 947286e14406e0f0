//! `knarr dashboard`: serves the web dashboard on loopback, and opens it in a browser.

use std::process::{Command, Stdio};

use clap::Args;
use knarr_dashboard::Dashboard;
use knarr_process::fatal::Fatal;
use knarr_process::output::print_line;
use knarr_process::process::ShutdownSignal;

use crate::commands::why::ClusterFlags;

/// Flags of `knarr dashboard`.
#[derive(Clone, Debug, Args)]
pub(crate) struct DashboardFlags {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Port to listen on, at 127.0.0.1 [default: a free one].
    #[arg(long, value_name = "PORT")]
    listen_port: Option<u16>,
    /// Only print the link; do not start a browser.
    #[arg(long)]
    no_open: bool,
}

pub(crate) async fn run(flags: DashboardFlags, mut shutdown: ShutdownSignal) -> Result<(), Fatal> {
    let (cluster, namespace) = flags.cluster.connect()?;
    let port = flags.listen_port.unwrap_or(0);
    let server = cluster.server().to_owned();
    let dashboard =
        Dashboard::bind(cluster, port, flags.cluster.selection()).await.map_err(|error| {
            Fatal(format!(
                "failed to listen on 127.0.0.1:{port}: {error}; choose another --listen-port"
            ))
        })?;

    // Most contexts name `default`, which is no reason to hide the other namespaces.
    let namespace = flags.cluster.namespace.or(namespace.filter(|it| it != "default"));
    let link = dashboard.link(namespace.as_deref());
    print_line(format_args!("Dashboard for {server}. This link works once:\n\n  {link}\n"));
    print_line("Press Ctrl-C to stop.");
    if !flags.no_open {
        open_browser(link);
    }

    tokio::select! {
        () = dashboard.serve() => {}
        _ = shutdown.wait_for(|shutdown| *shutdown) => {}
    }
    Ok(())
}

fn open_browser(link: String) {
    // A thread of its own, because xdg-open may stay until the browser ends.
    std::thread::spawn(move || {
        let mut open = Command::new("xdg-open");
        open.arg(link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        match open.status() {
            Ok(status) if status.success() => {}
            Ok(status) => eprintln!("xdg-open failed ({status}): open the link yourself."),
            Err(error) => eprintln!("Failed to run xdg-open ({error}): open the link yourself."),
        }
    });
}
