//! Prints the notices of `muster-runs` and `muster-local`.

use std::sync::{LazyLock, Mutex, PoisonError};

use muster_proto::v1;
use muster_runs::branch::abandoned;
use muster_runs::notice::Notice;
use serde_json::json;

use super::output::{
    eprint_line, has_cursor_control, print_lines, print_prompt, print_transient, print_verbatim,
    terminal_width,
};
use super::status_bar::StatusBar;

/// The time for which a program's own progress bar takes the place of the run's.
const OWN_BAR_LIFETIME_S: f64 = 5.0;

/// The bar of this process's local run, if it has one.
static RUN_BAR: Mutex<Option<StatusBar>> = Mutex::new(None);

/// Makes the notices of a run appear above its bar, until the value is dropped.
pub(crate) struct AboveBar(());

impl AboveBar {
    pub(crate) fn new(bar: StatusBar) -> Self {
        set_run_bar(Some(bar));
        Self(())
    }
}

impl Drop for AboveBar {
    fn drop(&mut self) {
        set_run_bar(None);
    }
}

fn set_run_bar(bar: Option<StatusBar>) {
    // The previous bar is dropped without the lock, because that draws on the terminal.
    let _previous = std::mem::replace(
        &mut *RUN_BAR.lock().unwrap_or_else(PoisonError::into_inner),
        bar,
    );
}

fn run_bar() -> StatusBar {
    let bar = RUN_BAR.lock().unwrap_or_else(PoisonError::into_inner);
    bar.clone().unwrap_or_default()
}

pub(crate) fn print(notice: Notice<'_>) {
    static SHOWS_PROGRESS: LazyLock<bool> =
        LazyLock::new(|| has_cursor_control() && terminal_width().is_some());
    match notice {
        Notice::Status(text) => eprint_line(text),
        Notice::Note(text) => eprint_line(&format!("note: {text}")),
        Notice::Warning(kind, text) => eprint_line(&kind.line(text)),
        Notice::RunWarning(kind, text) => run_bar().suspend(|| eprint_line(&kind.line(text))),
        Notice::ProgramLine(text) => run_bar().suspend(|| {
            print_verbatim([text.to_owned()]);
        }),
        Notice::ProgramBar { text, time_s } => {
            run_bar().hide_until(time_s + OWN_BAR_LIFETIME_S);
            print_transient(text);
        }
        Notice::ProgramPrompt { text, time_s } => {
            run_bar().hide_until(time_s);
            print_prompt(text);
        }
        Notice::ReplayProgress { step, last_step } => {
            if *SHOWS_PROGRESS {
                print_transient(&format!("step {step}/{last_step}"));
            }
        }
        Notice::DebuggerStarts => {
            // This erases the progress line.
            print_lines([]);
        }
        Notice::Branched {
            job,
            branch,
            abandoned,
            is_json,
        } => print_branch(job, branch, abandoned, is_json),
    }
}

fn print_branch(job: &str, branch: &v1::Branch, abandoned: &[v1::Manifest], is_json: bool) {
    let v1::Branch {
        parent,
        step,
        from_step,
        ..
    } = branch;
    if is_json {
        let result = json!({
            "event": if parent.is_empty() { "rewound" } else { "forked" },
            "job": job,
            "parent": (!parent.is_empty()).then_some(parent),
            "step": step,
            "from_step": from_step,
            "abandoned": abandoned.iter().map(abandoned::to_json).collect::<Vec<_>>(),
        });
        print_lines([result.to_string()]);
        return;
    }
    let mut line = match parent.as_str() {
        "" => format!("job {job} is rewound to step {step}"),
        _ => format!("job {job} is forked from job {parent} at step {step}"),
    };
    if from_step < step {
        line += &format!("; it first recomputes steps {} to {step}", from_step + 1);
    }
    print_lines([line].into_iter().chain(abandoned::lines(abandoned)));
}
