//! The integer types of token ids, and the parse settings of a token file.

use serde::{Deserialize, Serialize};

/// The little-endian integer type of the token ids in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenType {
    /// Unsigned 16-bit.
    #[default]
    U16,
    /// Unsigned 32-bit.
    U32,
    /// Signed 32-bit.
    I32,
    /// Signed 64-bit.
    I64,
}

impl TokenType {
    /// All token types.
    pub const ALL: [Self; 4] = [Self::U16, Self::U32, Self::I32, Self::I64];

    /// Returns the name used in job files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::U16 => "u16",
            Self::U32 => "u32",
            Self::I32 => "i32",
            Self::I64 => "i64",
        }
    }

    /// Returns the size of one id in bytes.
    #[must_use]
    pub fn width(self) -> usize {
        match self {
            Self::U16 => 2,
            Self::U32 | Self::I32 => 4,
            Self::I64 => 8,
        }
    }
}

/// The parse settings of a token file. The default is u16 without a header. The job stores the
/// settings as a string in `data.reading`, and cannot resume if that string changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ParseSettings {
    /// The type of the ids; a header takes precedence.
    #[serde(skip_serializing_if = "is_u16")]
    pub(super) token_type: TokenType,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires a reference"
)]
fn is_u16(token_type: &TokenType) -> bool {
    *token_type == TokenType::U16
}

/// Decodes one id. The length of `bytes` must equal the type's width.
pub(super) fn read_id(token_type: TokenType, bytes: &[u8]) -> i64 {
    let mut padded = [0; 8];
    padded[..bytes.len()].copy_from_slice(bytes);
    let value = i64::from_le_bytes(padded);
    if token_type == TokenType::I32 {
        i64::from(value as i32)
    } else {
        value
    }
}
