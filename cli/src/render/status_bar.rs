//! The progress bar of a run, which stays below its messages and its program's output.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// A handle to the bar. The default one draws nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusBar(Option<Arc<Mutex<State>>>);

#[derive(Debug, Default)]
struct State {
    /// `None` while the bar is hidden.
    bar: Option<ProgressBar>,
    /// The Unix time up to which steps do not make the bar appear.
    hidden_until_s: f64,
}

impl StatusBar {
    /// Creates a bar on standard error, which must be a terminal.
    pub(crate) fn on_terminal() -> Self {
        Self(Some(Arc::default()))
    }

    /// Shows a text in place of the bar.
    pub(crate) fn show_text(&self, text: String) {
        if let Some(mut state) = self.state() {
            state.bar_with("{wide_msg}").set_message(text);
        }
    }

    /// Shows the progress as of the Unix time `time_s`. `total` is 0 if it is unknown.
    pub(crate) fn show_progress(&self, time_s: f64, step: u64, total: u64, text: String) {
        let Some(mut state) = self.state().filter(|it| it.hidden_until_s < time_s) else {
            return;
        };
        let bar = state.bar_with(match total {
            0 => "step {pos}  {msg}",
            // The bar fills the width that the message does not use.
            _ => "{wide_bar} {pos}/{len}  {msg}",
        });
        bar.update(|progress| {
            progress.set_len(total);
            progress.set_pos(step);
        });
        bar.set_message(text);
    }

    /// Erases the bar until there is progress after the Unix time `time_s`.
    pub(crate) fn hide_until(&self, time_s: f64) {
        if let Some(mut state) = self.state() {
            state.hidden_until_s = state.hidden_until_s.max(time_s);
            if let Some(bar) = state.bar.take() {
                bar.finish_and_clear();
            }
        }
    }

    /// Erases the bar while `print` writes complete lines.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        let state = self.state();
        match state.as_ref().and_then(|state| state.bar.as_ref()) {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    fn state(&self) -> Option<MutexGuard<'_, State>> {
        Some(
            self.0
                .as_ref()?
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }
}

impl State {
    fn bar_with(&mut self, template: &str) -> &ProgressBar {
        let create = || ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        let bar = self.bar.get_or_insert_with(create);
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        bar
    }
}
