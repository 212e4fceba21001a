//! The error that all conversions from messages return.

/// A message that is not one of ours, or lacks what it must have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadMessage {
    /// The bytes are no message.
    #[error("the bytes are no message of this version: {0}")]
    Undecodable(String),
    /// A field is missing.
    #[error("the message has no {0}")]
    Missing(&'static str),
    /// A field makes no sense.
    #[error("the message's {what} makes no sense: {why}")]
    Senseless {
        /// The name of the field.
        what: &'static str,
        /// The reason, with the value that was found.
        why: String,
    },
}

pub(super) fn nonsense(what: &'static str, why: String) -> BadMessage {
    BadMessage::Senseless { what, why }
}
