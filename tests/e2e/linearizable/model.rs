//! The sequential model that responses are checked against: one job on a cluster without workers,
//! managed by a single fault-free coordinator.

use muster_tests::{Model, Operation, linearizable};

/// The state of a job on a cluster without workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Job {
    /// A counter that increases each time the job is resubmitted after it ended.
    pub(crate) history: u64,
    pub(crate) is_queued: bool,
    /// The job's `workers.max`.
    pub(crate) max: u32,
}

/// An operation on the job.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    Submit { max: u32 },
    Cancel,
    Scale { max: u32 },
    Show,
}

/// The response to an operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Response {
    Queued,
    AlreadyRunning,
    Stopped,
    AlreadyFinished,
    Scaled,
    Unknown,
    Status(Job),
}

/// The [`Model`] of one job.
pub(crate) struct JobModel;

impl Model for JobModel {
    type State = Option<Job>;
    type Op = Op;
    type Response = Response;

    fn initial_state() -> Option<Job> {
        None
    }

    fn apply(state: &Option<Job>, op: &Op) -> (Option<Job>, Response) {
        match (*state, *op) {
            (None, Op::Submit { max }) => {
                let job = Job {
                    history: 1,
                    is_queued: true,
                    max,
                };
                (Some(job), Response::Queued)
            }
            (None, _) => (None, Response::Unknown),
            (Some(job), Op::Submit { max }) if job.is_queued => {
                (Some(Job { max, ..job }), Response::AlreadyRunning)
            }
            (Some(job), Op::Submit { max }) => {
                let job = Job {
                    history: job.history + 1,
                    is_queued: true,
                    max,
                };
                (Some(job), Response::Queued)
            }
            (Some(job), Op::Cancel) if job.is_queued => {
                let stopped = Job {
                    is_queued: false,
                    ..job
                };
                (Some(stopped), Response::Stopped)
            }
            (Some(job), Op::Cancel) => (Some(job), Response::AlreadyFinished),
            (Some(job), Op::Scale { max }) => (Some(Job { max, ..job }), Response::Scaled),
            (Some(job), Op::Show) => (Some(job), Response::Status(job)),
        }
    }

    fn is_read_only(op: &Op) -> bool {
        matches!(op, Op::Show)
    }
}

#[test]
fn model_detects_lost_and_duplicated_operations() {
    let answered = |op, call_time, response| Operation {
        op,
        call_time,
        response: Some((call_time + 1, response)),
    };
    let status = |history, is_queued, max| {
        Response::Status(Job {
            history,
            is_queued,
            max,
        })
    };
    let before = [
        answered(Op::Submit { max: 2 }, 0, Response::Queued),
        answered(Op::Cancel, 2, Response::Stopped),
    ];
    let is_linearizable = |read: Response| {
        let read = answered(Op::Show, 4, read);
        linearizable::<JobModel>(&[&before[..], &[read]].concat()).is_ok()
    };
    assert!(is_linearizable(status(1, false, 2)));
    assert!(!is_linearizable(status(1, true, 2)), "a lost cancellation");
    assert!(
        !is_linearizable(status(2, true, 2)),
        "a submission that was applied twice"
    );
    assert!(!is_linearizable(Response::Unknown), "a lost job");
}
