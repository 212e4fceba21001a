//! Pads the messages of the `Exec` service. The HTTP/2 library closes a connection that has too many
//! small unread frames, long before flow control would stop their sender. A command that prints
//! short lines to a slow reader would reach that limit.

use crate::v1;

/// The size from which a frame does not count as small.
const MIN_MESSAGE_BYTES: usize = 256;

impl From<v1::exec_input::Input> for v1::ExecInput {
    fn from(input: v1::exec_input::Input) -> Self {
        Self {
            padding: vec![0; MIN_MESSAGE_BYTES.saturating_sub(input.encoded_len())],
            input: Some(input),
        }
    }
}

impl From<v1::exec_output::Output> for v1::ExecOutput {
    fn from(output: v1::exec_output::Output) -> Self {
        Self {
            padding: vec![0; MIN_MESSAGE_BYTES.saturating_sub(output.encoded_len())],
            output: Some(output),
        }
    }
}
