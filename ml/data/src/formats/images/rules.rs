//! The versions of the rules for reading an image folder.

use serde::{Deserialize, Serialize};

/// The rules that `data.parser_version` selects for an image folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageRules {
    /// Parser versions 1 and 2.
    #[default]
    V1,
    /// Also lists WebP and BMP files, chooses the background and the range of 16-bit values, and
    /// keeps identical images on one side of the split.
    V3,
}

impl ImageRules {
    pub(super) fn is_v1(&self) -> bool {
        *self == Self::V1
    }

    pub(super) fn is_v3(&self) -> bool {
        *self == Self::V3
    }
}
