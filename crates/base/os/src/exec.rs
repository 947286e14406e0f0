//! Runs a third-party program, such as a plugin, without a shell and with limits on its run time
//! and output size.

use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// The output limit, in bytes.
const MAX_OUTPUT: u64 = 1 << 20;

/// Why a program has no result.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// It could not be started.
    #[error("{}: {}", .0.display(), .1)]
    Spawn(PathBuf, io::Error),
    /// It was killed after this time.
    #[error("timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    /// It was killed at the output limit.
    #[error("output exceeds {MAX_OUTPUT} bytes")]
    TooMuchOutput,
    /// Its output or exit status could not be read.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A program's exit status and output.
#[derive(Debug)]
pub struct Ended {
    /// Its standard output.
    pub stdout: Vec<u8>,
    /// Its standard error.
    pub stderr: Vec<u8>,
    /// Its exit code, or the signal that ended it.
    pub status: ExitStatus,
}

/// A process group, killed on drop unless the program exited.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        // The leader is not reaped, so the group ID cannot have been reused.
        if let Some(group) = self.0 {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}

/// Runs a program with `input` on its standard input.
///
/// # Errors
/// It cannot be started, exceeds the output limit, or times out.
pub async fn run(
    mut command: Command,
    input: &[u8],
    timeout: Duration,
) -> Result<Ended, ExecError> {
    command.process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let program = command.as_std().get_program().to_owned();
    let child = command.spawn();
    let mut child = child.map_err(|error| ExecError::Spawn(program.into(), error))?;

    let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    let mut kill_guard = Group(id);
    let output = tokio::time::timeout(timeout, communicate(&mut child, input)).await;
    let output = output.map_err(|_| ExecError::TimedOut(timeout))??;

    // Disarm the guard: only a failure or a cancellation kills the process group.
    kill_guard.0 = None;
    Ok(output)
}

async fn communicate(child: &mut Child, input: &[u8]) -> Result<Ended, ExecError> {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();

    let write_input = async {
        // A program may answer without reading its input.
        if let Some(mut stdin) = stdin {
            stdin.write_all(input).await.ok();
        }
        Ok(())
    };

    let ((), stdout, stderr) = tokio::try_join!(write_input, read(stdout), read(stderr))?;
    let status = child.wait().await?;
    Ok(Ended { stdout, stderr, status })
}

async fn read(from: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>, ExecError> {
    let mut bytes = Vec::new();
    let Some(from) = from else { return Ok(bytes) };
    let read = from.take(MAX_OUTPUT + 1).read_to_end(&mut bytes).await;
    read?;
    match bytes.len() as u64 > MAX_OUTPUT {
        true => Err(ExecError::TooMuchOutput),
        false => Ok(bytes),
    }
}
