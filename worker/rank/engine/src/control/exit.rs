//! Decides how a rank's process exits, and what it reports first.

use muster_cluster::device::GPU_FAULT_EXIT_CODE;
use muster_proto::v1;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use super::Control;
use crate::error::RankError;

/// The target of the log record about an error that fails the job.
pub const FAILURE_LOG_TARGET: &str = "muster_rank_engine::control::failure";

/// The way in which a process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProcessExit {
    /// The coordinator ordered the process to exit because its work is done.
    Completed,
    /// The process has lost its world or its worker.
    Orphaned,
    /// The process failed. Its worker reports the exit status and the last log line.
    Fault {
        /// The last log line.
        message: String,
        exit_code: u8,
    },
    /// The process has reported its failure and is waiting for the order to exit.
    Reported,
}

impl<L> Control<L> {
    /// Converts the result of the rank's lifecycle into a [`ProcessExit`], and queues a report if
    /// one is needed.
    pub fn resolve_exit(&mut self, result: Result<(), RankError>) -> ProcessExit {
        let report = match result.map_err(RankError::with_gpu_cause) {
            Ok(()) => return ProcessExit::Completed,
            Err(RankError::Closed) => return ProcessExit::Orphaned,
            Err(RankError::Fault(message)) => {
                let exit_code = 1;
                return ProcessExit::Fault { message, exit_code };
            }
            Err(RankError::GpuFault(message)) => {
                let exit_code = GPU_FAULT_EXIT_CODE;
                return ProcessExit::Fault { message, exit_code };
            }
            Err(RankError::Program {
                message,
                exit_code,
                was_killed,
            }) => {
                return if was_killed {
                    if exit_code == GPU_FAULT_EXIT_CODE {
                        // A program's own exit code must not take a GPU out of service.
                        ProcessExit::Fault {
                            message,
                            exit_code: 1,
                        }
                    } else {
                        ProcessExit::Fault { message, exit_code }
                    }
                } else {
                    self.fail_job(message, Vec::new(), exit_code)
                };
            }
            Err(RankError::HostUnusable(reason)) => {
                tracing::error!(reason, "this machine cannot run a rank of the job");
                Report::HostUnusable(v1::HostUnusable {
                    reason,
                    is_disk_full: false,
                })
            }
            Err(RankError::DiskFull(reason)) => {
                log_warning!(Speed, reason, "this machine has no room for the job");
                Report::HostUnusable(v1::HostUnusable {
                    reason,
                    is_disk_full: true,
                })
            }
            Err(RankError::Damaged {
                history,
                step,
                reason,
            }) => {
                log_warning!(Service, step, reason, "the checkpoint is damaged");
                Report::CheckpointDamaged(v1::CheckpointDamaged {
                    history,
                    step,
                    reason,
                })
            }
            Err(RankError::Failed(message)) => return self.fail_job(message, Vec::new(), 0),
            Err(RankError::Inconclusive { message, ranks }) => {
                return self.fail_job(message, ranks, 0);
            }
        };
        self.report(report);
        ProcessExit::Reported
    }

    fn fail_job(&mut self, message: String, ranks: Vec<u32>, exit_code: u8) -> ProcessExit {
        tracing::error!(target: FAILURE_LOG_TARGET, reason = message, "the job cannot continue");
        self.machine.on_failed(v1::Failed {
            message,
            ranks,
            program_exit_code: exit_code.into(),
            step: self.activity.unfinished_step,
        });
        ProcessExit::Reported
    }
}
