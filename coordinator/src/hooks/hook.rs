//! Hook definitions: the conditions a hook subscribes to, its target, and the messages it receives.

use std::str::FromStr;

use muster_proto::event::{Event, What};
use serde_json::{Value, json};

/// What a hook can be told of, with the word for it.
const WHENS: [(&str, When); 5] = [
    ("job-ended", When::JobEnded),
    ("job-failed", When::JobFailed),
    ("worker-gone", When::WorkerGone),
    ("no-spare", When::NoSpare),
    ("disk", When::Disk),
];

/// Something that a hook can be told of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// A job is over, however it ended.
    JobEnded,
    /// A job failed.
    JobFailed,
    /// A worker that is not drained is not heard any more.
    WorkerGone,
    /// The group has no leader if it loses another member.
    NoSpare,
    /// A disk is nearly full, of the leader or of a worker.
    Disk,
}

/// A command or an address, and what it is told of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    whens: Vec<When>,
    /// For `sh`, with the message on standard input; or an address that it is sent to.
    pub(super) what: String,
}

impl FromStr for Hook {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || {
            let words: Vec<&str> = WHENS.iter().map(|(word, _)| *word).collect();
            format!(
                "expected WHEN=COMMAND, such as 'job-failed=https://example.org/hook'; WHEN is some of {}, or all",
                words.join(",")
            )
        };
        let (whens, what) = text.split_once('=').ok_or_else(expected)?;
        let when = |word: &str| {
            let known = WHENS.iter().find(|(known, _)| *known == word.trim());
            known
                .map(|(_, when)| *when)
                .ok_or_else(|| format!("{word:?} is none; {}", expected()))
        };
        let whens = match whens {
            "all" => WHENS.map(|(_, when)| when).to_vec(),
            whens => whens.split(',').map(when).collect::<Result<_, _>>()?,
        };
        match what.trim() {
            "" => Err(expected()),
            what => Ok(Self {
                whens,
                what: what.to_owned(),
            }),
        }
    }
}

/// Something that hooks are told.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Message {
    pub(super) when: When,
    /// Milliseconds since the epoch.
    pub(super) time_ms: u64,
    pub(super) json: Value,
}

impl Message {
    /// `about` names the thing, so that what is told twice is known for it.
    pub(super) fn new(when: When, time_ms: u64, about: &str, text: &str) -> Self {
        let word = WHENS.iter().find(|(_, known)| *known == when);
        let word = word.map_or("", |(word, _)| word);
        let id = format!("{word}/{about}/{time_ms}");
        let json = json!({ "event": word, "id": id, "time": time_ms as f64 / 1000.0, "about": about, "text": text });
        Self {
            when,
            time_ms,
            json,
        }
    }

    /// The message about the end of a job; `None` for other events.
    pub(super) fn of(event: &Event) -> Option<Self> {
        let What::Finished { state, reason, .. } = &event.what else {
            return None;
        };
        let when = if state == "failed" {
            When::JobFailed
        } else {
            When::JobEnded
        };
        let time_ms = (event.time * 1000.0).round().max(0.0) as u64;
        let behind = if reason.is_empty() {
            String::new()
        } else {
            format!(": {reason}")
        };
        let text = format!("job {} {state}{behind}", event.job);
        let mut message = Self::new(when, time_ms, &event.job, &text);
        message.json["state"] = state.as_str().into();
        Some(message)
    }
}

impl Hook {
    /// What people are shown of it: the rest of an address or a command may be a secret.
    pub(super) fn label(&self) -> String {
        let words = WHENS.iter().filter(|(_, when)| self.whens.contains(when));
        let words: Vec<&str> = words.map(|(word, _)| *word).collect();
        let parts: Vec<&str> = self.what.splitn(4, '/').collect();
        let shown = match parts.as_slice() {
            [scheme @ ("http:" | "https:"), "", host, ..] => format!("{scheme}//{host}/..."),
            _ => self
                .what
                .split_whitespace()
                .take(1)
                .chain(["..."])
                .collect::<Vec<_>>()
                .join(" "),
        };
        format!("{}={shown}", words.join(","))
    }

    pub(super) fn wants(&self, message: &Message) -> bool {
        let is_end = message.when == When::JobFailed && self.whens.contains(&When::JobEnded);
        is_end || self.whens.contains(&message.when)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hook_says_when_and_what() {
        let hook: Hook = "job-failed,disk=curl -d x=1 http://a".parse().unwrap();
        assert_eq!(hook.what, "curl -d x=1 http://a");
        assert_eq!(hook.whens, [When::JobFailed, When::Disk]);
        for wrong in ["", "job-failed", "job-failed=", "jobs=true"] {
            let error = wrong.parse::<Hook>().unwrap_err();
            assert!(error.contains("worker-gone"), "{error}");
        }
    }

    #[test]
    fn who_wants_the_ends_of_jobs_hears_of_failures_too() {
        let event = |state: &str| {
            let text = format!(
                r#"{{"time":2.5,"job":"a","history":1,"event":"finished","state":"{state}","step":1,"steps_run":1,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{{}},"goodput":1,"wall_s":1,"reason":"NaN","path":""}}"#
            );
            Message::of(&serde_json::from_str(&text).unwrap()).unwrap()
        };
        let hook = |text: &str| text.parse::<Hook>().unwrap();
        let (failed, completed) = (event("failed"), event("completed"));
        assert!(hook("job-ended=x").wants(&failed) && hook("job-ended=x").wants(&completed));
        assert!(hook("job-failed=x").wants(&failed) && !hook("job-failed=x").wants(&completed));
        assert_eq!(failed.json["text"], "job a failed: NaN");
        assert_eq!(failed.json["id"], "job-failed/a/2500");
    }

    #[test]
    fn what_may_be_a_secret_is_not_shown() {
        let label = |text: &str| text.parse::<Hook>().unwrap().label();
        assert_eq!(
            label("job-failed=https://a.b/T0/key"),
            "job-failed=https://a.b/..."
        );
        assert_eq!(
            label("disk,job-ended=curl -u me:key x"),
            "job-ended,disk=curl ..."
        );
    }
}
