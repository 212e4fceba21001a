//! Decodes PNG and JPEG files to 8-bit gray or RGB pixels. No other module uses the decoder crates.
//!
//! The decoders' versions are pinned and the JPEG decoder's SIMD code is disabled, so a file gives
//! the same pixels on every machine.

use std::fmt::Display;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Cursor, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use zune_jpeg::JpegDecoder;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use super::orientation::Orientation;
use crate::error::DataError;

/// The maximum number of pixels in an image. Decoding one of this size takes a few hundred MB.
const MAX_PIXELS: usize = 64_000_000;
/// The maximum width and height, which is also the limit of the JPEG format.
const MAX_SIDE: usize = 65_535;
/// The maximum size of an image file.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// A supported type of image file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileType {
    Png,
    Jpeg,
}

impl FileType {
    /// Detects the type from a file's first bytes.
    pub(super) fn detect(head: &[u8]) -> Option<Self> {
        match head {
            [0x89, b'P', b'N', b'G', ..] => Some(Self::Png),
            [0xff, 0xd8, 0xff, ..] => Some(Self::Jpeg),
            _ => None,
        }
    }
}

/// The properties of an image that are known without decoding its pixels.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    /// The height and width of the upright image.
    pub(super) size: [usize; 2],
    pub(super) is_gray: bool,
}

/// An opaque image with 1 or 3 channels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) channels: usize,
    pub(super) height: usize,
    pub(super) width: usize,
    /// The values, as `[height, width, channels]`.
    pub(super) pixels: Vec<u8>,
}

type Source = BufReader<File>;

/// Reads an image's header, and checks its size.
pub(super) fn read_header(path: &Path) -> Result<Header, DataError> {
    with_file(path, |file_type, source| match file_type {
        FileType::Png => open_png(source).map(|reader| png_header(reader.info())),
        FileType::Jpeg => jpeg_header(source),
    })
}

/// Decodes an image and turns it upright. Transparent pixels show the gray level `background`.
pub(super) fn decode(path: &Path, background: u8) -> Result<Image, DataError> {
    with_file(path, |file_type, source| match file_type {
        FileType::Png => decode_png(source, background),
        FileType::Jpeg => decode_jpeg(source),
    })
}

/// Opens an image file and runs a decoder on it.
fn with_file<T>(
    path: &Path,
    decoder: impl FnOnce(FileType, Source) -> Result<T, String>,
) -> Result<T, DataError> {
    let io_error = |error| DataError::io(path, error);
    let file = File::open(path).map_err(io_error)?;
    let num_bytes = file.metadata().map_err(io_error)?.len();
    let mut source = BufReader::new(file);
    let head = source.fill_buf().map_err(io_error)?;
    let result = match FileType::detect(head) {
        None => Err(describe_other_file(head)),
        Some(_) if num_bytes > MAX_FILE_BYTES => Err(format!(
            "the file has {} MiB, but the limit is {} MiB; scale the image down, or remove it",
            num_bytes.div_ceil(1 << 20),
            MAX_FILE_BYTES >> 20
        )),
        // A decoder that panics on a malformed file must not end the process.
        Some(file_type) => catch_unwind(AssertUnwindSafe(|| decoder(file_type, source)))
            .unwrap_or_else(|_| Err(damaged("the decoder failed"))),
    };
    result.map_err(|problem| DataError::unsuitable(path, problem))
}

fn describe_other_file(head: &[u8]) -> String {
    let file_type = match head {
        [] => return damaged("the file is empty"),
        [b'G', b'I', b'F', b'8', ..] => "GIF",
        [b'B', b'M', ..] => "BMP",
        [b'I', b'I', 42, 0, ..] | [b'M', b'M', 0, 42, ..] => "TIFF",
        _ if head.get(8..12) == Some(b"WEBP") => "WebP",
        _ if head.get(4..8) == Some(b"ftyp") => "HEIF or AVIF",
        _ => return "this is not a PNG or JPEG image; replace the file, or remove it".to_owned(),
    };
    format!("this is a {file_type} image; convert it to PNG or JPEG, or remove it")
}

fn damaged(reason: impl Display) -> String {
    let reason = reason.to_string();
    format!(
        "the image is damaged ({}); replace the file, or remove it",
        reason.trim().trim_matches('"').trim_end_matches('.')
    )
}

fn check_size(width: usize, height: usize) -> Result<(), String> {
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

fn open_png(source: Source) -> Result<png::Reader<Source>, String> {
    let mut decoder = png::Decoder::new(source);
    decoder.set_transformations(png::Transformations::normalize_to_color8());
    decoder.set_ignore_text_chunk(true);
    decoder.set_ignore_iccp_chunk(true);
    let info = decoder.read_header_info().map_err(damaged)?;
    check_size(info.width as usize, info.height as usize)?;
    decoder.read_info().map_err(damaged)
}

fn png_header(info: &png::Info<'_>) -> Header {
    let is_gray = match (info.color_type, &info.palette) {
        (png::ColorType::Indexed, Some(palette)) => {
            let (colors, _) = palette.as_chunks::<3>();
            colors
                .iter()
                .all(|[red, green, blue]| red == green && green == blue)
        }
        (color_type, _) => color_type.samples() < 3,
    };
    let orientation = Orientation::from_exif(info.exif_metadata.as_deref());
    Header {
        size: orientation.upright_size([info.height as usize, info.width as usize]),
        is_gray,
    }
}

fn decode_png(source: Source, background: u8) -> Result<Image, String> {
    let mut reader = open_png(source)?;
    let orientation = Orientation::from_exif(reader.info().exif_metadata.as_deref());
    let num_bytes = reader.output_buffer_size();
    let mut pixels = vec![0; num_bytes.ok_or_else(|| damaged("its size is invalid"))?];
    let frame = reader.next_frame(&mut pixels).map_err(damaged)?;
    pixels.truncate(frame.buffer_size());
    let channels = match frame.color_type.samples() {
        stride @ (2 | 4) => {
            remove_alpha(&mut pixels, stride - 1, background);
            stride - 1
        }
        channels => channels,
    };
    Ok(orientation.apply(Image {
        channels,
        height: frame.height as usize,
        width: frame.width as usize,
        pixels,
    }))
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

fn jpeg_options() -> DecoderOptions {
    // Without strict mode, the decoder fills damaged regions with gray.
    DecoderOptions::new_safe()
        .set_strict_mode(true)
        .set_max_width(MAX_SIDE)
        .set_max_height(MAX_SIDE)
}

fn jpeg_error(error: zune_jpeg::errors::DecodeErrors) -> String {
    match error {
        zune_jpeg::errors::DecodeErrors::Unsupported(_) => {
            "this kind of JPEG is not supported; save it as a baseline or progressive JPEG"
                .to_owned()
        }
        error => damaged(error),
    }
}

/// Reads the header, and leaves `source` at the start of the compressed pixels.
fn jpeg_header(source: impl std::io::BufRead + std::io::Seek) -> Result<Header, String> {
    let mut decoder = JpegDecoder::new_with_options(source, jpeg_options());
    decoder.decode_headers().map_err(jpeg_error)?;
    let (width, height) = decoder.dimensions().unwrap_or_default();
    check_size(width, height)?;
    let orientation = Orientation::from_exif(decoder.exif().map(Vec::as_slice));
    Ok(Header {
        size: orientation.upright_size([height, width]),
        is_gray: decoder.input_colorspace() == Some(ColorSpace::Luma),
    })
}

fn decode_jpeg(mut source: Source) -> Result<Image, String> {
    const END_OF_IMAGE: &[u8] = &[0xff, 0xd9];
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes).map_err(damaged)?;
    let mut cursor = Cursor::new(&bytes[..]);
    let (colorspace, channels) = match jpeg_header(&mut cursor)?.is_gray {
        true => (ColorSpace::Luma, 1),
        false => (ColorSpace::RGB, 3),
    };
    // The decoder does not notice if only the last blocks are missing.
    let scans = bytes.get(cursor.position() as usize..).unwrap_or_default();
    if memchr::memmem::rfind(scans, END_OF_IMAGE).is_none() {
        return Err(damaged("the file is truncated"));
    }
    cursor.set_position(0);
    let options = jpeg_options().jpeg_set_out_colorspace(colorspace);
    let mut decoder = JpegDecoder::new_with_options(&mut cursor, options);
    let pixels = decoder.decode().map_err(jpeg_error)?;
    let (width, height) = decoder.dimensions().unwrap_or_default();
    if pixels.is_empty() || pixels.len() != height * width * channels {
        return Err(damaged("its size is inconsistent"));
    }
    let orientation = Orientation::from_exif(decoder.exif().map(Vec::as_slice));
    Ok(orientation.apply(Image {
        channels,
        height,
        width,
        pixels,
    }))
}
