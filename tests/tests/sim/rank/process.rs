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
use muster_rank_engine::feed::{Ask, Feed};
use muster_rank_engine::offer::{Memory, Resources};
use muster_rank_engine::process::{FaultSite, Lengths, Place};
use muster_rank_engine::segments::SegmentPlan;
use muster_rank_engine::{Control, OutgoingPart, Process, RankError, Task};
use muster_trainer::checkpoint::{Bytes, CheckpointError, Content, File, file_ref};
use muster_trainer::{Training, Vector};

use super::super::env::{PlantedBug, Point};
use super::super::net::{MS, Time};
use super::links::SimLinks;
use super::mesh::SimConnector;
use super::planted_bugs;
use super::port::{RankProcess, Request};

/// Returns the fault injection point for a place in the engine, and the range of time spent there.
fn point_and_delay(place: Place) -> (Option<Point>, (Time, Time)) {
    match place {
        Place::Restore => (Some(Point::Preparing), (5 * MS, 150 * MS)),
        Place::Enter => (Some(Point::Entering), (0, 0)),
        Place::Meet => (Some(Point::Rendezvous), (0, 0)),
        Place::Give => (Some(Point::Sending), (0, 0)),
        Place::Take => (Some(Point::Receiving), (0, 0)),
        Place::TakeOver => (None, (MS, 20 * MS)),
        Place::Compute(_) => (Some(Point::Computing), (2 * MS, 15 * MS)),
        Place::Backward(_) => (Some(Point::Computing), (0, 2 * MS)),
        Place::Sum | Place::Reduce => (Some(Point::Reducing), (0, 0)),
        Place::Reduced => (None, (1, 2 * MS)),
        Place::Update => (Some(Point::Applying), (MS, 8 * MS)),
        Place::Updated => (Some(Point::Applied), (0, 0)),
        Place::Copy => (Some(Point::Copying), (0, 0)),
        Place::Evaluate(_) => (Some(Point::Evaluating), (MS, 10 * MS)),
        Place::Write(..) => (Some(Point::Writing), (MS, 50 * MS)),
        Place::Move => (Some(Point::Moving), (0, 2 * MS)),
        Place::Gather => (Some(Point::Gathering), (0, 2 * MS)),
        Place::Follow => (None, (MS, 8 * MS)),
        Place::Followed => (Some(Point::Following), (0, 0)),
        Place::Ready | Place::Healed | Place::Snapshot | Place::Written(..) | Place::Closed => {
            (None, (0, 0))
        }
    }
}

impl RankProcess {
    /// Sleeps for a random duration in `range`.
    async fn sleep(&self, range: (Time, Time)) {
        let timer = self.port().timer(range);
        poll_fn(|_| match self.port().has_expired(timer) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    pub(super) fn request(&self, request: Request) {
        self.port().requests.push(request);
    }
}

impl Process for RankProcess {
    type Links = SimLinks;
    type Connector = SimConnector;

    fn update<T>(&self, change: impl FnOnce(&mut Control<SimLinks>) -> T) -> T {
        let mut port = self.port();
        let result = change(&mut port.control);
        port.settle();
        result
    }

    fn wait<T>(
        &self,
        mut ready: impl FnMut(&mut Control<SimLinks>) -> Option<T>,
    ) -> impl Future<Output = T> {
        poll_fn(move |_| {
            let mut port = self.port();
            match ready(&mut port.control) {
                Some(result) => {
                    port.has_changed = true;
                    Poll::Ready(result)
                }
                None => Poll::Pending,
            }
        })
    }

    fn start(&self, task: Task<Self>) -> Result<(), RankError> {
        let task = Box::pin(task.run(self.clone()));
        self.port().tasks.push(task);
        Ok(())
    }

    async fn at(&self, place: Place) {
        let (point, range) = point_and_delay(place);
        if let Some(point) = point {
            self.request(Request::Point(point));
        }
        if range.1 > 0 {
            self.sleep(range).await;
        }
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.port().now)
    }

    fn time(&self) -> f64 {
        self.now().as_secs_f64()
    }

    async fn wait_until<T>(
        &self,
        time: Duration,
        mut ready: impl FnMut(&mut Control<SimLinks>) -> Option<T>,
    ) -> Option<T> {
        let length = time.saturating_sub(self.now()).as_micros();
        let length = Time::try_from(length).unwrap();
        let timer = self.port().timer((length, length));
        poll_fn(|_| {
            let mut port = self.port();
            if let Some(result) = ready(&mut port.control) {
                port.timers.remove(&timer);
                port.has_changed = true;
                return Poll::Ready(Some(result));
            }
            match port.has_expired(timer) {
                true => Poll::Ready(None),
                false => Poll::Pending,
            }
        })
        .await
    }

    fn connector(
        &self,
        assignment: &v1::Assignment,
        _trainer: &dyn Training,
    ) -> Result<SimConnector, RankError> {
        self.port().segments = SegmentPlan::of(assignment).ok().flatten();
        Ok(SimConnector::new(self.clone(), assignment))
    }

    fn feed<T>(&self, change: impl FnOnce(&mut Feed<OutgoingPart, Arc<AppliedStep>>) -> T) -> T {
        change(&mut self.port().feed)
    }

    fn call(&self, process: ProcessId, address: &str, _lengths: Lengths) -> Result<(), RankError> {
        self.request(Request::Call(process, address.to_owned()));
        Ok(())
    }

    fn ask(&self, process: ProcessId, ask: Ask) {
        if let Ask::State(_) = ask {
            self.request(Request::Point(Point::Asking));
        }
        self.request(Request::Ask(process, ask));
    }

    fn hang_up(&self, process: ProcessId) {
        self.request(Request::HangUp(process));
    }

    async fn read(&self, checkpoint: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError> {
        let port = self.port();
        let files = port.files.borrow();
        if let Some(bytes) = files.read(&file.name) {
            return Ok(bytes.into());
        }
        let exists = |file: &v1::FileRef| files.read(&file.name).is_some();
        match checkpoint.files.iter().any(exists) {
            true => Err(RankError::Damaged {
                history: checkpoint.history,
                step: checkpoint.step,
                reason: "its files are gone".to_owned(),
            }),
            // A newer checkpoint may have replaced this one before the process was ready to read it.
            false => Err(RankError::Fault("checkpoint files are absent".to_owned())),
        }
    }

    async fn publish(
        &self,
        folder: &str,
        step: Step,
        content: Content,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError> {
        let port = self.port();
        let mut files = port.files.borrow_mut();
        if files.refuses(port.pid, step.0) {
            return Err(CheckpointError::Io {
                action: "write",
                path: folder.into(),
                source: std::io::ErrorKind::StorageFull.into(),
            });
        }
        let named = file_ref(step, content, file);
        files.write(named.name.clone(), step.0, file.to_vec());
        Ok(named)
    }

    fn peak_memory_bytes(&self) -> u64 {
        0
    }

    fn resources(&self) -> Resources {
        let pid = u64::from(self.port().pid);
        let free_bytes = 1 << 30;
        Resources {
            compute_id: pid,
            num_places: 1,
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

    fn interfere(&self, seam: FaultSite<'_>) {
        let mut port = self.port();
        match (port.bug, seam) {
            (PlantedBug::ApplyWhenClosed, FaultSite::Update(may_apply)) => *may_apply = true,
            (PlantedBug::ForgetSums, FaultSite::Sums(sums)) => *sums = None,
            (
                PlantedBug::CountTheDead,
                FaultSite::Contribution {
                    step,
                    values: Vector::Host(values),
                    ..
                },
            ) => {
                let plan = port.control.machine().plan();
                if plan.healed.is_some() && plan.first_step == step {
                    values.iter_mut().for_each(|value| *value *= 2.0);
                }
            }
            (bug, FaultSite::Segments(actions)) => {
                let kept = port.segments.as_ref().map(SegmentPlan::kept);
                let kept: BTreeSet<u32> = kept.unwrap_or_default();
                planted_bugs::alter(bug, &kept, actions);
            }
            _ => {}
        }
    }
}
