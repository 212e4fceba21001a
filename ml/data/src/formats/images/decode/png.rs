//! Decodes PNG files. An animation gives its first image.

use std::io::Cursor;

use crate::formats::images::image::{Header, Image, check_size, damaged};
use crate::formats::images::orientation::Orientation;

type Reader<'a> = png::Reader<Cursor<&'a [u8]>>;

pub(super) fn header(bytes: &[u8]) -> Result<Header, String> {
    let reader = open(bytes)?;
    let info = reader.info();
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
    Ok(Header {
        size: orientation.upright_size([info.height as usize, info.width as usize]),
        is_gray,
        has_alpha: matches!(reader.output_color_type().0.samples(), 2 | 4),
        is_16_bit: info.bit_depth == png::BitDepth::Sixteen,
    })
}

/// Decodes an image. Without a `range`, 16-bit values keep their upper 8 bits.
pub(super) fn decode(bytes: &[u8], range: Option<[u16; 2]>) -> Result<Image, String> {
    let mut reader = open(bytes)?;
    let orientation = Orientation::from_exif(reader.info().exif_metadata.as_deref());
    let (mut pixels, frame) = read_frame(&mut reader)?;
    let channels = frame.color_type.samples();
    if frame.bit_depth == png::BitDepth::Sixteen {
        let narrow = |(value, is_alpha): (u16, bool)| match range {
            Some([black, white]) if !is_alpha => {
                let value = u32::from(value.clamp(black, white) - black);
                let span = u32::from(white - black);
                ((value * 255 + span / 2) / span) as u8
            }
            _ => (value >> 8) as u8,
        };
        pixels = wide_values(&pixels, channels).map(narrow).collect();
    }
    Ok(orientation.apply(Image {
        channels,
        height: frame.height as usize,
        width: frame.width as usize,
        pixels,
    }))
}

/// Returns the values of a 16-bit image, without alpha.
pub(super) fn color_values(bytes: &[u8]) -> Result<Vec<u16>, String> {
    let (pixels, frame) = read_frame(&mut open(bytes)?)?;
    if frame.bit_depth != png::BitDepth::Sixteen {
        return Err(damaged("it changed while it was being read"));
    }
    let colors = wide_values(&pixels, frame.color_type.samples()).filter(|(_, is_alpha)| !is_alpha);
    Ok(colors.map(|(value, _)| value).collect())
}

/// Returns each 16-bit value, and whether it is alpha.
fn wide_values(pixels: &[u8], channels: usize) -> impl Iterator<Item = (u16, bool)> {
    let values = pixels
        .as_chunks::<2>()
        .0
        .iter()
        .copied()
        .map(u16::from_be_bytes);
    let is_alpha = move |channel: usize| matches!((channel, channels), (1, 2) | (3, 4));
    values.zip((0..channels).map(is_alpha).cycle())
}

fn open(bytes: &[u8]) -> Result<Reader<'_>, String> {
    let mut decoder = png::Decoder::new(Cursor::new(bytes));
    decoder.set_transformations(png::Transformations::EXPAND);
    decoder.set_ignore_text_chunk(true);
    decoder.set_ignore_iccp_chunk(true);
    let info = decoder.read_header_info().map_err(damaged)?;
    check_size(info.width as usize, info.height as usize)?;
    decoder.read_info().map_err(damaged)
}

fn read_frame(reader: &mut Reader<'_>) -> Result<(Vec<u8>, png::OutputInfo), String> {
    let num_bytes = reader.output_buffer_size();
    let mut pixels = vec![0; num_bytes.ok_or_else(|| damaged("its size is invalid"))?];
    let frame = reader.next_frame(&mut pixels).map_err(damaged)?;
    pixels.truncate(frame.buffer_size());
    Ok((pixels, frame))
}
