//! The integer types of token ids, and the `data.reading` of a token file.

use serde::{Deserialize, Serialize};

/// The type of tokens' ids in a file, little-endian.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenType {
    /// Two bytes.
    #[default]
    U16,
    /// Four bytes.
    U32,
    /// Four bytes with a sign.
    I32,
    /// Eight bytes with a sign.
    I64,
}

impl TokenType {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::U16, Self::U32, Self::I32, Self::I64];

    /// Its name in a job file.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::U16 => "u16",
            Self::U32 => "u32",
            Self::I32 => "i32",
            Self::I64 => "i64",
        }
    }

    /// Bytes of one id.
    #[must_use]
    pub fn width(self) -> usize {
        match self {
            Self::U16 => 2,
            Self::U32 | Self::I32 => 4,
            Self::I64 => 8,
        }
    }
}

/// How ids are written, where they are not the plain form: u16 without a header. The job carries it as text
/// (`data.reading`), and it is part of the job's identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Reading {
    /// The type of the ids; a header takes precedence.
    #[serde(skip_serializing_if = "is_u16")]
    pub(super) token_type: TokenType,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for it")]
fn is_u16(token_type: &TokenType) -> bool {
    *token_type == TokenType::U16
}

/// The id in `bytes`, which are as many as an id of this type has.
pub(super) fn read_id(token_type: TokenType, bytes: &[u8]) -> i64 {
    let mut whole = [0; 8];
    whole[..bytes.len()].copy_from_slice(bytes);
    let value = i64::from_le_bytes(whole);
    if token_type == TokenType::I32 {
        i64::from(value as i32)
    } else {
        value
    }
}
