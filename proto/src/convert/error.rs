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
    #[error("invalid {field} in the message: {reason}")]
    Invalid {
        /// The name of the field.
        field: &'static str,
        /// The reason, including the value that was found.
        reason: String,
    },
}

pub(super) fn invalid(field: &'static str, reason: String) -> BadMessage {
    BadMessage::Invalid { field, reason }
}
