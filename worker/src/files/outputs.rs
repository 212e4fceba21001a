//! Reads the files that a job has written to its private working directory. A process under the
//! job's account packs them, because the daemon must not open a path that a user chooses.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use muster_proto::v1;
use tokio::io::AsyncRead;
use tokio::process::Command;

use crate::child::LaunchOptions;
use crate::probe::invoked_name;

/// The time limit for a new daemon to learn the id of its cluster.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an archive of a job's outputs on this machine, in the format of `muster outputs`.
pub(super) async fn open(
    order: &v1::SendFile,
    launch: &LaunchOptions,
) -> io::Result<impl AsyncRead + Send + Unpin + use<>> {
    // The process exits once its output is complete or closed, and the runtime reaps it.
    let output = command(order, launch, &[]).await?.spawn()?.stdout.take();
    output.ok_or_else(|| io::ErrorKind::BrokenPipe.into())
}

/// Returns the command that runs `muster outputs` with `options`, under the job's account.
pub(super) async fn command(
    order: &v1::SendFile,
    launch: &LaunchOptions,
    options: &[String],
) -> io::Result<Command> {
    let account = launch
        .isolation
        .account_for(&order.owner)
        .await
        .map_err(|refusal| io::Error::other(refusal.into_reason()))?;
    let mut cluster_id = launch.cluster_id.subscribe();
    let welcomed = tokio::time::timeout(WELCOME_TIMEOUT, cluster_id.wait_for(|id| id.len() >= 4));
    let cluster = hex::encode(&welcomed.await?.map_err(io::Error::other)?[..4]);
    let suffix = match order.folder_suffix.as_str() {
        "" => &cluster,
        suffix => suffix,
    };
    let mut command = Command::new(&launch.program);
    command
        .arg0(invoked_name())
        .arg("outputs")
        .args(options)
        .args(["--", &order.job, suffix])
        .env_remove("MUSTER_TOKEN")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    if let Some(account) = &account {
        account.configure(&mut command, None);
    }
    command.env("MUSTER_OUTPUTS_PROGRAM_FOLDER", &order.program_folder);
    Ok(command)
}
