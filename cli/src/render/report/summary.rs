//! The summary at the end of a run. Only a local run of a built-in model has the details, which
//! `muster show` has for every job.
//!
//! `arena_hash` is the hash of all parameters, and `trace` is a running hash of the samples that
//! the job has read.

use std::collections::BTreeMap;

use muster_client::reasons;
use muster_cluster::state::EndCause;
use muster_cluster::text::format_count;
use muster_data::BASELINES;
use muster_inference::Score;
use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};
use muster_runs::notice::WarningKind;

use super::{EventFormatter, format_metrics};
use crate::render::resources::peak_memory;
use crate::render::show::{self, short_hash};

impl EventFormatter {
    /// Formats the last and best validation metrics, and warns if the model did not learn.
    fn metric_lines(
        &self,
        metrics: &BTreeMap<String, f64>,
        state: &str,
        last_step: u64,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let mut metrics = metrics.clone();
        let mut best = BTreeMap::new();
        let best_step = metrics.remove("best_step");
        for name in Score::METRICS.into_iter().filter(|_| best_step.is_some()) {
            best.extend(
                metrics
                    .remove(&format!("best_{name}"))
                    .map(|value| (name.to_owned(), value)),
            );
        }
        let baselines: BTreeMap<_, _> = (BASELINES.iter())
            .filter_map(|(name, _)| metrics.remove_entry(*name))
            .collect();
        if !metrics.is_empty() {
            // An interrupted run was usually last evaluated at an earlier step.
            let step_suffix = self
                .last_evaluated_step
                .filter(|evaluated| *evaluated != last_step);
            let step_suffix =
                step_suffix.map_or_else(String::new, |step| format!(", at step {step}"));
            lines.push(format!(
                "validation  {}{step_suffix}",
                format_metrics(&metrics)
            ));
        }
        if let Some(step) = best_step {
            lines.push(format!(
                "best        {}, at step {step}",
                format_metrics(&best)
            ));
            metrics = best;
        }
        if !baselines.is_empty() {
            lines.push(format!("baselines   {}", format_metrics(&baselines)));
            metrics.extend(baselines);
        }
        if *state == JobState::Completed
            && let Some(problem) = self.learning_check.diagnose(&metrics)
        {
            let label = WarningKind::Unknowable.label();
            lines.push(format!("{label:<12}{problem}"));
        }
        lines
    }

    /// Formats the final summary of a run.
    pub(super) fn summary(&self, event: &Event) -> Vec<String> {
        let EventKind::Finished {
            state,
            step,
            steps_run,
            steps_skipped,
            arena_hash,
            trace,
            metrics,
            rank_time,
            wall_s,
            peak_memory_bytes,
            reason,
            path,
            failed_step,
            ..
        } = &event.what
        else {
            return Vec::new();
        };
        let job = &event.job;
        if EndCause::of_stored_reason(reason) == Some(EndCause::NoTraining) {
            return vec![format!("{job} {state}: {reason}")];
        }
        // A failed run has usually completed a few steps since its last checkpoint.
        let last_step = self.progress.step.max(*step);
        let is_failed = *state == JobState::Failed;
        let mut headline = match failed_step {
            Some(step) => format!("{job} {state} at step {step}"),
            // A script has no steps.
            None if last_step == 0 && (is_failed || !self.is_built_in) => format!("{job} {state}"),
            None if is_failed => format!("{job} {state} after step {last_step}"),
            None => format!("{job} {state} at step {last_step}"),
        };
        if !reason.is_empty() {
            let reason = reasons::plain_for_ranks(reason, self.membership.max_ranks);
            headline += &format!(": {reason}");
        }
        let lost = match self.num_lost {
            0 => String::new(),
            _ if self.has_started_late => String::new(),
            num_lost => format!(", {} lost", format_count(num_lost, "rank")),
        };
        let has_details = self.is_built_in;
        if !has_details && !is_failed {
            headline += &format!(" ({wall_s:.1} s{lost}); details: muster show {job}");
        }
        let mut lines = vec![headline];
        lines.extend(self.metric_lines(metrics, state, last_step));
        if has_details {
            #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
            let rate = *steps_run as f64 / wall_s.max(f64::MIN_POSITIVE);
            let decimals = if rate < 10.0 { 2 } else { 0 };
            lines.push(format!(
                "time        {wall_s:.1} s, {steps_run} steps run, {rate:.decimals$} steps/s{lost}"
            ));
            if rank_time.total_s() > 0.0 {
                lines.push(format!("rank time   {}", show::rank_time(rank_time)));
            }
        }
        match steps_skipped {
            0 => {}
            1 => lines.push("skipped     1 update".to_owned()),
            num => lines.push(format!("skipped     {num} updates")),
        }
        if has_details && !peak_memory_bytes.is_empty() {
            lines.push(format!("memory      {}", peak_memory(peak_memory_bytes)));
        }
        if has_details && !arena_hash.is_empty() {
            lines.push(format!(
                "hashes      parameters {}, samples {}",
                short_hash(arena_hash),
                short_hash(trace)
            ));
        }
        match (path.is_empty(), last_step == *step) {
            (false, true) if has_details => lines.push(format!("checkpoint  {path}")),
            (false, false) if has_details => {
                lines.push(format!("checkpoint  {path} (step {step})"));
            }
            (false, false) => lines.push(format!("checkpoint  step {step}")),
            (true, false) => {
                lines.push("checkpoint  none; a rerun starts from the beginning".to_owned());
            }
            (_, true) => {}
        }
        if *state == JobState::Interrupted {
            let default = "run the same command to resume";
            lines.push(self.resume_advice.unwrap_or(default).to_owned());
        }
        if let Some(step) = failed_step {
            let options = &self.locator_options;
            lines.push(format!(
                "to debug it: muster replay {job} --step {step} --pdb{options}"
            ));
        }
        lines
    }
}
