//! Terminal output: tables, plots and progress reports.

mod gpu_use;
pub(crate) mod notices;
pub(crate) mod output;
pub(crate) mod plot;
pub(crate) mod queue;
pub(crate) mod report;
pub(crate) mod resources;
mod revisions;
pub(crate) mod run_table;
pub(crate) mod show;
pub(crate) mod status_bar;
pub(crate) mod stored_outputs;
pub(crate) mod usage;
