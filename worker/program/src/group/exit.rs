//! Tells a program's own error from one that the loss of another member has caused.

use std::io;

use muster_cluster::device::GpuError;
use muster_training::group::{Exit, ExitKind};
use muster_training::{DeviceError, Error};

use crate::failure::{FailedBatch, describe_run, gpu_error};
use crate::jobs::Numerics;
use crate::keeper::ExitReason;

/// Text in the errors that gloo, NCCL and the store raise when a connection breaks.
const CONNECTION_ERRORS: [&str; 10] = [
    "gloo/transport",
    "Gloo connectFullMesh",
    "Connection closed by peer",
    "DistNetworkError",
    "DistStoreError",
    "ncclRemoteError",
    "remote process exited",
    "NCCL communicator was aborted",
    // PyTorch 2.16 gives no cause when a wait fails because of a peer.
    "NCCL operation failed",
    "NCCL Async Error",
];

/// The evidence that a program has left behind.
#[derive(Clone, Copy)]
pub(super) struct Output<'a> {
    pub(super) log: &'a str,
    /// The exception that has ended the program, and those that led to it.
    pub(super) exception: Option<&'a str>,
}

/// Describes a program's exit. Returns an error if the rank cannot start another program.
pub(super) fn classify(
    reason: io::Result<ExitReason>,
    output: Output<'_>,
    was_frozen: bool,
    numerics: Numerics,
    batch: Option<&FailedBatch>,
) -> Result<Exit, Error> {
    let reason = reason.map_err(|error| {
        Error::Unavailable(format!(
            "the process that supervises its program has exited: {error}"
        ))
    })?;
    let log = output.log;
    let kind = match (&reason, gpu_error(&reason, log)) {
        (_, Some((GpuError::Hardware, line))) => {
            return Err(Error::Device(DeviceError(line)));
        }
        // Healthy GPUs report these too, and the rank has shadow copies. Its worker kills it if the
        // driver reports this GPU.
        (_, Some((GpuError::Ambiguous, _))) => ExitKind::DeviceError,
        (_, Some((GpuError::OutOfMemory, _))) => ExitKind::Failed,
        (ExitReason::Code(0), _) => ExitKind::Succeeded,
        (ExitReason::Signal(_), _) => ExitKind::Killed,
        _ if has_lost_connection(output) => ExitKind::LostPeer,
        _ => ExitKind::Failed,
    };
    let message = if was_frozen {
        "the program was stopped by a signal, so it was killed".to_owned()
    } else {
        describe_run(&reason, log, numerics, batch)
    };
    let code = reason.exit_code();
    Ok(Exit {
        kind,
        message,
        code,
    })
}

/// Whether a broken connection has ended the program.
fn has_lost_connection(output: Output<'_>) -> bool {
    const NUM_LINES: usize = 200;
    let is_about_connection = |text: &str| CONNECTION_ERRORS.iter().any(|it| text.contains(it));
    if let Some(exception) = output.exception {
        return is_about_connection(exception);
    }
    // The program has caught its error and then exited, as Hydra does. Failing the job because of a
    // lost peer would be worse than a needless restart.
    let lines = output.log.lines().rev().take(NUM_LINES);
    lines
        .filter(|line| line.contains("Error: "))
        .any(is_about_connection)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit(log: &str) -> Result<Exit, Error> {
        exit_with(Output {
            log,
            exception: None,
        })
    }

    fn exit_with(output: Output<'_>) -> Result<Exit, Error> {
        let numerics = Numerics {
            is_deterministic: None,
            has_master_weights: true,
        };
        classify(Ok(ExitReason::Code(1)), output, false, numerics, None)
    }

    #[test]
    fn only_a_fault_of_its_own_gpu_ends_the_rank() {
        let link = exit("RuntimeError: CUDA error: uncorrectable NVLink error detected\n");
        assert_eq!(link.unwrap().kind, ExitKind::DeviceError);
        let memory = exit("RuntimeError: CUDA error: uncorrectable ECC error encountered\n");
        assert!(matches!(memory, Err(Error::Device(_))));
    }

    #[test]
    fn recorded_exception_takes_precedence_over_the_log() {
        let kind = |log, exception| exit_with(Output { log, exception }).unwrap().kind;
        let lost = "DistNetworkError: Connection closed by peer\n";
        let own = "ValueError: bad label\n";
        assert_eq!(kind(lost, Some(own)), ExitKind::Failed);
        assert_eq!(kind(own, Some(lost)), ExitKind::LostPeer);
    }

    #[test]
    fn only_connection_errors_count_as_a_lost_peer() {
        let kind = |log| exit(log).unwrap().kind;
        let lost =
            "[rank0]: RuntimeError: [gloo/transport/tcp/pair.cc:544] Connection closed by peer\n";
        let wrapped = format!("{lost}RuntimeError: stage 1 failed to run forward\n");
        assert_eq!(kind(lost), ExitKind::LostPeer);
        assert_eq!(
            kind("DistBackendError: NCCL operation failed\n"),
            ExitKind::LostPeer
        );
        assert_eq!(kind(&wrapped), ExitKind::LostPeer);
        assert_eq!(
            kind("[W] gloo/transport: slow\nValueError: bad label\n"),
            ExitKind::Failed
        );
    }
}
