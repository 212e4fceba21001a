//! Pooling and batch norm over images `[images, channels, height, width]`, and their gradients.

use crate::array::{Array, vectorized};
use crate::layout::Dims;
use crate::reduce::sum;

/// The highest values of windows of 2x2.
#[derive(Debug)]
pub(crate) struct Pooled {
    pub(crate) results: Array,
    /// The place of each in its window, row by row.
    pub(crate) places: Vec<u8>,
}

impl Array {
    /// The highest value of each window of 2x2; a last row or column without a partner is left out.
    pub(crate) fn max_pool(self) -> Pooled {
        let mut shape = self.shape();
        let [height, width] = [shape[2], shape[3]];
        shape[2] /= 2;
        shape[3] /= 2;
        let images = self.contiguous();
        let images = images
            .rows()
            .unwrap_or_default()
            .chunks_exact((height * width).max(1));
        let len = shape.iter().product();
        let (mut results, mut places) = (vec![0.0; len], vec![0; len]);
        let size = (shape[2] * shape[3]).max(1);
        // The upper rows of an image's windows, and the lower ones: one long loop is made of vectors, many short ones not.
        let mut halves: [Vec<[f32; 2]>; 2] = Default::default();
        for (image, (results, places)) in images.zip(
            results
                .chunks_exact_mut(size)
                .zip(places.chunks_exact_mut(size)),
        ) {
            halves.iter_mut().for_each(Vec::clear);
            for (number, row) in image.chunks_exact(width).enumerate() {
                halves[number % 2].extend_from_slice(row.as_chunks().0);
            }
            vectorized(
                #[inline(always)]
                || {
                    for ((upper, lower), (result, place)) in halves[0]
                        .iter()
                        .zip(&halves[1])
                        .zip(results.iter_mut().zip(places))
                    {
                        let (mut highest, mut at) = (upper[0], 0_u32);
                        for (value, place) in [(upper[1], 1), (lower[0], 2), (lower[1], 3)] {
                            // No number is higher than what is none.
                            let is_higher = (value > highest) | value.is_nan();
                            highest = if is_higher { value } else { highest };
                            at = if is_higher { place } else { at };
                        }
                        (*result, *place) = (highest, at as u8);
                    }
                },
            );
        }
        Pooled {
            results: Array::new(results, shape),
            places,
        }
    }

    /// The gradient of [`Self::max_pool`]'s images from that of its results.
    pub(crate) fn max_pool_images(self, places: &[u8], images: Dims) -> Self {
        let [height, width] = [images[2], images[3]];
        let columns = (width / 2).max(1);
        let mut results = vec![0.0; images.iter().product()];
        let gradient = self.into_vec();
        let mut rows = gradient
            .chunks_exact(columns)
            .zip(places.chunks_exact(columns));
        for image in results.chunks_exact_mut((height * width).max(1)) {
            for (own, (gradient, places)) in image.chunks_exact_mut(2 * width).zip(&mut rows) {
                for (column, (value, place)) in gradient.iter().zip(places).enumerate() {
                    let place = usize::from(*place);
                    own[place / 2 * width + 2 * column + place % 2] += value;
                }
            }
        }
        Self::new(results, images)
    }
}

/// The mean and the variance of each channel.
#[derive(Clone, Debug)]
pub(crate) struct Statistics {
    pub(crate) means: Vec<f32>,
    pub(crate) variances: Vec<f32>,
}

/// Calls `work` with each channel's number, and its pixels of all images, one after the other.
fn each_channel(images: &[f32], shape: Dims, mut work: impl FnMut(usize, &mut Vec<f32>)) {
    let (channels, pixels) = (shape[1], shape[2] * shape[3]);
    let mut values = Vec::with_capacity(shape[0] * pixels);
    for channel in 0..channels {
        values.clear();
        for image in images.chunks_exact((channels * pixels).max(1)) {
            values.extend_from_slice(&image[channel * pixels..(channel + 1) * pixels]);
        }
        work(channel, &mut values);
    }
}

fn mean(values: &[f32]) -> f32 {
    vectorized(
        #[inline(always)]
        || sum(values),
    ) / values.len() as f32
}

impl Statistics {
    pub(crate) fn of(images: &Array) -> Self {
        let shape = images.shape();
        let images = images.clone().contiguous();
        let (mut means, mut variances) = (Vec::new(), Vec::new());
        each_channel(images.rows().unwrap_or_default(), shape, |_, values| {
            let mean_value = mean(values);
            for value in values.iter_mut() {
                let centred = *value - mean_value;
                *value = centred * centred;
            }
            means.push(mean_value);
            variances.push(mean(values));
        });
        Self { means, variances }
    }

    /// The images with each channel normed by these, then scaled by its weight and moved by its bias.
    pub(crate) fn norm(
        &self,
        images: Array,
        weights: &[f32],
        biases: &[f32],
        epsilon: f32,
    ) -> Array {
        let shape = images.shape();
        let mut values = images.into_vec();
        let parameters = weights.iter().zip(biases);
        let statistics = self.means.iter().zip(&self.variances);
        let channels: Vec<_> = statistics.zip(parameters).collect();
        vectorized(
            #[inline(always)]
            || {
                let of_channels = values.chunks_exact_mut((shape[2] * shape[3]).max(1));
                for (values, ((mean, variance), (weight, bias))) in
                    of_channels.zip(channels.iter().cycle())
                {
                    let deviation = (*variance + epsilon).sqrt();
                    for value in values {
                        *value = (*value - *mean) / deviation * *weight + *bias;
                    }
                }
            },
        );
        Array::new(values, shape)
    }

    /// The gradients of images, weights and biases, where these are the statistics of the images.
    pub(crate) fn backward(
        &self,
        images: &Array,
        weights: &[f32],
        epsilon: f32,
        gradient: &Array,
    ) -> (Array, [Vec<f32>; 2]) {
        let shape = images.shape();
        let (num_channels, num_pixels) = (shape[1], shape[2] * shape[3]);
        let [images, gradient] = [images, gradient].map(|array| array.clone().contiguous());
        let [images, gradient] = [&images, &gradient].map(|array| array.rows().unwrap_or_default());
        let mut results = vec![0.0; images.len()];
        let (mut of_weights, mut of_biases) = (Vec::new(), Vec::new());
        let mut products = Vec::new();
        each_channel(gradient, shape, |channel, values| {
            let (mean_value, scale) = (
                self.means[channel],
                1.0 / (self.variances[channel] + epsilon).sqrt(),
            );
            let own = |image: usize| {
                let start = (image * num_channels + channel) * num_pixels;
                start..start + num_pixels
            };
            products.clear();
            for (image, gradient) in values.chunks_exact(num_pixels.max(1)).enumerate() {
                let normed = images[own(image)]
                    .iter()
                    .map(|value| (value - mean_value) * scale);
                products.extend(gradient.iter().zip(normed).map(|(one, other)| one * other));
            }
            let sums = vectorized(
                #[inline(always)]
                || [sum(&products), sum(values)],
            );
            let [mean_product, mean_gradient] = sums.map(|sum| sum / values.len() as f32);
            let factor = weights[channel] * scale;
            for (image, gradient) in values.chunks_exact(num_pixels.max(1)).enumerate() {
                let pixels = images[own(image)].iter();
                for ((result, gradient), pixel) in
                    results[own(image)].iter_mut().zip(gradient).zip(pixels)
                {
                    let normed = (pixel - mean_value) * scale;
                    *result = factor * ((gradient - mean_gradient) - normed * mean_product);
                }
            }
            of_weights.push(sums[0]);
            of_biases.push(sums[1]);
        });
        (Array::new(results, shape), [of_weights, of_biases])
    }
}
