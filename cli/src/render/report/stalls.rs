//! Describes the steps that take unusually long.

/// The duration from which a first step is reported like any other stall. Compiling a large model
/// takes minutes.
const MAX_WARM_UP_S: u64 = 600;

/// The state of a submission's first step, which often includes compilation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FirstStep {
    #[default]
    Running,
    ReportedSlow,
    Completed,
}

impl FirstStep {
    /// Returns the line for a stalled step. `stacks_command` prints the job's stacks.
    pub(super) fn describe_stall(
        &mut self,
        stalled_s: u64,
        reason: &str,
        stacks_command: &str,
    ) -> Option<String> {
        let activities = ["has been computing", "has been updating"];
        let is_working = activities.iter().any(|activity| reason.contains(activity));
        if *self == Self::Completed || !is_working || stalled_s >= MAX_WARM_UP_S {
            // A reason that names a rank's activity also has its duration.
            let duration = if reason.contains(" has been ") {
                String::new()
            } else {
                format!("no step for {stalled_s} s; ")
            };
            return Some(format!("{duration}{reason}; details: {stacks_command}"));
        }
        (std::mem::replace(self, Self::ReportedSlow) == Self::Running).then(|| {
            format!(
                "the first step is still running after {stalled_s} s; details: {stacks_command}"
            )
        })
    }
}
