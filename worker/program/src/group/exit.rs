//! Tells a program's own error from one that the loss of another member has caused.

use std::io;

use muster_cluster::device::GpuError;
use muster_trainer::group::{Exit, ExitKind};
use muster_trainer::{DeviceError, Error};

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

/// Describes a program's exit. Returns an error if the rank cannot start another program.
pub(super) fn classify(
    reason: io::Result<ExitReason>,
    log: &str,
    was_frozen: bool,
    numerics: Numerics,
    batch: Option<&FailedBatch>,
) -> Result<Exit, Error> {
    let reason = reason.map_err(|error| {
        Error::Unavailable(format!(
            "the process that supervises its program has exited: {error}"
        ))
    })?;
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
        // Libraries wrap such errors in their own, so the last line is not enough.
        _ if ends_with_connection_error(log) => ExitKind::LostPeer,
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

/// Whether an exception near the end of the log is about a connection.
fn ends_with_connection_error(log: &str) -> bool {
    const NUM_LINES: usize = 200;
    let mut errors = log
        .lines()
        .rev()
        .take(NUM_LINES)
        .filter(|line| line.contains("Error: "));
    errors.any(|line| CONNECTION_ERRORS.iter().any(|text| line.contains(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exit(log: &str) -> Result<Exit, Error> {
        let numerics = Numerics {
            is_deterministic: None,
            has_master_weights: true,
        };
        classify(Ok(ExitReason::Code(1)), log, false, numerics, None)
    }

    #[test]
    fn only_a_fault_of_its_own_gpu_ends_the_rank() {
        let link = exit("RuntimeError: CUDA error: uncorrectable NVLink error detected\n");
        assert_eq!(link.unwrap().kind, ExitKind::DeviceError);
        let memory = exit("RuntimeError: CUDA error: uncorrectable ECC error encountered\n");
        assert!(matches!(memory, Err(Error::Device(_))));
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
