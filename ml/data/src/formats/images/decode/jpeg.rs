//! Decodes JPEG files with `zune-jpeg`. That crate misreads some unusual layouts without an error,
//! so `jpeg-decoder` checks those, and replaces wrong pixels.

use std::borrow::Cow;
use std::io::Cursor;

use jpeg_decoder::PixelFormat;
use zune_jpeg::JpegDecoder;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use crate::formats::images::image::{Header, Image, MAX_SIDE, check_size, damaged};
use crate::formats::images::orientation::Orientation;
use crate::panics::catch_panic;

const START_OF_IMAGE: &[u8] = &[0xff, 0xd8];
const END_OF_IMAGE: &[u8] = &[0xff, 0xd9];
const BASELINE_FRAME: u8 = 0xc0;
const PROGRESSIVE_FRAME: u8 = 0xc2;
const HUFFMAN_TABLES: u8 = 0xc4;
const START_OF_SCAN: u8 = 0xda;

/// The segment that marks a Motion JPEG frame. Both decoders then use the standard Huffman tables.
const MOTION_JPEG: &[u8] = b"\xff\xe0\x00\x07AVI1\0";

/// The largest difference between two correct decoders, which round differently.
const MAX_ROUNDING_ERROR: u8 = 8;

pub(super) fn header(bytes: &[u8]) -> Result<Header, String> {
    let bytes = normalize(bytes);
    primary_header(&bytes).or_else(|problem| {
        if has_unusual_layout(&bytes) {
            open_fallback(&bytes).map(|(_, header)| header)
        } else {
            Err(problem)
        }
    })
}

pub(super) fn decode(bytes: &[u8]) -> Result<Image, String> {
    let header = header(bytes)?;
    let bytes = normalize(bytes);
    // The decoders do not notice if only the last blocks are missing.
    if memchr::memmem::rfind(split_segments(&bytes).1, END_OF_IMAGE).is_none() {
        return Err(damaged("the file is truncated"));
    }
    if !has_unusual_layout(&bytes) {
        return decode_primary(&bytes, header);
    }
    let fallback = decode_fallback(&bytes)?;
    // Stored jobs depend on the rounding of the pixels that the primary decoder gets right.
    let primary = catch_panic(|| decode_primary(&bytes, header).ok()).flatten();
    Ok(primary
        .filter(|image| are_similar(image, &fallback))
        .unwrap_or(fallback))
}

/// Splits a file into its segments up to the first scan header, each with its marker, and the rest.
fn split_segments(mut bytes: &[u8]) -> (Vec<&[u8]>, &[u8]) {
    let mut segments = Vec::new();
    while let &[prefix, marker, high, low, ..] = bytes {
        if prefix != 0xff || matches!(marker, 0 | 1 | 0xd0..=0xd8 | 0xff) {
            bytes = &bytes[1..];
            continue;
        }
        let Some(segment) = bytes.split_off(..2 + usize::from(u16::from_be_bytes([high, low])))
        else {
            break;
        };
        segments.push(segment);
        if marker == START_OF_SCAN {
            break;
        }
    }
    (segments, bytes)
}

/// Removes the bytes between segments, if the primary decoder rejects the header as it is.
/// Also marks a camera's frame that relies on the standard Huffman tables (ITU-T T.81, K.3).
fn normalize(bytes: &[u8]) -> Cow<'_, [u8]> {
    let (mut segments, scans) = split_segments(bytes);
    if !segments.iter().any(|segment| segment[1] == HUFFMAN_TABLES) {
        segments.insert(0, MOTION_JPEG);
    } else if primary_header(bytes).is_ok() {
        return Cow::Borrowed(bytes);
    }
    Cow::Owned([START_OF_IMAGE, &segments.concat()[..], scans].concat())
}

/// Whether a baseline image has several scans, a component has a higher resolution than the first,
/// or a sampling factor is 3.
fn has_unusual_layout(bytes: &[u8]) -> bool {
    let (segments, _) = split_segments(bytes);
    let frame = segments
        .iter()
        .find(|segment| matches!(segment[1], BASELINE_FRAME..=PROGRESSIVE_FRAME));
    let (Some(frame), Some([_, START_OF_SCAN, _, _, num_scanned, ..])) =
        (frame, segments.last().copied())
    else {
        return false;
    };
    // A component has an id, its two sampling factors, and a table number (ITU-T T.81, B.2.2).
    let (components, _) = frame.get(10..).unwrap_or_default().as_chunks::<3>();
    let factors = |&[_, sampling, _]: &[u8; 3]| [sampling >> 4, sampling & 15];
    let is_unusual = |component: &[u8; 3]| {
        let mut pairs = factors(component).into_iter().zip(factors(&components[0]));
        pairs.any(|(factor, first)| factor == 3 || factor > first)
    };
    frame[1] != PROGRESSIVE_FRAME && usize::from(*num_scanned) < components.len()
        || components.iter().any(is_unusual)
}

/// Whether two decoders agree. Leaves out the border, where they upsample colors differently.
fn are_similar(a: &Image, b: &Image) -> bool {
    let is_border = |position: usize, len: usize| len > 2 && (position == 0 || position == len - 1);
    let is_close = |index: usize| {
        let pixel = index / a.channels;
        a.pixels[index].abs_diff(b.pixels[index]) <= MAX_ROUNDING_ERROR
            || is_border(pixel % a.width, a.width)
            || is_border(pixel / a.width, a.height)
    };
    a.pixels.len() == b.pixels.len() && (0..a.pixels.len()).all(is_close)
}

fn primary_options() -> DecoderOptions {
    // Without strict mode, the decoder fills damaged regions with gray.
    DecoderOptions::new_safe()
        .set_strict_mode(true)
        .set_max_width(MAX_SIDE)
        .set_max_height(MAX_SIDE)
}

fn primary_error(error: zune_jpeg::errors::DecodeErrors) -> String {
    match error {
        zune_jpeg::errors::DecodeErrors::Unsupported(_) => {
            "this kind of JPEG is not supported; save it as a baseline or progressive JPEG"
                .to_owned()
        }
        error => damaged(error),
    }
}

fn to_header(
    [height, width]: [usize; 2],
    is_gray: bool,
    exif: Option<&[u8]>,
) -> Result<Header, String> {
    check_size(width, height)?;
    Ok(Header {
        size: Orientation::from_exif(exif).upright_size([height, width]),
        is_gray,
        has_alpha: false,
        is_16_bit: false,
    })
}

fn to_image(
    [height, width]: [usize; 2],
    is_gray: bool,
    exif: Option<&[u8]>,
    pixels: Vec<u8>,
) -> Result<Image, String> {
    let channels = if is_gray { 1 } else { 3 };
    if pixels.is_empty() || pixels.len() != height * width * channels {
        return Err(damaged("its size is inconsistent"));
    }
    Ok(Orientation::from_exif(exif).apply(Image {
        channels,
        height,
        width,
        pixels,
    }))
}

fn primary_header(bytes: &[u8]) -> Result<Header, String> {
    let mut decoder = JpegDecoder::new_with_options(Cursor::new(bytes), primary_options());
    decoder.decode_headers().map_err(primary_error)?;
    let (width, height) = decoder.dimensions().unwrap_or_default();
    let is_gray = decoder.input_colorspace() == Some(ColorSpace::Luma);
    to_header([height, width], is_gray, decoder.exif().map(Vec::as_slice))
}

fn decode_primary(bytes: &[u8], header: Header) -> Result<Image, String> {
    let options = primary_options().jpeg_set_out_colorspace(if header.is_gray {
        ColorSpace::Luma
    } else {
        ColorSpace::RGB
    });
    let mut decoder = JpegDecoder::new_with_options(Cursor::new(bytes), options);
    let pixels = decoder.decode().map_err(primary_error)?;
    let (width, height) = decoder.dimensions().unwrap_or_default();
    to_image(
        [height, width],
        header.is_gray,
        decoder.exif().map(Vec::as_slice),
        pixels,
    )
}

fn open_fallback(bytes: &[u8]) -> Result<(jpeg_decoder::Decoder<&[u8]>, Header), String> {
    let mut decoder = jpeg_decoder::Decoder::new(bytes);
    decoder.read_info().map_err(damaged)?;
    let info = decoder.info().ok_or_else(|| damaged("it has no pixels"))?;
    let size = [info.height, info.width].map(usize::from);
    let header = to_header(
        size,
        info.pixel_format == PixelFormat::L8,
        decoder.exif_data(),
    )?;
    Ok((decoder, header))
}

fn decode_fallback(bytes: &[u8]) -> Result<Image, String> {
    let (mut decoder, header) = open_fallback(bytes)?;
    let mut pixels = decoder.decode().map_err(damaged)?;
    let info = decoder.info().expect("the header was read");
    if info.pixel_format == PixelFormat::CMYK32 {
        let to_rgb = |&[inks @ .., black]: &[u8; 4]| {
            inks.map(|ink| (u16::from(255 - ink) * u16::from(255 - black) / 255) as u8)
        };
        pixels = pixels.as_chunks::<4>().0.iter().flat_map(to_rgb).collect();
    }
    let size = [info.height, info.width].map(usize::from);
    to_image(size, header.is_gray, decoder.exif_data(), pixels)
}
