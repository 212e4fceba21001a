//! Commands that submit, inspect and control the jobs of a cluster.

pub(crate) mod cancel;
mod change;
pub(crate) mod download;
pub(crate) mod du;
pub(crate) mod job;
pub(crate) mod ledger;
mod local_files;
pub(crate) mod ps;
pub(crate) mod rm;
pub(crate) mod scale;
pub(crate) mod show;
pub(crate) mod submit;
pub(crate) mod update;
pub(crate) mod wait;
