//! Commands for monitoring jobs and analyzing their logs and metrics.

pub(crate) mod compare;
mod curve_poller;
pub(crate) mod dashboard;
pub(crate) mod logs;
pub(crate) mod metrics;
pub(crate) mod plot;
pub(crate) mod runs;
pub(crate) mod stacks;
pub(crate) mod top;
pub(crate) mod usage;
