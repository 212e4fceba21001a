//! Decodes image files to 8-bit gray or RGB pixels, with one module per file type. No other module
//! uses the decoder crates.
//!
//! The decoders' versions are pinned and the JPEG decoders' SIMD code is disabled, so a file gives
//! the same pixels on every machine.

mod bmp;
mod jpeg;
mod png;
mod webp;

use std::fs;
use std::path::Path;

use super::image::{Header, Image, damaged};
use crate::error::DataError;
use crate::panics::catch_panic;

/// The maximum size of an image file.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// The type of a file in an image folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileType {
    Png,
    Jpeg,
    WebP,
    Bmp,
    /// An image type that cannot be decoded, with its name.
    Unsupported(&'static str),
    NotAnImage,
}

impl FileType {
    /// The number of bytes that identify a type.
    pub(super) const HEAD_BYTES: u64 = 18;

    /// Detects the type from a file's first bytes.
    pub(super) fn detect(head: &[u8]) -> Self {
        match head {
            [0x89, b'P', b'N', b'G', ..] => Self::Png,
            [0xff, 0xd8, 0xff, ..] => Self::Jpeg,
            [b'R', b'I', b'F', b'F', ..] if head.get(8..12) == Some(b"WEBP") => Self::WebP,
            // Text can start with "BM" too, so also check the size of the header.
            [b'B', b'M', ..] if matches!(head.get(14..18), Some([12..=124, 0, 0, 0])) => Self::Bmp,
            [b'G', b'I', b'F', b'8', ..] => Self::Unsupported("GIF"),
            [b'I', b'I', 42, 0, ..] | [b'M', b'M', 0, 42, ..] => Self::Unsupported("TIFF"),
            _ if matches!(head.get(4..11), Some(b"ftyphei" | b"ftypmif" | b"ftypavi")) => {
                Self::Unsupported("HEIF or AVIF")
            }
            _ => Self::NotAnImage,
        }
    }
}

/// Reads an image's header, and checks its size. Also returns the digest of the file.
pub(super) fn read_header(path: &Path) -> Result<(Header, blake3::Hash), DataError> {
    with_file(path, |bytes| {
        let header = match FileType::detect(bytes) {
            FileType::Png => png::header(bytes),
            FileType::Jpeg => jpeg::header(bytes),
            FileType::WebP => webp::header(bytes),
            FileType::Bmp => bmp::header(bytes),
            _ => Err(describe_other_file(bytes)),
        };
        Ok((header?, blake3::hash(bytes)))
    })
}

/// Decodes an image and turns it upright. `range` holds the 16-bit values of black and white.
pub(super) fn decode_with_alpha(path: &Path, range: Option<[u16; 2]>) -> Result<Image, DataError> {
    with_file(path, |bytes| match FileType::detect(bytes) {
        FileType::Png => png::decode(bytes, range),
        FileType::Jpeg => jpeg::decode(bytes),
        FileType::WebP => webp::decode(bytes),
        FileType::Bmp => bmp::decode(bytes),
        _ => Err(describe_other_file(bytes)),
    })
}

/// Like [`decode_with_alpha`], but transparent pixels show the gray level `background`.
pub(super) fn decode(
    path: &Path,
    background: u8,
    range: Option<[u16; 2]>,
) -> Result<Image, DataError> {
    let mut image = decode_with_alpha(path, range)?;
    if matches!(image.channels, 2 | 4) {
        image.channels -= 1;
        remove_alpha(&mut image.pixels, image.channels, background);
    }
    Ok(image)
}

/// Returns the color values of a 16-bit image. There is at least one.
pub(super) fn decode_16_bit(path: &Path) -> Result<Vec<u16>, DataError> {
    with_file(path, png::color_values)
}

/// Reads an image file and runs a decoder on it.
fn with_file<T>(
    path: &Path,
    decoder: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, DataError> {
    let io_error = |error| DataError::io(path, error);
    let num_bytes = fs::metadata(path).map_err(io_error)?.len();
    let result = if num_bytes > MAX_FILE_BYTES {
        Err(format!(
            "the file has {} MiB, but the limit is {} MiB; scale the image down, or remove it",
            num_bytes.div_ceil(1 << 20),
            MAX_FILE_BYTES >> 20
        ))
    } else {
        let bytes = fs::read(path).map_err(io_error)?;
        catch_panic(|| decoder(&bytes)).unwrap_or_else(|| Err(damaged("the decoder failed")))
    };
    result.map_err(|problem| DataError::unsuitable(path, problem))
}

fn describe_other_file(bytes: &[u8]) -> String {
    match FileType::detect(bytes) {
        FileType::Unsupported(name) => {
            format!("this is a {name} image; convert it to PNG or JPEG, or remove it")
        }
        _ if bytes.is_empty() => damaged("the file is empty"),
        _ => {
            "this is not a PNG, JPEG, WebP or BMP image; replace the file, or remove it".to_owned()
        }
    }
}

/// Composites pixels of `channels` colors and an alpha value on a background, in place.
fn remove_alpha(pixels: &mut Vec<u8>, channels: usize, background: u8) {
    let num_pixels = pixels.len() / (channels + 1);
    for pixel in 0..num_pixels {
        let start = pixel * (channels + 1);
        let alpha = u32::from(pixels[start + channels]);
        let behind = u32::from(background) * (255 - alpha);
        for channel in 0..channels {
            let value = u32::from(pixels[start + channel]) * alpha + behind;
            pixels[pixel * channels + channel] = ((value + 127) / 255) as u8;
        }
    }
    pixels.truncate(num_pixels * channels);
}
