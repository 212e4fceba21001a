//! Chooses the version of the rules by which a job's table or images are read.
//!
//! The default is set here, and becomes part of the submission. The schema must not have it,
//! because coordinators resolve the submissions in their logs again.

use muster_cluster::job::{JobDraft, Table};
use muster_data::DataHints;
use muster_data::formats::csv::ParserVersion;
use muster_inference::ModelCard;
use muster_trainer::keys::data::PARSER_VERSION;
use muster_trainer::warning;

/// The version that a new job gets.
pub(crate) const CURRENT: u8 = ParserVersion::LATEST as u8;

/// A job that sets a lower version gets a warning.
const OLDEST_RECOMMENDED: u8 = ParserVersion::V5 as u8;

/// The origin of a job's parser version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parser {
    /// The job sets it, or has data to which no version applies.
    Fixed,
    /// It is that of the model in `model.from`, whose inputs depend on it.
    Inherited,
    Default,
}

impl Parser {
    /// Returns the origin for a built-in model. `written` has no inherited keys.
    pub(crate) fn of(written: &JobDraft, hints: &DataHints, saved: Option<&ModelCard>) -> Self {
        let has_same_format = |card: &ModelCard| {
            if hints.format.is_images() {
                card.images.is_some()
            } else {
                card.inputs.is_some()
            }
        };
        if hints.format.is_tokens() || written.value(PARSER_VERSION).is_some() {
            Self::Fixed
        } else if saved.is_some_and(has_same_format) {
            Self::Inherited
        } else {
            Self::Default
        }
    }

    /// Returns a notice for a job with these settings, if it sets or inherits an earlier version.
    pub(crate) fn notice(self, table: &Table) -> Option<String> {
        let version = version(table);
        match self {
            Self::Inherited if version < CURRENT => Some(format!(
                "note: the data is read with parser version {version}, like that of the model in \
                 model.from; for the later corrections, set {PARSER_VERSION} = {CURRENT}"
            )),
            Self::Fixed if table.get(PARSER_VERSION).is_some() && version < OLDEST_RECOMMENDED => {
                Some(warning!(
                    Accepted,
                    "{PARSER_VERSION} = {version} misreads some data, and is meant only for \
                     continuing a job or a model that has it; otherwise set it to {CURRENT}, and \
                     pass --fresh if the job has started"
                ))
            }
            _ => None,
        }
    }
}

/// Returns the version of a job with these settings.
pub(crate) fn version(table: &Table) -> u8 {
    let version = table.value(PARSER_VERSION);
    version.unwrap_or(ParserVersion::default() as u8)
}

pub(crate) fn is_current(table: &Table) -> bool {
    version(table) >= CURRENT
}
