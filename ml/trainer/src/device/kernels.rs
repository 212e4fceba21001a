//! CubeCL kernels for every Burn device: optimizer updates, fixed-order tree sums, dropout masks,
//! norms and detection of non-finite values. Each must be bitwise identical to its host
//! implementation. The `ops` and `memory` modules launch them.
//!
//! Every product is rounded before it is added ([`rounded_mul`]). Otherwise GPU compilers would
//! contract `a * b + c` into a fused multiply-add, and the results would differ from the host's.

use cubecl::prelude::*;

use crate::rng;

/// The number of partial sums per norm block; see [`crate::clip::LANES`].
pub(crate) const LANES: usize = crate::clip::LANES;

/// The number of elements per norm block.
pub(crate) const BLOCK: usize = crate::clip::BLOCK;

/// The group code of a weight, as packed by [`super::Groups`].
pub(crate) const WEIGHT: u32 = 0;
/// The group code of a buffer. Biases use a third code.
pub(crate) const BUFFER: u32 = 2;

/// Returns the rounded product `a * b`. A fused multiply-add with -0.0 leaves the product
/// unchanged, and the compiler may not fuse its result with the next operation.
#[cube]
fn rounded_mul(a: f32, b: f32) -> f32 {
    fma(a, b, f32::new(-0.0_f32))
}

/// Like [`rounded_mul`], for f64.
#[cube]
fn rounded_mul_f64(a: f64, b: f64) -> f64 {
    fma(a, b, f64::new(-0.0_f32))
}

/// The sentinel position for "no non-finite value".
const NO_POSITION: u32 = u32::MAX;

/// Unpacks the group of element `pos`. Each word holds sixteen two-bit codes.
#[cube]
fn unpack_group(groups: &[u32], pos: usize) -> u32 {
    (groups[pos / 16] >> ((pos % 16) as u32 * 2)) & 3
}

/// Converts an element's sum over all shards to its gradient. The gradient is the mean times the
/// clipping factor. Buffers are not clipped.
#[cube]
fn scaled_gradient(sum: f32, group: u32, num_shards: f32, factor: f32) -> f32 {
    let mean = sum / num_shards;
    let mut gradient = mean;
    if group != BUFFER {
        gradient = rounded_mul(mean, factor);
    }
    gradient
}

/// `torch.optim.SGD` without momentum. Matches `Sgd::update`.
#[cube(launch)]
pub(crate) fn sgd(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    new_parameters: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let gradient = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = gradient;
        if group != BUFFER {
            let decay = select(group == WEIGHT, weight_decay, f32::new(0.0_f32));
            let parameter = parameters[pos];
            updated = parameter + rounded_mul(step_size, gradient + rounded_mul(decay, parameter));
        }
        new_parameters[pos] = updated;
    }
}

/// `torch.optim.SGD` with momentum. Matches `Sgd::update`.
#[cube(launch)]
pub(crate) fn sgd_momentum(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    velocities: &[f32],
    new_parameters: &mut [f32],
    new_velocities: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay: f32,
    momentum: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let gradient = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = gradient;
        let mut velocity = velocities[pos];
        if group != BUFFER {
            let decay = select(group == WEIGHT, weight_decay, f32::new(0.0_f32));
            let parameter = parameters[pos];
            velocity = rounded_mul(momentum, velocity) + (gradient + rounded_mul(decay, parameter));
            updated = parameter + rounded_mul(step_size, velocity);
        }
        new_parameters[pos] = updated;
        new_velocities[pos] = velocity;
    }
}

/// `torch.optim.Adam` and `AdamW`. Matches `Adam::update`. Weights are first multiplied by
/// `weight_decay_factor` (AdamW's decoupled decay). Then `weight_decay` times the weight is added
/// to the gradient (Adam's L2 penalty).
#[cube(launch)]
pub(crate) fn adam(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    exp_avg: &[f32],
    exp_avg_sq: &[f32],
    new_parameters: &mut [f32],
    new_exp_avg: &mut [f32],
    new_exp_avg_sq: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay_factor: f32,
    weight_decay: f32,
    one_minus_beta1: f32,
    beta2: f32,
    one_minus_beta2: f32,
    bias_correction2_sqrt: f32,
    epsilon: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let mean = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = mean;
        let mut first_moment = exp_avg[pos];
        let mut second_moment = exp_avg_sq[pos];
        if group != BUFFER {
            let is_weight = group == WEIGHT;
            let decay_factor = select(is_weight, weight_decay_factor, f32::new(1.0_f32));
            let decay = select(is_weight, weight_decay, f32::new(0.0_f32));
            let parameter = rounded_mul(parameters[pos], decay_factor);
            let gradient = mean + rounded_mul(decay, parameter);
            first_moment += rounded_mul(one_minus_beta1, gradient - first_moment);
            second_moment = rounded_mul(beta2, second_moment)
                + rounded_mul(rounded_mul(one_minus_beta2, gradient), gradient);
            let scale = second_moment.sqrt() / bias_correction2_sqrt + epsilon;
            updated = parameter + rounded_mul(step_size, first_moment) / scale;
        }
        new_parameters[pos] = updated;
        new_exp_avg[pos] = first_moment;
        new_exp_avg_sq[pos] = second_moment;
    }
}

/// Returns RMSprop's new average of the squared gradient.
#[cube]
fn average_square(square_avg: f32, gradient: f32, alpha: f32, one_minus_alpha: f32) -> f32 {
    rounded_mul(alpha, square_avg) + rounded_mul(rounded_mul(one_minus_alpha, gradient), gradient)
}

/// `torch.optim.RMSprop` without momentum. Matches `RmsProp::update`.
#[cube(launch)]
pub(crate) fn rmsprop(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    square_avgs: &[f32],
    new_parameters: &mut [f32],
    new_square_avgs: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay: f32,
    alpha: f32,
    one_minus_alpha: f32,
    epsilon: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let mean = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = mean;
        let mut square_avg = square_avgs[pos];
        if group != BUFFER {
            let decay = select(group == WEIGHT, weight_decay, f32::new(0.0_f32));
            let parameter = parameters[pos];
            let gradient = mean + rounded_mul(decay, parameter);
            square_avg = average_square(square_avg, gradient, alpha, one_minus_alpha);
            updated = parameter + rounded_mul(step_size, gradient / (square_avg.sqrt() + epsilon));
        }
        new_parameters[pos] = updated;
        new_square_avgs[pos] = square_avg;
    }
}

/// `torch.optim.RMSprop` with momentum. Matches `RmsProp::update`.
#[cube(launch)]
pub(crate) fn rmsprop_momentum(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    square_avgs: &[f32],
    velocities: &[f32],
    new_parameters: &mut [f32],
    new_square_avgs: &mut [f32],
    new_velocities: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay: f32,
    alpha: f32,
    one_minus_alpha: f32,
    epsilon: f32,
    momentum: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let mean = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = mean;
        let mut square_avg = square_avgs[pos];
        let mut velocity = velocities[pos];
        if group != BUFFER {
            let decay = select(group == WEIGHT, weight_decay, f32::new(0.0_f32));
            let parameter = parameters[pos];
            let gradient = mean + rounded_mul(decay, parameter);
            square_avg = average_square(square_avg, gradient, alpha, one_minus_alpha);
            velocity = rounded_mul(momentum, velocity) + gradient / (square_avg.sqrt() + epsilon);
            updated = parameter + rounded_mul(step_size, velocity);
        }
        new_parameters[pos] = updated;
        new_square_avgs[pos] = square_avg;
        new_velocities[pos] = velocity;
    }
}

/// Lion. Matches `Lion::update`.
#[cube(launch)]
pub(crate) fn lion(
    grad_sums: &[f32],
    groups: &[u32],
    parameters: &[f32],
    exp_avgs: &[f32],
    new_parameters: &mut [f32],
    new_exp_avgs: &mut [f32],
    num_shards: f32,
    factor: f32,
    step_size: f32,
    weight_decay_factor: f32,
    beta1: f32,
    one_minus_beta1: f32,
    beta2: f32,
    one_minus_beta2: f32,
) {
    let pos = ABSOLUTE_POS;
    if pos < new_parameters.len() {
        let group = unpack_group(groups, pos);
        let gradient = scaled_gradient(grad_sums[pos], group, num_shards, factor);
        let mut updated = gradient;
        let mut exp_avg = exp_avgs[pos];
        if group != BUFFER {
            let decay_factor = select(group == WEIGHT, weight_decay_factor, f32::new(1.0_f32));
            let direction = rounded_mul(beta1, exp_avg) + rounded_mul(one_minus_beta1, gradient);
            let zero = f32::new(0.0_f32);
            let sign_unless_positive = select(direction < zero, f32::new(-1.0_f32), zero);
            let sign = select(direction > zero, f32::new(1.0_f32), sign_unless_positive);
            updated = rounded_mul(decay_factor, parameters[pos]) - rounded_mul(step_size, sign);
            exp_avg = rounded_mul(beta2, exp_avg) + rounded_mul(one_minus_beta2, gradient);
        }
        new_parameters[pos] = updated;
        new_exp_avgs[pos] = exp_avg;
    }
}

/// Sums `parts`, each as long as `sum`, by running `values[into] += values[from]` for each of
/// `additions` in order. The caller orders `additions` to follow the fixed reduction tree. Matches
/// [`super::memory::sum_on_host`].
#[cube(launch)]
pub(crate) fn sum(
    parts: &Sequence<Box<[f32]>>,
    sum: &mut [f32],
    #[comptime] additions: Vec<(usize, usize)>,
) {
    let pos = ABSOLUTE_POS;
    if pos < sum.len() {
        let num_parts = parts.len().comptime();
        if comptime![num_parts == 0] {
            sum[pos] = f32::new(0.0_f32);
        } else {
            let mut values = Array::<f32>::new(num_parts);
            #[unroll]
            for i in 0..num_parts {
                values[i] = parts[i][pos];
            }
            #[unroll]
            for i in 0..comptime![additions.len()] {
                let into = comptime![additions[i].0];
                let from = comptime![additions[i].1];
                values[into] += values[from];
            }
            sum[pos] = values[0usize];
        }
    }
}

/// Generates an inverted dropout mask: `keep_scale` if the upper 24 bits of the random word are
/// below `threshold`, otherwise 0. Each thread handles four elements. Matches `RngStream::mask`.
#[cube(launch)]
pub(crate) fn mask(
    out: &mut [f32],
    key0: u32,
    key1: u32,
    name0: u32,
    name1: u32,
    threshold: u32,
    keep_scale: f32,
) {
    let block = ABSOLUTE_POS;
    let start = block * 4;
    if start < out.len() {
        let mut words = Array::<u32>::new(4usize);
        words[0usize] = block as u32;
        words[1usize] = 0u32.runtime();
        words[2usize] = name0;
        words[3usize] = name1;
        let mut first_key = key0;
        let mut second_key = key1;
        #[unroll]
        for round in 0..comptime![rng::ROUNDS] {
            if comptime![round > 0] {
                first_key += comptime![rng::WEYL[0]];
                second_key += comptime![rng::WEYL[1]];
            }
            let product0 = u64::cast_from(words[0usize])
                * u64::cast_from(comptime![rng::MULTIPLIERS[0]].runtime());
            let product1 = u64::cast_from(words[2usize])
                * u64::cast_from(comptime![rng::MULTIPLIERS[1]].runtime());
            let mixed0 = u32::cast_from(product1 >> 32) ^ words[1usize] ^ first_key;
            let mixed1 = u32::cast_from(product0 >> 32) ^ words[3usize] ^ second_key;
            words[0usize] = mixed0;
            words[1usize] = u32::cast_from(product1 & 4_294_967_295);
            words[2usize] = mixed1;
            words[3usize] = u32::cast_from(product0 & 4_294_967_295);
        }
        #[unroll]
        for i in 0..4usize {
            if start + i < out.len() {
                out[start + i] = select((words[i] >> 8) < threshold, keep_scale, f32::new(0.0_f32));
            }
        }
    }
}

/// Computes two values for each lane of each block:
///
/// - The f64 sum of squares of `value / divisor`, excluding buffers.
/// - The position in the block of the first non-finite value, or `u32::MAX` if there is none.
#[cube(launch)]
pub(crate) fn lane_stats(
    values: &[f32],
    groups: &[u32],
    squares: &mut [f64],
    non_finite_positions: &mut [u32],
    divisor: f32,
) {
    let thread = ABSOLUTE_POS;
    if thread < squares.len() {
        let block = thread / LANES;
        let lane = thread % LANES;
        let mut sum = f64::new(0.0_f32);
        let mut first_non_finite = NO_POSITION.runtime();
        for row in 0..comptime![BLOCK / LANES] {
            let offset = row * LANES + lane;
            let pos = block * BLOCK + offset;
            if pos < values.len() {
                let value = values[pos];
                let exponent = (u32::reinterpret(value) >> 23) & 255;
                if exponent == 255 && first_non_finite == NO_POSITION {
                    first_non_finite = offset as u32;
                }
                if unpack_group(groups, pos) != BUFFER {
                    let mean = f64::cast_from(value / divisor);
                    sum += rounded_mul_f64(mean, mean);
                }
            }
        }
        squares[thread] = sum;
        non_finite_positions[thread] = first_non_finite;
    }
}

/// Combines the lanes of each block, in order, into three words: the low and high words of the sum
/// of squares, and the position of the first non-finite value.
#[cube(launch)]
pub(crate) fn block_stats(squares: &[f64], non_finite_positions: &[u32], stats: &mut [u32]) {
    let block = ABSOLUTE_POS;
    if block < stats.len() / 3 {
        let mut sum = f64::new(0.0_f32);
        let mut first_non_finite = NO_POSITION.runtime();
        for lane in 0..comptime![LANES] {
            sum += squares[block * LANES + lane];
            let lane_first = non_finite_positions[block * LANES + lane];
            if lane_first < first_non_finite {
                first_non_finite = lane_first;
            }
        }
        let bits = u64::reinterpret(sum);
        stats[block * 3] = u32::cast_from(bits & 4_294_967_295);
        stats[block * 3 + 1] = u32::cast_from(bits >> 32);
        stats[block * 3 + 2] = first_non_finite;
    }
}
