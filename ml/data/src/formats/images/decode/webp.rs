//! Decodes WebP files. An animation gives its first frame.

use std::io::Cursor;

use image_webp::WebPDecoder;

use crate::formats::images::image::{Header, Image, check_size, damaged};
use crate::formats::images::orientation::Orientation;

type Decoder<'a> = WebPDecoder<Cursor<&'a [u8]>>;

pub(super) fn header(bytes: &[u8]) -> Result<Header, String> {
    let (mut decoder, size) = open(bytes)?;
    Ok(Header {
        size: orientation(&mut decoder).upright_size(size),
        is_gray: false,
        has_alpha: decoder.has_alpha(),
        is_16_bit: false,
    })
}

pub(super) fn decode(bytes: &[u8]) -> Result<Image, String> {
    let (mut decoder, [height, width]) = open(bytes)?;
    let channels = if decoder.has_alpha() { 4 } else { 3 };
    let mut pixels = vec![0; height * width * channels];
    decoder.read_image(&mut pixels).map_err(damaged)?;
    Ok(orientation(&mut decoder).apply(Image {
        channels,
        height,
        width,
        pixels,
    }))
}

/// Returns a decoder, and the stored height and width.
fn open(bytes: &[u8]) -> Result<(Decoder<'_>, [usize; 2]), String> {
    // The container's size excludes its first 8 bytes.
    let declared = bytes.get(4..).and_then(<[u8]>::first_chunk::<4>);
    if declared.is_none_or(|size| u32::from_le_bytes(*size) as usize + 8 > bytes.len()) {
        return Err(damaged("the file is truncated"));
    }
    let mut decoder = WebPDecoder::new(Cursor::new(bytes)).map_err(damaged)?;
    decoder.set_memory_limit(512 << 20);
    let (width, height) = decoder.dimensions();
    check_size(width as usize, height as usize)?;
    Ok((decoder, [height as usize, width as usize]))
}

fn orientation(decoder: &mut Decoder<'_>) -> Orientation {
    let exif = decoder.exif_metadata().ok().flatten().unwrap_or_default();
    Orientation::from_exif(Some(exif.strip_prefix(b"Exif\0\0").unwrap_or(&exif)))
}
