//! The actions of a scenario: commands of users and admins, and disasters.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// The job resumes, and trains until it is stopped.
    Resume,
    /// The job starts over, and trains until it is stopped.
    Fresh,
    /// The job resumes, and completes.
    Finish,
}

/// Whether the workers go down together with the coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workers {
    KeepRunning,
    LosePower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A user submits a job with this name. If the name is another user's, that user does.
    Submit(&'static str, &'static str, Mode),
    SubmitScript,
    /// Rewinds job `a` to its last checkpoint but one, if it has one.
    Rewind,
    /// Forks job `b` from that checkpoint, if the name is free.
    Fork,
    /// Cancels the jobs that train.
    Stop,
    /// Lets retention remove the finished jobs.
    Retain,
    /// Lets retention remove the finished jobs together with their files.
    Purge,
    /// Trains the unnamed job of a project. All projects start with the same files.
    Train(&'static str, Trainer, Goal),
    Edit(&'static str, Trainer, Part),
    /// Runs an unnamed array from a project, with an argument that is new in that project.
    SubmitArray(&'static str),
    /// Runs `muster check` on a project's script, which changes and deletes files.
    Check(&'static str),
    /// Deletes a job, possibly while a worker is offline.
    Remove(&'static str, Option<&'static str>),
    BackUp,
    Restore(Workers),
    Snapshot,
    RollBack(Workers),
    /// Founds a new group at the same addresses.
    Rebuild,
    Reinstall(&'static str),
    PowerLoss(&'static str),
    /// Shifts the coordinators' clocks by this many seconds, and then corrects them.
    ClockJump(i64),
}

/// The kind of job that a project trains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trainer {
    /// A built-in model, from a job file without a name.
    Model,
    /// A program that uses `muster.Run`, from a command without a name. It needs PyTorch.
    Program,
}

/// The step to which a project trains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// The job is cancelled before it completes.
    Interrupt,
    /// It completes a few steps after the project's highest step so far.
    Extend,
    /// It completes at that step, so usually no step is left to train.
    Repeat,
}

/// The part of a project that an edit changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// The program's loss, or the model's learning rate.
    Training,
    /// The code after the program's loop, or a comment in the model's job file.
    Export,
}
