//! Reports a job that had already finished, in place of running it.

use std::process::ExitCode;

use muster_client::{Client, json};
use muster_job::keys;
use muster_proto::JobState;
use muster_proto::event::EventKind;
use muster_runs::failure::Outcome;

use super::Run;

impl Run<'_> {
    /// Repeats what a program has printed since it left its loop at the Unix time `loop_end_s`, and
    /// the event with which its job then finished.
    pub(super) async fn repeat_results(
        &mut self,
        client: &Client,
        job: &str,
        loop_end_s: Option<f64>,
    ) -> Outcome {
        let loop_end_s = loop_end_s.unwrap_or(f64::INFINITY);
        let mut submission_s = 0.0..f64::INFINITY;
        let mut finished = None;
        let mut events = client.events(job, 0, false);
        while let Some(record) = events.next().await? {
            let Some(event) = json::event(&record) else {
                continue;
            };
            match &event.what {
                EventKind::Finished {
                    state,
                    exit_code: None,
                    ..
                } if *state == JobState::Completed => {
                    finished = Some((event, record.json));
                }
                // This submission has only added missing outputs.
                EventKind::Submitted { .. } if event.time > loop_end_s && finished.is_some() => {
                    submission_s.end = event.time;
                    break;
                }
                EventKind::Submitted { .. } => {
                    submission_s.start = event.time;
                    finished = None;
                }
                _ => {}
            }
        }
        self.reporter.message(&format!(
            "job {job} is already complete; pass --rerun to run the code after \
             its loop again, or --fresh to train again"
        ));
        if let Some(output) = self.output.take() {
            output.repeat(client, job, submission_s, loop_end_s).await;
        }
        if let Some((event, json)) = finished {
            self.reporter.event(&event, &json);
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Reports a built-in model that has no step left.
    pub(super) async fn report_already_finished(
        &mut self,
        client: &Client,
        job: &str,
        first_event: u64,
    ) -> Outcome {
        let mut events = client.events(job, first_event, false);
        let mut limit = "train.epochs or train.steps";
        while let Some(record) = events.next().await? {
            if let Some(event) = json::event(&record)
                && let EventKind::Finished { path, reason, .. } = &event.what
            {
                if !reason.is_empty() {
                    limit = keys::train::PATIENCE.path();
                }
                self.reporter.event(&event, &record.json);
                if !path.is_empty() {
                    self.remove_previous(path.into());
                }
            }
        }
        self.reporter.message(&format!(
            "nothing to do: job {job} has already finished all requested steps; raise \
             {limit} to continue, or start over with --fresh"
        ));
        Ok(ExitCode::SUCCESS)
    }
}
