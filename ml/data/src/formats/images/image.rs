//! A decoded image and its header, and the checks that all decoders share.

use std::fmt::Display;

/// The maximum number of pixels in an image. Decoding one of this size takes a few hundred MB.
const MAX_PIXELS: usize = 64_000_000;
/// The maximum width and height, which is also the limit of the JPEG format.
pub(super) const MAX_SIDE: usize = 65_535;

/// The properties of an image that are known without decoding its pixels.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// The height and width of the upright image.
    pub(super) size: [usize; 2],
    pub(super) is_gray: bool,
    pub(super) has_alpha: bool,
    pub(super) is_16_bit: bool,
}

/// A gray or RGB image. With 2 or 4 channels, the last one is alpha.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) channels: usize,
    pub(super) height: usize,
    pub(super) width: usize,
    /// The values, as `[height, width, channels]`.
    pub(super) pixels: Vec<u8>,
}

pub(super) fn damaged(reason: impl Display) -> String {
    let reason = reason.to_string();
    format!(
        "the image is damaged ({}); replace the file, or remove it",
        reason.trim().trim_matches('"').trim_end_matches('.')
    )
}

pub(super) fn check_size(width: usize, height: usize) -> Result<(), String> {
    if width == 0 || height == 0 {
        return Err(damaged("it has no pixels"));
    }
    if width.max(height) > MAX_SIDE || width * height > MAX_PIXELS {
        return Err(format!(
            "the image has {width}x{height} pixels, but the limit is {} megapixels and {MAX_SIDE} \
             pixels per side; scale it down, or remove it",
            MAX_PIXELS / 1_000_000
        ));
    }
    Ok(())
}
