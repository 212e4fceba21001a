//! [`ImagePreprocessing`], which converts an image file to a model's input.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::decode::decode;
use super::image::Image;
use super::resize;
use super::rules::ImageRules;
use crate::error::DataError;

/// The maximum height and width of a sample.
pub(super) const MAX_SIDE: usize = 2048;

/// The divisor that converts a pixel value to a feature.
pub(super) const PIXEL_SCALE: f32 = 255.0;

/// The settings that convert an image to a sample. A job stores them in `data.reading`, and a
/// trained model in its card.
///
/// An image is turned upright, composited on the background, converted to the number of channels,
/// scaled to cover the shape, and cropped around its center. Features are pixel values divided by
/// 255.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePreprocessing {
    /// The shape of a sample, as `[channels, height, width]`.
    pub shape: [usize; 3],
    /// The gray level behind transparent pixels.
    pub background: u8,
    /// The 16-bit values that become black and white. Without them, the upper 8 bits are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<[u16; 2]>,
    /// The rules for listing and splitting a folder.
    #[serde(default, skip_serializing_if = "ImageRules::is_v1")]
    pub rules: ImageRules,
}

impl ImagePreprocessing {
    /// Creates the preprocessing for a shape, with a white background.
    #[must_use]
    pub fn new(shape: [usize; 3]) -> Self {
        Self {
            shape,
            background: u8::MAX,
            range: None,
            rules: ImageRules::V1,
        }
    }

    /// Parses the `data.reading` of a job. Returns `None` unless it is valid for an image folder.
    #[must_use]
    pub fn from_parse_settings(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(Self::is_valid)
    }

    /// Returns the rules in the `data.reading` of a job.
    pub(crate) fn rules_of(text: &str) -> ImageRules {
        Self::from_parse_settings(text).map_or(ImageRules::V1, |settings| settings.rules)
    }

    /// Whether the shape has 1 or 3 channels and a supported size, and the range is not empty.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let [channels, sides @ ..] = self.shape;
        matches!(channels, 1 | 3)
            && sides.iter().all(|side| (1..=MAX_SIDE).contains(side))
            && self.range.is_none_or(|[black, white]| black < white)
    }

    /// Returns the number of values in one sample.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.shape.iter().product()
    }

    /// Reads an image file, and returns the sample's pixel values.
    pub(super) fn load(&self, path: &Path) -> Result<Vec<u8>, DataError> {
        let [channels, height, width] = self.shape;
        let mut image = decode(path, self.background, self.range)?;
        if image.channels > channels {
            image = to_gray(&image);
        }
        Ok(resize::fit(&image, height, width).repeat(channels / image.channels))
    }
}

/// Converts RGB to luma with the weights of ITU-R BT.601.
pub(super) fn luma(color: [u8; 3]) -> u8 {
    let [red, green, blue] = color.map(u32::from);
    ((19_595 * red + 38_470 * green + 7_471 * blue + (1 << 15)) >> 16) as u8
}

fn to_gray(image: &Image) -> Image {
    Image {
        channels: 1,
        pixels: image
            .pixels
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(luma)
            .collect(),
        ..*image
    }
}

/// Converts pixel values to features.
pub(super) fn append_features(pixels: &[u8], features: &mut Vec<f32>) {
    features.extend(pixels.iter().map(|&pixel| f32::from(pixel) / PIXEL_SCALE));
}
