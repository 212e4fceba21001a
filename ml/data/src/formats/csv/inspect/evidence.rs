//! The results of the first pass over a table, which all later decisions share.

use std::path::Path;

use muster_tables::Declarations;

use super::columns::Table;
use super::dialect::Dialect;
use super::label::Candidates;
use super::leaks::Sample;
use crate::formats::csv::options::Options;

/// The evidence from which a table's objective and time axis are chosen.
pub(super) struct Evidence<'a> {
    pub(super) path: &'a Path,
    pub(super) dialect: &'a Dialect,
    pub(super) table: &'a Table,
    pub(super) declared: &'a Declarations,
    pub(super) sample: &'a Sample,
    pub(super) candidates: &'a Candidates,
    pub(super) options: &'a Options<'a>,
}
