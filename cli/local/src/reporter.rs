//! The interface through which a local run reports its progress.

use muster_proto::event::Event;

/// The receiver of one run's events and messages.
pub trait Reporter: Send + Sync {
    /// Receives an event of the job, and its text in the event log.
    fn event(&mut self, event: &Event, json: &str);

    /// Receives a message about the run as a whole.
    fn message(&self, text: &str);

    /// Receives a description of what the run does until its next event.
    fn activity(&self, text: &str);

    /// Called if the program displays its own progress, and perhaps its validation metrics.
    fn hide_progress(&mut self, has_own_validation: bool);

    /// Called once the job has stopped. Its last event and further messages may follow.
    fn end_progress(&self);
}
