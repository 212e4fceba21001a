//! Decodes uncompressed BMP files. `zune-bmp` 0.5.2 miscomputes the row padding of 1-, 4- and 16-bit
//! files, and the decoder of the `image` crate cannot be built without the rest of that crate.

use crate::formats::images::image::{Header, Image, check_size, damaged};

/// The position of the header that describes the pixels.
const INFO_START: usize = 14;

/// The layout of a file's pixels.
struct Bitmap<'a> {
    height: usize,
    width: usize,
    is_top_down: bool,
    pixel_bits: usize,
    /// The RGB colors, if a pixel has at most 8 bits.
    palette: Vec<[u8; 3]>,
    /// The bits of a pixel that hold red, green, blue and any alpha.
    masks: Vec<u32>,
    /// The rows, each padded to a multiple of 4 bytes.
    rows: &'a [u8],
}

pub(super) fn header(bytes: &[u8]) -> Result<Header, String> {
    let bitmap = Bitmap::parse(bytes)?;
    let is_gray = |[red, green, blue]: &[u8; 3]| red == green && green == blue;
    Ok(Header {
        size: [bitmap.height, bitmap.width],
        is_gray: bitmap.pixel_bits <= 8 && bitmap.palette.iter().all(is_gray),
        has_alpha: bitmap.masks.len() == 4,
        is_16_bit: false,
    })
}

pub(super) fn decode(bytes: &[u8]) -> Result<Image, String> {
    let bitmap = Bitmap::parse(bytes)?;
    let Bitmap {
        height,
        width,
        pixel_bits,
        ..
    } = bitmap;
    let stride = (width * pixel_bits).div_ceil(32) * 4;
    let mut pixels = Vec::new();
    for y in 0..height {
        let row = if bitmap.is_top_down {
            y
        } else {
            height - 1 - y
        };
        for bit in (0..width).map(|x| x * pixel_bits) {
            let value = number(bitmap.rows, row * stride + bit / 8, pixel_bits.div_ceil(8))?;
            if pixel_bits <= 8 {
                let index = (value >> (8 - pixel_bits - bit % 8)) % (1 << pixel_bits);
                let color = bitmap.palette.get(index as usize);
                pixels.extend_from_slice(
                    color.ok_or_else(|| damaged("a color is not in its palette"))?,
                );
            } else {
                let level =
                    |&mask: &u32| (u64::from(value & mask) * 255 / u64::from(mask.max(1))) as u8;
                pixels.extend(bitmap.masks.iter().map(level));
            }
        }
    }
    Ok(Image {
        channels: bitmap.masks.len(),
        height,
        width,
        pixels,
    })
}

impl<'a> Bitmap<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, String> {
        const PLAIN: u32 = 0;
        const BIT_FIELDS: u32 = 3;
        let unsupported = || "this kind of BMP is not supported; convert it to PNG".to_owned();
        let info = |offset: usize, len: usize| number(bytes, INFO_START + offset, len);
        let info_bytes = info(0, 4)? as usize;
        if info_bytes < 40 {
            return Err(unsupported());
        }
        let width = info(4, 4)? as usize;
        let height = info(8, 4)?.cast_signed();
        check_size(width, height.unsigned_abs() as usize)?;
        let pixel_bits = info(14, 2)? as usize;
        let masks = match (info(16, 4)?, pixel_bits) {
            (PLAIN, 16) => vec![0x7c00, 0x03e0, 0x001f],
            (PLAIN, 1 | 2 | 4 | 8 | 24 | 32) => vec![0xff_0000, 0xff00, 0xff],
            (BIT_FIELDS, 16 | 24 | 32) => {
                let mut masks = vec![info(40, 4)?, info(44, 4)?, info(48, 4)?];
                masks.extend(
                    info(52, 4)
                        .ok()
                        .filter(|alpha| info_bytes >= 56 && *alpha != 0),
                );
                masks
            }
            _ => return Err(unsupported()),
        };
        let start = number(bytes, 10, 4)? as usize;
        let colors = bytes.get(INFO_START + info_bytes..start);
        let (colors, _) = colors
            .ok_or_else(|| damaged("the file is truncated"))?
            .as_chunks::<4>();
        let colors = colors.iter().take(1 << pixel_bits.min(8));
        Ok(Self {
            height: height.unsigned_abs() as usize,
            width,
            is_top_down: height < 0,
            pixel_bits,
            palette: colors
                .map(|&[blue, green, red, _]| [red, green, blue])
                .collect(),
            masks,
            rows: &bytes[start..],
        })
    }
}

/// Reads a little-endian number of at most 4 bytes.
fn number(bytes: &[u8], start: usize, len: usize) -> Result<u32, String> {
    let bytes = bytes
        .get(start..start + len)
        .ok_or_else(|| damaged("the file is truncated"))?;
    Ok(bytes
        .iter()
        .rfold(0, |value, byte| value << 8 | u32::from(*byte)))
}
