//! The sequential model that responses are checked against: one job on a cluster without workers,
//! managed by a single fault-free coordinator.

use muster_tests::{Model, Operation, linearizable};

/// The state of a job on a cluster without workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Job {
    pub(crate) history: u64,
    pub(crate) is_queued: bool,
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
pub(crate) enum Answer {
    Queued,
    AlreadyRunning,
    Stopped,
    HasEnded,
    Scaled,
    Unknown,
    Is(Job),
}

/// The [`Model`] of one job.
pub(crate) struct OneJob;

impl Model for OneJob {
    type State = Option<Job>;
    type Op = Op;
    type Answer = Answer;

    fn first() -> Option<Job> {
        None
    }

    fn apply(state: &Option<Job>, op: &Op) -> (Option<Job>, Answer) {
        match (*state, *op) {
            (None, Op::Submit { max }) => {
                let job = Job {
                    history: 1,
                    is_queued: true,
                    max,
                };
                (Some(job), Answer::Queued)
            }
            (None, _) => (None, Answer::Unknown),
            (Some(job), Op::Submit { max }) if job.is_queued => {
                (Some(Job { max, ..job }), Answer::AlreadyRunning)
            }
            (Some(job), Op::Submit { max }) => {
                let job = Job {
                    history: job.history + 1,
                    is_queued: true,
                    max,
                };
                (Some(job), Answer::Queued)
            }
            (Some(job), Op::Cancel) if job.is_queued => {
                let stopped = Job {
                    is_queued: false,
                    ..job
                };
                (Some(stopped), Answer::Stopped)
            }
            (Some(job), Op::Cancel) => (Some(job), Answer::HasEnded),
            (Some(job), Op::Scale { max }) => (Some(Job { max, ..job }), Answer::Scaled),
            (Some(job), Op::Show) => (Some(job), Answer::Is(job)),
        }
    }

    fn is_read_only(op: &Op) -> bool {
        matches!(op, Op::Show)
    }
}

#[test]
fn model_detects_lost_and_duplicated_operations() {
    let answered = |op, called, answer| Operation {
        op,
        called,
        answer: Some((called + 1, answer)),
    };
    let is = |history, is_queued, max| {
        Answer::Is(Job {
            history,
            is_queued,
            max,
        })
    };
    let before = [
        answered(Op::Submit { max: 2 }, 0, Answer::Queued),
        answered(Op::Cancel, 2, Answer::Stopped),
    ];
    let judge = |read: Answer| {
        let read = answered(Op::Show, 4, read);
        linearizable::<OneJob>(&[&before[..], &[read]].concat()).is_ok()
    };
    assert!(judge(is(1, false, 2)));
    assert!(!judge(is(1, true, 2)), "a lost cancellation");
    assert!(
        !judge(is(2, true, 2)),
        "a submission that was applied twice"
    );
    assert!(!judge(Answer::Unknown), "a lost job");
}
