//! [`ImagePreprocessing`], which converts an image file to a model's input.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::decode::{Image, decode};
use super::resize;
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
}

impl ImagePreprocessing {
    /// Creates the preprocessing for a shape, with a white background.
    #[must_use]
    pub fn new(shape: [usize; 3]) -> Self {
        Self {
            shape,
            background: u8::MAX,
        }
    }

    /// Parses the `data.reading` of a job. Returns `None` unless it is valid for an image folder.
    #[must_use]
    pub fn from_parse_settings(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(Self::is_valid)
    }

    /// Whether the shape has 1 or 3 channels and a supported size.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let [channels, sides @ ..] = self.shape;
        matches!(channels, 1 | 3) && sides.iter().all(|side| (1..=MAX_SIDE).contains(side))
    }

    /// Returns the number of values in one sample.
    #[must_use]
    pub fn num_features(&self) -> usize {
        self.shape.iter().product()
    }

    /// Reads an image file, and returns the sample's pixel values.
    pub(super) fn load(&self, path: &Path) -> Result<Vec<u8>, DataError> {
        let [channels, height, width] = self.shape;
        let mut image = decode(path, self.background)?;
        if image.channels > channels {
            image = to_gray(&image);
        }
        Ok(resize::fit(&image, height, width).repeat(channels / image.channels))
    }
}

/// Converts RGB to luma with the weights of ITU-R BT.601.
fn to_gray(image: &Image) -> Image {
    let luma = |color: &[u8; 3]| {
        let [red, green, blue] = color.map(u32::from);
        ((19_595 * red + 38_470 * green + 7_471 * blue + (1 << 15)) >> 16) as u8
    };
    Image {
        channels: 1,
        pixels: image.pixels.as_chunks().0.iter().map(luma).collect(),
        ..*image
    }
}

/// Converts pixel values to features.
pub(super) fn append_features(pixels: &[u8], features: &mut Vec<f32>) {
    features.extend(pixels.iter().map(|&pixel| f32::from(pixel) / PIXEL_SCALE));
}
