//! The results of a check, as text or JSON.

use std::process::ExitCode;

use muster_cluster::text::format_count;
use serde::Serialize;

use crate::render::output::print_lines;
use crate::step_values::Value;

/// The results so far. Unless JSON is requested, each scenario is printed when it is added.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    #[serde(skip)]
    is_json: bool,
    passed: bool,
    pub(super) steps: u64,
    pub(super) shards: u32,
    scenarios: Vec<Entry>,
    /// Differences that are expected, or that did not affect training.
    pub(super) notes: Vec<String>,
    /// Muster's warnings during the undisturbed run.
    pub(super) warnings: Vec<String>,
    pub(super) not_covered: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Entry {
    name: Scenario,
    description: String,
    #[serde(flatten)]
    verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Scenario {
    Undisturbed,
    /// A second undisturbed run, which is needed only if another run differs.
    Repeat,
    Ranks,
    Kills,
    Resume,
    OneShard,
    /// With `--adapt`, the command as it runs without Muster's adapters.
    Stock,
}

#[derive(Debug, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(super) enum Verdict {
    Passed,
    Failed(Problem),
    Skipped { reason: String },
}

/// The first difference of a run.
#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) step: u64,
    pub(super) message: String,
    /// The value that differs, or `None` if the run failed or ended at another step.
    pub(super) value: Option<Value>,
    pub(super) cause: String,
    /// The script's variables that differed by then.
    pub(super) variables: Vec<Value>,
}

impl Verdict {
    pub(super) fn skipped(reason: impl Into<String>) -> Self {
        Self::Skipped {
            reason: reason.into(),
        }
    }
}

impl Report {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            is_json,
            passed: true,
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, name: Scenario, description: String, verdict: Verdict) {
        self.passed &= !matches!(verdict, Verdict::Failed(_));
        let entry = Entry {
            name,
            description,
            verdict,
        };
        if !self.is_json {
            print_lines(entry.lines());
        }
        self.scenarios.push(entry);
    }

    pub(super) fn has_failed(&self, name: Scenario) -> bool {
        let mut entries = self.scenarios.iter();
        entries.any(|entry| entry.name == name && matches!(entry.verdict, Verdict::Failed(_)))
    }

    /// Prints the rest of the report, and returns the command's exit code.
    pub(super) fn finish(self) -> ExitCode {
        if self.is_json {
            print_lines([serde_json::json!(self).to_string()]);
        } else {
            for (label, texts) in [
                ("warning", &self.warnings),
                ("note", &self.notes),
                ("not covered", &self.not_covered),
            ] {
                print_lines(texts.iter().map(|text| format!("{label}: {text}")));
            }
            let is_skipped = |entry: &Entry| matches!(entry.verdict, Verdict::Skipped { .. });
            let caveat = if self.scenarios.iter().any(is_skipped) {
                ", but some comparisons were skipped"
            } else {
                ""
            };
            print_lines([if self.passed {
                format!(
                    "passed: no problem found in {}{caveat}",
                    format_count(self.steps, "step")
                )
            } else {
                format!("failed: {}", self.summarize_failures())
            }]);
        }
        ExitCode::from(u8::from(!self.passed))
    }

    pub(super) fn summarize_failures(&self) -> &'static str {
        let mut names = self.scenarios.iter().map(|entry| entry.name);
        let has_other = names.any(|name| name != Scenario::Stock && self.has_failed(name));
        if !self.has_failed(Scenario::Stock) {
            "the program's results depend on how it is run"
        } else if has_other {
            "the program's results depend on how it is run, and differ from the stock command's"
        } else {
            "with --adapt, the program trains differently from the stock command"
        }
    }
}

impl Entry {
    fn lines(&self) -> Vec<String> {
        let description = &self.description;
        let problem = match &self.verdict {
            Verdict::Passed => return vec![format!("ok       {description}")],
            Verdict::Skipped { reason } => {
                return vec![format!("skipped  {description}: {reason}")];
            }
            Verdict::Failed(problem) => problem,
        };
        let time = |prefix: &str, step: u64| match step {
            0 => "at the start".to_owned(),
            _ => format!("{prefix}step {step}"),
        };
        let mut lines = vec![
            format!("FAILED   {description}"),
            format!("         {}: {}", time("", problem.step), problem.message),
        ];
        for value in &problem.variables {
            lines.push(format!(
                "         {}, {}",
                time("after ", value.step),
                value.describe()
            ));
        }
        lines.push(format!("         likely cause: {}", problem.cause));
        lines
    }
}
