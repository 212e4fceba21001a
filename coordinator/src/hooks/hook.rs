//! Hook definitions: the conditions a hook subscribes to, its target, and the messages it receives.

use std::str::FromStr;

use muster_proto::event::{Event, EventKind};
use muster_proto::{JobState, v1};
use serde_json::{Value, json};

/// The conditions that a hook can subscribe to, by name.
const CONDITION_NAMES: [(&str, Trigger); 9] = [
    ("job-ended", Trigger::JobEnded),
    ("job-failed", Trigger::JobFailed),
    ("checkpoint-failed", Trigger::CheckpointFailed),
    ("worker-gone", Trigger::WorkerGone),
    ("no-spare", Trigger::NoSpare),
    ("disk", Trigger::Disk),
    ("spike", Trigger::Spike),
    ("file-lost", Trigger::FileLost),
    ("machine-kept", Trigger::MachineKept),
];

/// A condition that triggers a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// A job ended, with any outcome.
    JobEnded,
    /// A job failed.
    JobFailed,
    /// A job cannot write its checkpoints.
    CheckpointFailed,
    /// A worker that is not being drained stopped responding.
    WorkerGone,
    /// The coordinators' Raft group will lose its quorum if one more member fails.
    NoSpare,
    /// The leader's or a worker's disk is nearly full.
    Disk,
    /// A job had a loss spike.
    Spike,
    /// All copies of a job's checkpoint or stored outputs are gone.
    FileLost,
    /// An autoscaler cannot release a machine, because it may have the only copy of a file.
    MachineKept,
}

/// A command or webhook URL, and the conditions that trigger it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    conditions: Vec<Trigger>,
    /// An `sh` command that receives the message on stdin, or a URL that the message is posted to.
    pub(super) target: String,
}

impl FromStr for Hook {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || {
            let names: Vec<&str> = CONDITION_NAMES.iter().map(|(name, _)| *name).collect();
            format!(
                "expected WHEN=COMMAND, such as 'job-failed=https://example.org/hook'; WHEN \
                 is one or more of {}, or all",
                names.join(",")
            )
        };
        let (conditions, target) = text.split_once('=').ok_or_else(expected)?;
        let trigger = |name: &str| {
            let entry = CONDITION_NAMES
                .iter()
                .find(|(entry, _)| *entry == name.trim());
            entry
                .map(|(_, trigger)| *trigger)
                .ok_or_else(|| format!("unknown condition {name:?}; {}", expected()))
        };
        let conditions = match conditions {
            "all" => CONDITION_NAMES.map(|(_, trigger)| trigger).to_vec(),
            conditions => conditions
                .split(',')
                .map(trigger)
                .collect::<Result<_, _>>()?,
        };
        match target.trim() {
            "" => Err(expected()),
            target => Ok(Self {
                conditions,
                target: target.to_owned(),
            }),
        }
    }
}

/// A notification sent to hooks.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Message {
    pub(super) trigger: Trigger,
    /// Milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    pub(super) json: Value,
}

impl Message {
    /// Creates a message. `subject` names what the message is about, such as a job or a worker. The
    /// message id includes the subject and lets receivers detect duplicates.
    pub(super) fn new(trigger: Trigger, time_ms: u64, subject: &str, text: &str) -> Self {
        let name = CONDITION_NAMES
            .iter()
            .find(|(_, condition)| *condition == trigger);
        let name = name.map_or("", |(name, _)| name);
        let id = format!("{name}/{subject}/{time_ms}");
        let json = json!({
            "event": name,
            "id": id,
            "time": time_ms as f64 / 1000.0,
            "about": subject,
            "text": text,
            "content": discord_content(text),
            // A program's error text must not notify `@everyone` on Discord.
            "allowed_mentions": { "parse": [] },
        });
        Self {
            trigger,
            time_ms,
            json,
        }
    }

    /// Returns the message for a `finished` or `spike` event, or `None` for other events.
    pub(super) fn from_event(event: &Event) -> Option<Self> {
        let time_ms = (event.time * 1000.0).round().max(0.0) as u64;
        if let EventKind::Spike {
            step,
            reason,
            skipped,
            shards,
            ..
        } = &event.what
        {
            let text = format!("job {} had a spike at step {step}: {reason}", event.job);
            let mut message = Self::new(Trigger::Spike, time_ms, &event.job, &text);
            message.json["step"] = json!(step);
            message.json["skipped"] = json!(skipped);
            message.json["shards"] = json!(shards);
            return Some(message);
        }
        let EventKind::Finished {
            state,
            reason,
            outputs_problem,
            ..
        } = &event.what
        else {
            return None;
        };
        let trigger = if *state == JobState::Failed {
            Trigger::JobFailed
        } else {
            Trigger::JobEnded
        };
        let suffix = if reason.is_empty() {
            String::new()
        } else {
            format!(": {reason}")
        };
        let mut text = format!("job {} {state}{suffix}", event.job);
        if let Some(problem) = outputs_problem {
            text = format!("{text}; {problem}");
        }
        let mut message = Self::new(trigger, time_ms, &event.job, &text);
        message.json["state"] = state.as_str().into();
        if let Some(problem) = outputs_problem {
            message.json["outputs_problem"] = problem.as_str().into();
        }
        Some(message)
    }

    /// Returns the message for a job whose checkpoints are failing. Its time is that of the first
    /// failure, so that the next leader's message has the same id.
    pub(super) fn from_checkpoint_failure(job: &str, view: &v1::CheckpointFailureView) -> Self {
        let failure = view.failure.clone().unwrap_or_default();
        let text = format!("job {job}: {}", view.message);
        let mut message = Self::new(Trigger::CheckpointFailed, failure.since_ms, job, &text);
        message.json["reason"] = failure.reason.into();
        let age_s = view.last_checkpoint_age_ms.map(|ms| ms as f64 / 1000.0);
        message.json["last_checkpoint_age_s"] = age_s.into();
        message
    }
}

/// Returns `text` as Discord requires it: with Markdown escaped, and within its length limit.
fn discord_content(text: &str) -> String {
    const MAX_BYTES: usize = 2000;
    const ELLIPSIS: &str = "...";
    let mut content = String::new();
    for c in text.chars() {
        let escape = "\\*_~`|[<".contains(c).then_some('\\');
        // The limit is in characters, so counting bytes is conservative.
        if content.len() + 1 + c.len_utf8() + ELLIPSIS.len() > MAX_BYTES {
            return content + ELLIPSIS;
        }
        content.extend(escape.into_iter().chain([c]));
    }
    content
}

impl Hook {
    /// Returns a label for display. Most of the URL or command is omitted because it may contain a
    /// secret.
    pub(super) fn label(&self) -> String {
        let names = CONDITION_NAMES
            .iter()
            .filter(|(_, trigger)| self.conditions.contains(trigger));
        let names: Vec<&str> = names.map(|(name, _)| *name).collect();
        let redacted = match self.target.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => {
                let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
                let host = authority.rsplit('@').next().unwrap_or_default();
                format!("{scheme}://{host}/...")
            }
            _ => self
                .target
                .split_whitespace()
                .take(1)
                .chain(["..."])
                .collect::<Vec<_>>()
                .join(" "),
        };
        format!("{}={redacted}", names.join(","))
    }

    pub(super) fn is_subscribed_to(&self, message: &Message) -> bool {
        let failure_counts_as_end =
            message.trigger == Trigger::JobFailed && self.conditions.contains(&Trigger::JobEnded);
        failure_counts_as_end || self.conditions.contains(&message.trigger)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_parses_conditions_and_target() {
        let hook: Hook = "job-failed,disk=curl -d x=1 http://a".parse().unwrap();
        assert_eq!(hook.target, "curl -d x=1 http://a");
        assert_eq!(hook.conditions, [Trigger::JobFailed, Trigger::Disk]);
        for invalid in ["", "job-failed", "job-failed=", "jobs=true"] {
            let error = invalid.parse::<Hook>().unwrap_err();
            assert!(error.contains("worker-gone"), "{error}");
        }
    }

    #[test]
    fn job_ended_hook_also_receives_failures() {
        let event = |state: &str| {
            let text = format!(
                r#"{{"time":2.5,"job":"a","history":1,"event":"finished","state":"{state}","step":1,"steps_run":1,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{{}},"goodput":1,"wall_s":1,"reason":"NaN","path":""}}"#
            );
            Message::from_event(&serde_json::from_str(&text).unwrap()).unwrap()
        };
        let hook = |text: &str| text.parse::<Hook>().unwrap();
        let failed = event("failed");
        let completed = event("completed");
        assert!(
            hook("job-ended=x").is_subscribed_to(&failed)
                && hook("job-ended=x").is_subscribed_to(&completed)
        );
        assert!(
            hook("job-failed=x").is_subscribed_to(&failed)
                && !hook("job-failed=x").is_subscribed_to(&completed)
        );
        assert_eq!(failed.json["text"], "job a failed: NaN");
        assert_eq!(failed.json["id"], "job-failed/a/2500");
    }

    #[test]
    fn label_hides_possible_secrets() {
        let label = |text: &str| text.parse::<Hook>().unwrap().label();
        for rest in ["a.b/T0/key", "a.b?key=1", "me:key@a.b/x@y", "a.b#key"] {
            let label = label(&format!("job-failed=https://{rest}"));
            assert_eq!(label, "job-failed=https://a.b/...");
        }
        assert_eq!(
            label("disk,job-ended=curl -u me:key x"),
            "job-ended,disk=curl ..."
        );
    }

    #[test]
    fn discord_content_is_plain_text_within_the_limit() {
        let json = |text: &str| Message::new(Trigger::JobFailed, 0, "a", text).json;
        assert_eq!(json("in __init__")["content"], r"in \_\_init\_\_");
        assert_eq!(
            json("@everyone")["allowed_mentions"],
            json!({ "parse": [] })
        );
        let long = "é*".repeat(2000);
        let content = json(&long)["content"].as_str().unwrap().to_owned();
        assert!(content.chars().count() <= 2000 && content.ends_with("..."));
        assert_eq!(json(&long)["text"], long);
    }
}
