//! The AVX2 and AVX-512 operations that the matrix product's kernel is written in.

use std::arch::x86_64::*;

/// A SIMD register of f32 values.
///
/// # Safety
/// Every method requires a CPU with the register's instruction set. Pointers must be valid for
/// `LANES` values, or for `len` values if the method takes a length, which is at most `LANES`.
pub(super) trait Vector: Copy {
    const LANES: usize;

    unsafe fn splat(value: f32) -> Self;
    unsafe fn load(source: *const f32) -> Self;
    unsafe fn store(self, target: *mut f32);
    /// Loads the first `len` lanes, and sets the others to 0.
    unsafe fn load_first(source: *const f32, len: usize) -> Self;
    unsafe fn store_first(self, target: *mut f32, len: usize);
    unsafe fn add(self, other: Self) -> Self;
    /// Computes `self * factor + sum` with a single rounding.
    unsafe fn mul_add(self, factor: Self, sum: Self) -> Self;
}

/// Defines each method as one expression of intrinsics.
macro_rules! methods {
    ($(fn $name:ident $arguments:tt $(-> $result:ty)? { $body:expr })*) => {$(
        #[inline(always)]
        unsafe fn $name $arguments $(-> $result)? {
            // SAFETY: the caller guarantees the instruction set and the validity of the pointers.
            unsafe { $body }
        }
    )*};
}

impl Vector for __m256 {
    const LANES: usize = 8;

    methods! {
        fn splat(value: f32) -> Self { _mm256_set1_ps(value) }
        fn load(source: *const f32) -> Self { _mm256_loadu_ps(source) }
        fn store(self, target: *mut f32) { _mm256_storeu_ps(target, self) }
        fn load_first(source: *const f32, len: usize) -> Self {
            _mm256_maskload_ps(source, first_of_8(len))
        }
        fn store_first(self, target: *mut f32, len: usize) {
            _mm256_maskstore_ps(target, first_of_8(len), self)
        }
        fn add(self, other: Self) -> Self { _mm256_add_ps(self, other) }
        fn mul_add(self, factor: Self, sum: Self) -> Self { _mm256_fmadd_ps(self, factor, sum) }
    }
}

impl Vector for __m512 {
    const LANES: usize = 16;

    methods! {
        fn splat(value: f32) -> Self { _mm512_set1_ps(value) }
        fn load(source: *const f32) -> Self { _mm512_loadu_ps(source) }
        fn store(self, target: *mut f32) { _mm512_storeu_ps(target, self) }
        fn load_first(source: *const f32, len: usize) -> Self {
            _mm512_maskz_loadu_ps(first_of_16(len), source)
        }
        fn store_first(self, target: *mut f32, len: usize) {
            _mm512_mask_storeu_ps(target, first_of_16(len), self)
        }
        fn add(self, other: Self) -> Self { _mm512_add_ps(self, other) }
        fn mul_add(self, factor: Self, sum: Self) -> Self { _mm512_fmadd_ps(self, factor, sum) }
    }
}

/// Returns a mask that selects the first `len` of 8 lanes.
#[inline]
#[target_feature(enable = "avx2")]
fn first_of_8(len: usize) -> __m256i {
    let lanes = _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7);
    _mm256_cmpgt_epi32(_mm256_set1_epi32(len as i32), lanes)
}

/// Returns a mask that selects the first `len` of 16 lanes.
#[inline(always)]
fn first_of_16(len: usize) -> __mmask16 {
    ((1_u32 << len) - 1) as __mmask16
}

/// The number of f32 values in a cache line.
pub(super) const CACHE_LINE: usize = 16;

/// Starts loading a cache line into the L1 cache. The address need not be valid.
#[inline(always)]
pub(super) fn prefetch(address: *const f32) {
    // SAFETY: every x86-64 CPU has SSE, and a prefetch never faults.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
}

/// Like [`prefetch`], for the L2 cache.
#[inline(always)]
pub(super) fn prefetch_l2(address: *const f32) {
    // SAFETY: every x86-64 CPU has SSE, and a prefetch never faults.
    unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) }
}

/// Transposes a block of 8 by 8 values. Each stride is the distance between rows.
///
/// # Safety
/// The CPU must have AVX, and both blocks must be valid.
#[inline(always)]
pub(super) unsafe fn transpose_8x8(
    source: *const f32,
    source_stride: usize,
    target: *mut f32,
    target_stride: usize,
) {
    // SAFETY: all offsets are within the two blocks.
    unsafe {
        for half in [0, 4] {
            // Pairing rows 4 apart while loading them saves the shuffles across 128-bit lanes.
            let mut rows = [_mm256_setzero_ps(); 4];
            for (index, row) in rows.iter_mut().enumerate() {
                let low = source.add(index * source_stride + half);
                *row = _mm256_loadu2_m128(low.add(4 * source_stride), low);
            }
            let [a, b, c, d] = rows;
            let low = [_mm256_unpacklo_ps(a, b), _mm256_unpacklo_ps(c, d)];
            let high = [_mm256_unpackhi_ps(a, b), _mm256_unpackhi_ps(c, d)];
            for (index, [ab, cd]) in [(half, low), (half + 2, high)] {
                let target = target.add(index * target_stride);
                _mm256_shuffle_ps::<0x44>(ab, cd).store(target);
                _mm256_shuffle_ps::<0xEE>(ab, cd).store(target.add(target_stride));
            }
        }
    }
}
