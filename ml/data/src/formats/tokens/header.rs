//! Parses token file headers: NumPy's `.npy` format and the llm.c format.

use super::settings::TokenType;

/// An llm.c file starts with this magic number, a version and the token count. The header consists
/// of 256 four-byte integers.
const LLM_C_MAGIC: u32 = 20_240_520;
/// The length of llm.c's header, in bytes.
const LLM_C_HEADER_BYTES: usize = 1024;

/// A header that describes the token ids after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The header's length, in bytes.
    pub(super) length: usize,
    pub(super) token_type: TokenType,
    /// The name of the file type, for messages.
    pub(super) format_name: &'static str,
}

impl Header {
    /// Parses the header at the start of a file, if it has a supported one.
    pub(super) fn parse(head: &[u8]) -> Option<Self> {
        Self::parse_numpy(head).or_else(|| Self::parse_llm_c(head))
    }

    fn parse_llm_c(head: &[u8]) -> Option<Self> {
        let word = |index: usize| Some(u32::from_le_bytes(*head.get(4 * index..)?.first_chunk()?));
        if word(0)? != LLM_C_MAGIC {
            return None;
        }
        let token_type = match word(1)? {
            // GPT-2's tokens.
            1 => TokenType::U16,
            // Llama 3's tokens.
            7 => TokenType::U32,
            _ => return None,
        };
        Some(Self {
            length: LLM_C_HEADER_BYTES,
            token_type,
            format_name: "an llm.c",
        })
    }

    fn parse_numpy(head: &[u8]) -> Option<Self> {
        let rest = head.strip_prefix(b"\x93NUMPY")?;
        let (size, start) = match rest {
            [1, _, low, high, ..] => (usize::from(u16::from_le_bytes([*low, *high])), 10),
            [2 | 3, _, a, b, c, d, ..] => (u32::from_le_bytes([*a, *b, *c, *d]) as usize, 12),
            _ => return None,
        };
        let text = std::str::from_utf8(head.get(start..start + size)?).ok()?;
        if text.contains("'fortran_order': True") {
            // Column-major arrays are not supported.
            return None;
        }
        // Structured arrays, whose `descr` is a list, are not supported.
        let (_, name) = text.split_once("'descr': '")?;
        let token_type = match name.split_once('\'')?.0 {
            "<u2" => TokenType::U16,
            "<u4" => TokenType::U32,
            "<i4" => TokenType::I32,
            // Token ids are far too small for the sign to matter.
            "<i8" | "<u8" => TokenType::I64,
            _ => return None,
        };
        Some(Self {
            length: start + size,
            token_type,
            format_name: "a NumPy array",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_give_the_data_offset_and_token_type() {
        let mut npy = b"\x93NUMPY\x01\0\x76\0".to_vec();
        let dict = "{'descr': '<i4', 'fortran_order': False, 'shape': (3,), }";
        npy.extend(format!("{dict:<117}\n").into_bytes());
        let header = Header::parse(&npy).expect("an array");
        assert_eq!((header.length, header.token_type), (128, TokenType::I32));

        let structured =
            "{'descr': [('id', '<u2'), ('at', '<i4')], 'fortran_order': False, 'shape': (3,), }";
        let mut npy = b"\x93NUMPY\x01\0\x76\0".to_vec();
        npy.extend(format!("{structured:<117}\n").into_bytes());
        assert_eq!(Header::parse(&npy), None);

        let column_major = "{'descr': '<i4', 'fortran_order': True, 'shape': (3, 2), }";
        let mut npy = b"\x93NUMPY\x01\0\x76\0".to_vec();
        npy.extend(format!("{column_major:<117}\n").into_bytes());
        assert_eq!(Header::parse(&npy), None);

        let mut llm_c = vec![0; LLM_C_HEADER_BYTES];
        llm_c[..4].copy_from_slice(&LLM_C_MAGIC.to_le_bytes());
        llm_c[4] = 1;
        let header = Header::parse(&llm_c).expect("an llm.c header");
        assert_eq!((header.length, header.token_type), (1024, TokenType::U16));

        assert_eq!(Header::parse(&[7; 2048]), None);
        assert_eq!(Header::parse(b"\x93NUM"), None);
    }
}
