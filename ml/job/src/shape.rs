//! Recognizes tables whose rows are images.

use muster_data::inspection::Inspection;

/// Rows are taken for images only if their side has at least this many pixels.
const MIN_SIDE: usize = 8;

/// Returns the image shape and the brightest pixel value, if a table's rows look like images.
#[must_use]
pub fn pixel_layout(inspection: &Inspection) -> Option<([usize; 3], u8)> {
    image_shape(inspection.num_features)
        .filter(|[.., side]| *side >= MIN_SIDE && inspection.series.is_none())
        .zip(inspection.max_pixel_value)
}

/// Returns the shape of a square one- or three-channel image with `num_features` values, if any.
#[must_use]
pub fn image_shape(num_features: usize) -> Option<[usize; 3]> {
    let shapes = [1, 3].map(|channels| {
        [
            channels,
            (num_features / channels).isqrt(),
            (num_features / channels).isqrt(),
        ]
    });
    shapes
        .into_iter()
        .find(|shape| shape.iter().product::<usize>() == num_features)
}
