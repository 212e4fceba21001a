//! Max pooling and batch normalization of `[images, channels, height, width]` feature maps, and
//! their gradients.

use crate::array::Array;
use crate::layout::Dims;
use crate::reduce::sum;
use crate::simd::vectorized;

/// The output of 2x2 max pooling.
#[derive(Debug)]
pub(crate) struct MaxPoolOutput {
    pub(crate) results: Array,
    /// The row-major index of each maximum within its window.
    pub(crate) indices: Vec<u8>,
}

impl Array {
    /// Returns the maximum of each 2x2 window. If the height or width is odd, the last row or
    /// column is ignored.
    pub(crate) fn max_pool(self) -> MaxPoolOutput {
        let mut shape = self.shape();
        let [height, width] = [shape[2], shape[3]];
        shape[2] /= 2;
        shape[3] /= 2;
        let images = self.contiguous();
        let images = images
            .as_slice()
            .unwrap_or_default()
            .chunks_exact((height * width).max(1));
        let len = shape.iter().product();
        let mut results = vec![0.0; len];
        let mut indices = vec![0; len];
        let size = (shape[2] * shape[3]).max(1);
        // Gather the upper and the lower rows of an image's windows, because one long loop
        // vectorizes but many short ones do not.
        let mut halves: [Vec<[f32; 2]>; 2] = Default::default();
        for (image, (results, indices)) in images.zip(
            results
                .chunks_exact_mut(size)
                .zip(indices.chunks_exact_mut(size)),
        ) {
            halves.iter_mut().for_each(Vec::clear);
            for (row_index, row) in image.chunks_exact(width).enumerate() {
                halves[row_index % 2].extend_from_slice(row.as_chunks().0);
            }
            vectorized(
                #[inline(always)]
                || {
                    for ((upper, lower), (result, index)) in halves[0]
                        .iter()
                        .zip(&halves[1])
                        .zip(results.iter_mut().zip(indices))
                    {
                        let mut max = upper[0];
                        let mut best_index = 0_u32;
                        for (value, index) in [(upper[1], 1), (lower[0], 2), (lower[1], 3)] {
                            // NaN counts as greater than any number.
                            let is_greater = (value > max) | value.is_nan();
                            max = if is_greater { value } else { max };
                            best_index = if is_greater { index } else { best_index };
                        }
                        *result = max;
                        *index = best_index as u8;
                    }
                },
            );
        }
        MaxPoolOutput {
            results: Array::new(results, shape),
            indices,
        }
    }

    /// Returns the input gradient of [`Self::max_pool`], where `self` is the output gradient.
    pub(crate) fn max_pool_backward(self, indices: &[u8], images: Dims) -> Self {
        let [height, width] = [images[2], images[3]];
        let columns = (width / 2).max(1);
        let mut results = vec![0.0; images.iter().product()];
        let gradient = self.into_vec();
        let mut rows = gradient
            .chunks_exact(columns)
            .zip(indices.chunks_exact(columns));
        for image in results.chunks_exact_mut((height * width).max(1)) {
            for (row_pair, (gradient, indices)) in image.chunks_exact_mut(2 * width).zip(&mut rows)
            {
                for (column, (value, index)) in gradient.iter().zip(indices).enumerate() {
                    let index = usize::from(*index);
                    row_pair[index / 2 * width + 2 * column + index % 2] += value;
                }
            }
        }
        Self::new(results, images)
    }
}

/// The per-channel mean and variance.
#[derive(Clone, Debug)]
pub(crate) struct Statistics {
    pub(crate) means: Vec<f32>,
    pub(crate) variances: Vec<f32>,
}

/// Calls `work` with each channel's index and its pixels, concatenated across all images.
fn for_each_channel(images: &[f32], shape: Dims, mut work: impl FnMut(usize, &mut Vec<f32>)) {
    let channels = shape[1];
    let pixels = shape[2] * shape[3];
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
    pub(crate) fn from_images(images: &Array) -> Self {
        let shape = images.shape();
        let images = images.clone().contiguous();
        let mut means = Vec::new();
        let mut variances = Vec::new();
        for_each_channel(images.as_slice().unwrap_or_default(), shape, |_, values| {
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

    /// Normalizes each channel with these statistics, then multiplies by its weight and adds its
    /// bias.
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
                let planes = values.chunks_exact_mut((shape[2] * shape[3]).max(1));
                for (values, ((mean, variance), (weight, bias))) in
                    planes.zip(channels.iter().cycle())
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

    /// Returns the gradients of the images, weights and biases. `self` must be the statistics of
    /// `images`.
    pub(crate) fn backward(
        &self,
        images: &Array,
        weights: &[f32],
        epsilon: f32,
        gradient: &Array,
    ) -> (Array, [Vec<f32>; 2]) {
        let shape = images.shape();
        let num_channels = shape[1];
        let num_pixels = shape[2] * shape[3];
        let [images, gradient] = [images, gradient].map(|array| array.clone().contiguous());
        let [images, gradient] =
            [&images, &gradient].map(|array| array.as_slice().unwrap_or_default());
        let mut results = vec![0.0; images.len()];
        let mut weight_gradients = Vec::new();
        let mut bias_gradients = Vec::new();
        let mut products = Vec::new();
        for_each_channel(gradient, shape, |channel, values| {
            let mean_value = self.means[channel];
            let scale = 1.0 / (self.variances[channel] + epsilon).sqrt();
            let plane = |image: usize| {
                let start = (image * num_channels + channel) * num_pixels;
                start..start + num_pixels
            };
            products.clear();
            for (image, gradient) in values.chunks_exact(num_pixels.max(1)).enumerate() {
                let normed = images[plane(image)]
                    .iter()
                    .map(|value| (value - mean_value) * scale);
                products.extend(
                    gradient
                        .iter()
                        .zip(normed)
                        .map(|(gradient, normed)| gradient * normed),
                );
            }
            let sums = vectorized(
                #[inline(always)]
                || [sum(&products), sum(values)],
            );
            let [mean_product, mean_gradient] = sums.map(|sum| sum / values.len() as f32);
            let factor = weights[channel] * scale;
            for (image, gradient) in values.chunks_exact(num_pixels.max(1)).enumerate() {
                let pixels = images[plane(image)].iter();
                for ((result, gradient), pixel) in
                    results[plane(image)].iter_mut().zip(gradient).zip(pixels)
                {
                    let normed = (pixel - mean_value) * scale;
                    *result = factor * ((gradient - mean_gradient) - normed * mean_product);
                }
            }
            weight_gradients.push(sums[0]);
            bias_gradients.push(sums[1]);
        });
        (
            Array::new(results, shape),
            [weight_gradients, bias_gradients],
        )
    }
}
