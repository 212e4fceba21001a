//! The rank engine's `Process` trait, implemented for a simulated rank. Every operation that takes
//! time completes according to the simulated clock.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use muster_cluster::ids::{ProcessId, Step};
use muster_cluster::state::FileRef;
use muster_proto::v1;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::{Feed, FeedRequest};
use muster_rank_engine::offer::{Memory, Resources};
use muster_rank_engine::process::{ExpectedLengths, FaultSite, LifecyclePoint};
use muster_rank_engine::segments::SegmentPlan;
use muster_rank_engine::{Control, OutgoingPart, Process, RankError, Task};
use muster_trainer::checkpoint::{Bytes, CheckpointError, File, FileKind, file_ref};
use muster_trainer::{Training, Vector};

use super::super::env::{Failpoint, PlantedBug};
use super::super::net::{MS, Time};
use super::links::SimLinks;
use super::mesh::SimConnector;
use super::planted_bugs;
use super::port::{RankProcess, Request};

/// Returns the failpoint for a location in the engine, and the range of time spent there.
fn failpoint_and_delay(location: LifecyclePoint) -> (Option<Failpoint>, (Time, Time)) {
    match location {
        LifecyclePoint::Restore => (Some(Failpoint::Preparing), (5 * MS, 150 * MS)),
        LifecyclePoint::Enter => (Some(Failpoint::Entering), (0, 0)),
        LifecyclePoint::Rendezvous => (Some(Failpoint::Rendezvous), (0, 0)),
        LifecyclePoint::Send => (Some(Failpoint::Sending), (0, 0)),
        LifecyclePoint::Receive => (Some(Failpoint::Receiving), (0, 0)),
        LifecyclePoint::AdoptState => (None, (MS, 20 * MS)),
        LifecyclePoint::Compute(_) => (Some(Failpoint::Computing), (2 * MS, 15 * MS)),
        LifecyclePoint::Backward(_) => (Some(Failpoint::Computing), (0, 2 * MS)),
        LifecyclePoint::Sum | LifecyclePoint::Reduce => (Some(Failpoint::Reducing), (0, 0)),
        LifecyclePoint::Reduced => (None, (1, 2 * MS)),
        LifecyclePoint::Update => (Some(Failpoint::Applying), (MS, 8 * MS)),
        LifecyclePoint::Updated => (Some(Failpoint::Applied), (0, 0)),
        LifecyclePoint::Copy => (Some(Failpoint::Copying), (0, 0)),
        LifecyclePoint::Evaluate(_) => (Some(Failpoint::Evaluating), (MS, 10 * MS)),
        LifecyclePoint::Write(..) => (Some(Failpoint::Writing), (MS, 50 * MS)),
        LifecyclePoint::Move => (Some(Failpoint::Moving), (0, 2 * MS)),
        LifecyclePoint::Gather => (Some(Failpoint::Gathering), (0, 2 * MS)),
        LifecyclePoint::Follow => (None, (MS, 8 * MS)),
        LifecyclePoint::Followed => (Some(Failpoint::Following), (0, 0)),
        LifecyclePoint::Ready
        | LifecyclePoint::Recovered
        | LifecyclePoint::Snapshot
        | LifecyclePoint::Written(..)
        | LifecyclePoint::Closed => (None, (0, 0)),
    }
}

impl RankProcess {
    /// Sleeps for a random duration in `range`.
    async fn sleep(&self, range: (Time, Time)) {
        let timer = self.shared().start_timer(range);
        poll_fn(|_| {
            if self.shared().has_expired(timer) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    pub(super) fn request(&self, request: Request) {
        self.shared().requests.push(request);
    }
}

impl Process for RankProcess {
    type Links = SimLinks;
    type Connector = SimConnector;

    fn update<T>(&self, change: impl FnOnce(&mut Control<SimLinks>) -> T) -> T {
        let mut shared = self.shared();
        let result = change(&mut shared.control);
        shared.queue_effects();
        result
    }

    fn wait<T>(
        &self,
        mut ready: impl FnMut(&mut Control<SimLinks>) -> Option<T>,
    ) -> impl Future<Output = T> {
        poll_fn(move |_| {
            let mut shared = self.shared();
            match ready(&mut shared.control) {
                Some(result) => {
                    shared.has_changed = true;
                    Poll::Ready(result)
                }
                None => Poll::Pending,
            }
        })
    }

    fn start(&self, task: Task<Self>) -> Result<(), RankError> {
        let task = Box::pin(task.run(self.clone()));
        self.shared().tasks.push(task);
        Ok(())
    }

    async fn reach(&self, location: LifecyclePoint) {
        let (point, range) = failpoint_and_delay(location);
        if let Some(point) = point {
            self.request(Request::Failpoint(point));
        }
        let delay = match point {
            Some(Failpoint::Applying) => self.shared().job.step_delay.get(),
            _ => 0,
        };
        if range.1 > 0 {
            self.sleep((range.0 + delay, range.1 + delay)).await;
        }
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.shared().now)
    }

    fn time(&self) -> f64 {
        self.now().as_secs_f64()
    }

    async fn wait_until<T>(
        &self,
        time: Duration,
        mut ready: impl FnMut(&mut Control<SimLinks>) -> Option<T>,
    ) -> Option<T> {
        let micros = time.saturating_sub(self.now()).as_micros();
        let micros = Time::try_from(micros).unwrap();
        let timer = self.shared().start_timer((micros, micros));
        poll_fn(|_| {
            let mut shared = self.shared();
            if let Some(result) = ready(&mut shared.control) {
                shared.timers.remove(&timer);
                shared.has_changed = true;
                return Poll::Ready(Some(result));
            }
            if shared.has_expired(timer) {
                Poll::Ready(None)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    fn connector(
        &self,
        assignment: &v1::Assignment,
        _trainer: Option<&dyn Training>,
    ) -> Result<SimConnector, RankError> {
        self.shared().segments = SegmentPlan::from_assignment(assignment).ok().flatten();
        Ok(SimConnector::new(self.clone(), assignment))
    }

    fn feed<T>(&self, change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T) -> T {
        change(&mut self.shared().feed)
    }

    fn follow_peer(
        &self,
        process: ProcessId,
        address: &str,
        _lengths: ExpectedLengths,
    ) -> Result<(), RankError> {
        self.request(Request::Follow(process, address.to_owned()));
        Ok(())
    }

    fn send_request(&self, process: ProcessId, request: FeedRequest) {
        if let FeedRequest::State(_) = request {
            self.request(Request::Failpoint(Failpoint::RequestingState));
        }
        self.request(Request::SendToFeed(process, request));
    }

    fn unfollow_peer(&self, process: ProcessId) {
        self.request(Request::Unfollow(process));
    }

    async fn read(&self, checkpoint: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let shared = self.shared();
        let files = shared.job.files.borrow();
        if let Some(bytes) = files.read(&file.name) {
            return Ok(bytes.into());
        }
        let exists = |file: &v1::FileRef| files.read(&file.name).is_some();
        if checkpoint.files.iter().any(exists) {
            Err(RankError::Damaged {
                history: checkpoint.history,
                step: checkpoint.step,
                reason: "its files are gone".to_owned(),
            })
        } else {
            // A newer checkpoint may have replaced this one before the process was ready to read
            // it.
            Err(RankError::Fault("checkpoint files are absent".to_owned()))
        }
    }

    fn uploads_checkpoints(&self) -> bool {
        false
    }

    async fn publish(
        &self,
        step: Step,
        content: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let shared = self.shared();
        let mut files = shared.job.files.borrow_mut();
        if files.should_fail_write(shared.pid, step.0) {
            return Err(CheckpointError::Io {
                action: "write",
                path: "/checkpoints".into(),
                source: std::io::ErrorKind::StorageFull.into(),
            });
        }
        let published = file_ref(step, content, file);
        files.write(published.name.clone(), step.0, file.to_vec());
        Ok(published)
    }

    fn peak_memory_bytes(&self) -> u64 {
        0
    }

    fn resources(&self) -> Resources {
        let pid = u64::from(self.shared().pid);
        let free_bytes = 1 << 30;
        Resources {
            compute_id: pid,
            num_slots: 1,
            host: Memory {
                pool: pid,
                free_bytes,
                own_bytes: 0,
            },
            device: None,
        }
    }

    async fn exit(&self) -> Infallible {
        let reason = "exited because peers hold all of its state".to_owned();
        self.request(Request::Exit(reason));
        pending().await
    }

    fn inject_fault(&self, site: FaultSite<'_>) {
        let mut shared = self.shared();
        match (shared.bug, site) {
            (PlantedBug::ApplyWhenClosed, FaultSite::Update(may_apply)) => *may_apply = true,
            (PlantedBug::SkipMissedAction, FaultSite::CatchUp(repeats)) => *repeats = false,
            (PlantedBug::DiscardPartialSums, FaultSite::Sums(sums)) => *sums = None,
            (
                PlantedBug::CountFailedRankTwice,
                FaultSite::Contribution {
                    step,
                    values: Vector::Host(values),
                    ..
                },
            ) => {
                let plan = shared.control.machine().plan();
                if plan.start.is_recovery() && plan.first_step == step {
                    values.iter_mut().for_each(|value| *value *= 2.0);
                }
            }
            (bug, FaultSite::Segments(actions)) => {
                let assigned = shared.segments.as_ref().map(SegmentPlan::assigned_segments);
                let assigned: BTreeSet<u32> = assigned.unwrap_or_default();
                planted_bugs::apply_bug(bug, &assigned, actions);
            }
            _ => {}
        }
    }
}
