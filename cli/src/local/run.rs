//! One run of `muster train`, from the first child to the job's end: submits the job, reports its
//! events, and passes signals on. Knows nothing of how children are kept running.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use muster_client::local_clusters::announce;
use muster_client::{Client, Events, Options, json};
use muster_proto::event::{Event, What};
use muster_proto::v1;
use tokio::task::JoinHandle;

use super::output::{JobFailure, Output};
use super::previous_run::PreviousRun;
use crate::failure::{Failure, INTERRUPTED, Outcome, exit_code_of};
use crate::jobfile::JobRequest;
use crate::local::signals::{Signals, StopRequest};
use crate::local::tasks::{Meeting, Wanted};
use crate::local::{CoordinatorGroup, Supervisor, addresses, worker_spec};
use crate::render::report::Reporter;

/// How long the coordinator of this very run may be silent: it may be starting again.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);

/// A run of one job, from the first child to the job's end.
pub(super) struct Run<'a> {
    pub(super) prepared: &'a JobRequest,
    pub(super) folder: &'a Path,
    pub(super) workers: u32,
    /// The GPU of each worker; empty where ranks compute on processors.
    pub(super) gpus: &'a [u32],
    /// Whether several workers are to share one GPU.
    pub(super) shares_gpus: bool,
    /// How long a rank may be silent before the others go on without it.
    pub(super) detect_ms: u64,
    pub(super) coordinators: u32,
    /// The other machines of an allocation, which lend workers, too.
    pub(super) meeting: Option<&'a Meeting>,
    /// How many threads each rank computes with.
    pub(super) threads: usize,
    pub(super) reporter: Reporter,
    /// What the ranks of a program print, where that is shown.
    pub(super) output: Option<Output>,
    /// The event of the job's end, which is told behind the last line of its program.
    pub(super) last: Option<(Event, String)>,
    /// The run that this one replaces, until it has a checkpoint.
    pub(super) previous: Option<PreviousRun>,
    /// The removal of the previous run, once this one has a checkpoint.
    pub(super) removal: Option<JoinHandle<()>>,
    /// Whether this run made a step.
    pub(super) has_stepped: bool,
    /// Whether this run was asked twice to stop.
    pub(super) ends_at_once: bool,
}

impl Run<'_> {
    /// Starts the children, submits the job, and reports its events until the job ends.
    pub(super) async fn until_the_end(
        &mut self,
        supervisor: &mut Supervisor,
        signals: &mut Signals,
    ) -> Outcome {
        let start = async {
            let host = match self.meeting {
                Some(meeting) => meeting.host().await?,
                None => Ipv4Addr::LOCALHOST.into(),
            };
            self.coordinators(host).start(supervisor).await
        };
        let members = tokio::select! {
            members = start => members?,
            _ = signals.next() => return Ok(self.ended_before_it_began()),
        };
        let join = addresses(&members);
        let what = format!("train {}", self.prepared.job.spec.name);
        let _announcement = announce(&what, &join);
        let options = Options {
            timeout: COORDINATOR_TIMEOUT,
            advice: format!(
                "its log is in {}; the same command goes on from the last checkpoint",
                self.folder.display()
            ),
            ..Options::default()
        };
        let client = Client::new(join.clone(), options)?;
        let job = self.prepared.job.spec.name.to_string();
        let mut has_workers = false;
        loop {
            let submit = v1::Submit {
                // This run has the folder's lock: no process of the job lives before it starts one.
                alone: !has_workers,
                ..self.prepared.submit()
            };
            let reply = tokio::select! {
                reply = client.submit(submit) => reply?,
                Some(failure) = supervisor.failed.recv() => return Err(failure),
                _ = signals.next() => return Ok(self.ended_before_it_began()),
            };
            let from = match reply.status() {
                v1::SubmitStatus::AlreadyFinished => {
                    return self
                        .already_finished(&client, &job, reply.first_event)
                        .await;
                }
                v1::SubmitStatus::AlreadyRunning => {
                    // An earlier run of this command was killed; events that it reported are
                    // skipped.
                    self.reporter.say(&format!(
                        "job {job} was running when its last run ended; going on"
                    ));
                    self.count_events(&client, &job).await?
                }
                _ => reply.first_event,
            };
            if let Some(output) = &mut self.output {
                output.follow(&client, &job).await;
            }
            if !has_workers {
                if let Some(meeting) = self.meeting {
                    meeting.ask(self.wanted(&join));
                }
                for number in 0..self.workers {
                    let threads = self.threads.to_string();
                    let gpu = self.gpus.get(number as usize).map(u32::to_string);
                    let gpus = gpu.as_deref().unwrap_or("none");
                    let mut more = vec!["--threads", &threads, "--gpus", gpus];
                    if self.shares_gpus {
                        more.push("--share-gpus");
                    }
                    let spec = worker_spec(self.folder, &format!("worker-{number}"), &join, &more);
                    supervisor.start_worker(spec)?;
                }
                has_workers = true;
            }
            let followed = FollowedJob {
                job: &job,
                events: client.events(&job, from, true),
                client: &client,
                asked_to_stop: false,
            };
            let end = self.follow(followed, supervisor, signals).await?;
            let Some((state, was_asked)) = end else {
                return Ok(ExitCode::from(INTERRUPTED));
            };
            // An earlier run was asked to stop and then killed, and the job stops only now: submit
            // it again, as this run was not asked.
            if state == "interrupted" && !was_asked {
                continue;
            }
            return Ok(self.exit_code(&state));
        }
    }

    /// Reports events until the job ends; returns the state in which it ended, and whether this run
    /// was asked to stop. `None` when this run was asked twice.
    async fn follow(
        &mut self,
        mut followed: FollowedJob<'_>,
        supervisor: &mut Supervisor,
        signals: &mut Signals,
    ) -> Result<Option<(String, bool)>, Failure> {
        loop {
            tokio::select! {
                record = followed.events.next() => {
                    let Some(record) = record? else { continue };
                    let event: Event = serde_json::from_str(&record.json)
                        .map_err(|error| Failure::failed(format!("an event that is none: {error}")))?;
                    let is_last = self.output.is_some() && matches!(event.what, What::Finished { .. });
                    if is_last {
                        self.last = Some((event.clone(), record.json));
                    } else {
                        self.reporter.event(&event, &record.json);
                    }
                    match event.what {
                        What::Step { .. } => self.has_stepped = true,
                        What::Checkpoint { path, .. } => self.remove_previous(path),
                        What::Unwritten { out_of_space: true, .. } => self.hint_at_disk_space(),
                        What::Finished { state, path, .. } => {
                            self.remove_previous(path);
                            return Ok(Some((state, followed.asked_to_stop)));
                        }
                        _ => {}
                    }
                }
                Some(failure) = supervisor.failed.recv() => return Err(failure),
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        self.ends_at_once = true;
                        return Ok(None);
                    }
                    followed.asked_to_stop = true;
                    self.reporter.say(match self.output {
                        Some(_) => "ending the program; Ctrl-C again ends it at once",
                        None => "ending at the next step, behind a checkpoint; Ctrl-C again ends at once",
                    });
                    let (client, job) = (followed.client.clone(), followed.job.to_owned());
                    // The events go on meanwhile, and say how the job ended.
                    tokio::spawn(async move {
                        if let Err(error) = client.stop(&job, v1::StopWhy::Interrupted).await {
                            tracing::warn!("{error}");
                        }
                    });
                }
            }
        }
    }

    /// Removes the run that this one replaces, if this one has a checkpoint: `path` is empty where
    /// it has none.
    fn remove_previous(&mut self, path: String) {
        if let Some(previous) = self.previous.take_if(|_| !path.is_empty()) {
            // The removal of many gigabytes must not hold the events up.
            let remove = move || previous.remove(path.as_ref());
            self.removal = Some(tokio::task::spawn_blocking(remove));
        }
    }

    /// Says how to free disk space where a checkpoint could not be written for want of it: the run
    /// that this one replaces takes some, and is removed only when there is a checkpoint.
    fn hint_at_disk_space(&self) {
        let previous = self.previous.as_ref().filter(|_| self.has_stepped);
        if let Some(text) = previous.and_then(PreviousRun::disk_space_hint) {
            self.reporter.say(&text);
        }
    }

    fn ended_before_it_began(&self) -> ExitCode {
        self.reporter
            .say("ended before a step was run; nothing is lost");
        ExitCode::from(INTERRUPTED)
    }

    /// Returns the failure of the job, if its last event is still to be reported.
    pub(super) fn failure(&self) -> Option<JobFailure> {
        let (event, _) = self.last.as_ref()?;
        match &event.what {
            What::Finished {
                state,
                failed_rank,
                exit_code,
                ..
            } if state == "failed" => Some(JobFailure {
                rank: *failed_rank,
                exit_code: *exit_code,
            }),
            _ => None,
        }
    }

    /// Returns the exit code of the program that failed, or else the code for the job's state.
    fn exit_code(&self, state: &str) -> ExitCode {
        let of_program = self.failure().and_then(|failure| failure.exit_code);
        // A batch script would queue the run again.
        let of_program = of_program.filter(|code| *code != INTERRUPTED);
        of_program.map_or_else(|| exit_code_of(state), ExitCode::from)
    }

    async fn already_finished(&mut self, client: &Client, job: &str, first_event: u64) -> Outcome {
        let mut events = client.events(job, first_event, false);
        let mut keys = "train.epochs or train.steps";
        while let Some(record) = events.next().await? {
            if let Some(event) = json::event(&record)
                && let What::Finished { path, reason, .. } = &event.what
            {
                if !reason.is_empty() {
                    keys = "train.patience";
                }
                self.reporter.event(&event, &record.json);
                self.remove_previous(path.clone());
            }
        }
        self.reporter.say(&format!(
            "nothing is left to do: job {job} finished before, and is asked for no more steps than it has; \
             raise {keys} to go on, or start over with --fresh"
        ));
        Ok(ExitCode::SUCCESS)
    }

    async fn count_events(&self, client: &Client, job: &str) -> Result<u64, Failure> {
        let mut events = client.events(job, 0, false);
        let mut count = 0;
        while let Some(record) = events.next().await? {
            count = record.seq + 1;
        }
        Ok(count)
    }

    /// What the other tasks are to lend: as much as this one does.
    fn wanted(&self, join: &[String]) -> Wanted {
        let gpus = if self.gpus.is_empty() { "none" } else { "all" };
        Wanted {
            join: join.to_vec(),
            slots: self.workers,
            threads: self.threads,
            gpus: gpus.to_owned(),
        }
    }

    fn coordinators(&self, host: IpAddr) -> CoordinatorGroup {
        let checkpoints = self.folder.join("checkpoints").display().to_string();
        let detect_ms = self.detect_ms.to_string();
        let arguments = [
            "--checkpoints",
            &checkpoints,
            "--detect-ms",
            &detect_ms,
            "--gather-ms",
            GATHER_MS,
            "--fallback-after-ms",
            FALLBACK_AFTER_MS,
            "--dashboard",
            "none",
        ];
        CoordinatorGroup {
            folder: self.folder.to_owned(),
            host,
            num_members: self.coordinators,
            port: 0,
            arguments: arguments.map(str::to_owned).to_vec(),
        }
    }
}

/// How long the job waits for more workers than its minimum: all of them are about to come, unless
/// one cannot.
const GATHER_MS: &str = "30000";

/// After how long a silent worker counts as dead. Such a worker is of an earlier run, which had
/// more of them: its processes ended with that run, and ranks without a daemon end after 30 s.
const FALLBACK_AFTER_MS: &str = "40000";

/// A job whose events are followed.
struct FollowedJob<'a> {
    job: &'a str,
    events: Events,
    client: &'a Client,
    /// Whether this run has asked the coordinator to stop the job.
    asked_to_stop: bool,
}
