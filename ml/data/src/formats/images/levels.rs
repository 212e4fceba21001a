//! Chooses the background and the range of 16-bit values, so that a folder's images stay visible.

use std::path::{Path, PathBuf};

use super::decode::{decode_16_bit, decode_with_alpha};
use super::parallel;
use super::preprocessing::{ImagePreprocessing, luma};
use crate::error::DataError;
use crate::humanize::format_count;

/// The possible backgrounds, in order of preference.
const BACKGROUNDS: [u8; 3] = [255, 0, 128];

/// The number of images that decide the background.
const MAX_SAMPLED: usize = 256;

/// Contents that differ from the background by fewer gray levels, on average, count as hidden.
const MIN_CONTRAST: u64 = 32;

/// Chooses the background that hides the fewest of the images with an alpha channel. Returns a
/// warning instead, if the job's parser version requires white.
pub(super) fn choose_background(
    root: &Path,
    names: &[PathBuf],
    preprocessing: &mut ImagePreprocessing,
) -> Result<Option<String>, DataError> {
    let step = names.len().div_ceil(MAX_SAMPLED).max(1);
    let sampled: Vec<PathBuf> = names.iter().step_by(step).cloned().collect();
    let mut hiding = Vec::new();
    parallel::for_each(root, &sampled, 0, hiding_backgrounds, |_, backgrounds| {
        hiding.extend(backgrounds);
        Ok(())
    })?;
    let num_hidden = |level: &u8| hiding.iter().filter(|other| *other == level).count();
    let best = BACKGROUNDS
        .into_iter()
        .min_by_key(num_hidden)
        .unwrap_or(u8::MAX);
    if preprocessing.rules.is_v3() {
        preprocessing.background = best;
    }
    let warning = "some transparent images are nearly blank on the white background; set \
                   data.parser_version = 3 to choose another one";
    Ok((preprocessing.background != best).then(|| warning.to_owned()))
}

/// Returns the backgrounds that hide the contents of an image.
fn hiding_backgrounds(path: &Path) -> Result<Vec<u8>, DataError> {
    let image = decode_with_alpha(path, None)?;
    let mut opacity = 0;
    let mut contrasts = [0_u64; BACKGROUNDS.len()];
    for pixel in image.pixels.chunks_exact(image.channels) {
        let (level, alpha) = match *pixel {
            [level, alpha] => (level, u64::from(alpha)),
            [red, green, blue, alpha] => (luma([red, green, blue]), u64::from(alpha)),
            _ => return Ok(Vec::new()),
        };
        opacity += alpha;
        for (contrast, background) in contrasts.iter_mut().zip(BACKGROUNDS) {
            *contrast += alpha * u64::from(level.abs_diff(background));
        }
    }
    let is_opaque = opacity == 255 * (image.height * image.width) as u64;
    let hiding = (BACKGROUNDS.into_iter().zip(contrasts))
        .filter(|(_, contrast)| !is_opaque && *contrast < MIN_CONTRAST * opacity);
    Ok(hiding.map(|(background, _)| background).collect())
}

/// Stretches the values of the 16-bit images if they span less than half of their range, and if the
/// job's parser version allows it. Returns a warning if images are nearly blank in 8 bits.
pub(super) fn choose_range(
    root: &Path,
    names: &[PathBuf],
    preprocessing: &mut ImagePreprocessing,
) -> Result<Option<String>, DataError> {
    let mut black = u16::MAX;
    let mut white = 0;
    let mut spreads = Vec::new();
    parallel::for_each(root, names, 0, measure, |_, ([min, max], spread)| {
        black = black.min(min);
        white = max.max(white);
        spreads.push(spread);
        Ok(())
    })?;
    let is_dim = black < white && white - black < u16::MAX / 2;
    let mut span = u16::MAX;
    let mut advice = "clip extreme values such as hot pixels, or convert the images to 8 bits";
    if is_dim && preprocessing.rules.is_v3() {
        preprocessing.range = Some([black, white]);
        span = white - black;
    } else if is_dim {
        advice = "set data.parser_version = 3 to stretch their values";
    }
    let is_blank = |spread: &&u16| (1..span / 255).contains(*spread);
    let num_blank = spreads.iter().filter(is_blank).count() as u64;
    Ok((num_blank > 0).then(|| {
        let images = format_count(num_blank, "16-bit image");
        format!("{images} will be nearly blank in 8 bits; {advice}")
    }))
}

/// Returns the extremes of a 16-bit image, and the span of its values without the darkest and the
/// brightest 1 %.
fn measure(path: &Path) -> Result<([u16; 2], u16), DataError> {
    let mut values = decode_16_bit(path)?;
    let last = values.len() - 1;
    let margin = values.len() / 100;
    let [min, low, high, max] =
        [0, margin, last - margin, last].map(|rank| *values.select_nth_unstable(rank).1);
    Ok(([min, max], high - low))
}
