//! Registration and fault injection, shared by the test drivers.
#![allow(clippy::print_stdout, reason = "the test reads it")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knarr_csi::registration_wire::registration_server::{Registration, RegistrationServer};
use knarr_csi::registration_wire::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use knarr_grpc::incoming;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::Server;
use tonic::transport::server::Router;
use tonic::{Request, Response, Status};

/// A driver's plugin on the node. Each call is a line on its output. A file `DIR/faults/METHOD`
/// makes the next such call fail (`error`), or wait until that file is gone (`late`).
#[derive(Clone)]
pub struct Plugin {
    /// The driver's name.
    pub name: String,
    /// Its folder.
    pub dir: PathBuf,
    registry: PathBuf,
    kind: &'static str,
    version: &'static str,
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

impl Plugin {
    /// From a command line that begins with `NAME DIR REGISTRY`.
    ///
    /// # Panics
    /// It does not.
    pub fn new(kind: &'static str, version: &'static str) -> Self {
        let mut args = std::env::args().skip(1);
        let mut next = || args.next().expect("NAME DIR REGISTRY");
        let name = next();
        let dir = next().into();
        let registry = next().into();
        Self { name, dir, registry, kind, version }
    }

    /// Logs a call, and injects a fault if the test has requested one.
    ///
    /// # Errors
    /// The injected fault.
    pub async fn record_call(&self, method: &str, details: &str) -> Result<(), Status> {
        println!("{method} {details}");
        let fault = self.dir.join("faults").join(method);
        match fs::read_to_string(&fault).unwrap_or_default().trim() {
            "error" => {
                fs::remove_file(fault).map_err(failed)?;
                Err(Status::internal("the test wants it"))
            }
            "late" => {
                println!("{method} waits");
                while fault.exists() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Serves and registers until it is stopped.
    ///
    /// # Panics
    /// It cannot.
    pub async fn serve(self, service: Router) {
        for dir in [&self.dir.join("faults"), &self.registry] {
            fs::create_dir_all(dir).unwrap();
        }

        let socket = self.registry.join(format!("{}-reg.sock", self.name));
        let serving = listen(&self.endpoint());
        let registering = listen(&socket);
        let register = Server::builder().add_service(RegistrationServer::new(self));

        let mut end = signal(SignalKind::terminate()).unwrap();
        tokio::select! {
            served = service.serve_with_incoming(incoming(serving)) => served.unwrap(),
            served = register.serve_with_incoming(incoming(registering)) => served.unwrap(),
            // Removing the socket unregisters the plugin.
            _ = end.recv() => fs::remove_file(socket).unwrap(),
        }
    }

    fn endpoint(&self) -> PathBuf {
        self.dir.join("driver.sock")
    }
}

fn listen(socket: &Path) -> UnixListener {
    fs::remove_file(socket).ok();
    UnixListener::bind(socket).unwrap()
}

#[tonic::async_trait]
impl Registration for Plugin {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: self.kind.to_owned(),
            name: self.name.clone(),
            endpoint: self.endpoint().display().to_string(),
            supported_versions: vec![self.version.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus { plugin_registered, error } = request.into_inner();
        println!("registered {plugin_registered} {error}");
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
