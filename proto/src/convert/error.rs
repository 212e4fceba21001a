//! The error that all conversions from messages return.

/// An error for a message that is malformed or incomplete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadMessage {
    /// The bytes are not a valid protobuf message.
    #[error("cannot decode the message with this version of the protocol: {0}")]
    Undecodable(String),
    /// A required field is missing.
    #[error("the message is missing its {0}")]
    Missing(&'static str),
    /// A field has an invalid value.
    #[error("invalid {what} in the message: {why}")]
    Invalid {
        /// The name of the field.
        what: &'static str,
        /// The reason, including the value that was found.
        why: String,
    },
}

pub(super) fn invalid(what: &'static str, why: String) -> BadMessage {
    BadMessage::Invalid { what, why }
}
