//! Run-time selection of the SIMD instruction set. AVX2 and AVX-512 give bitwise-identical results,
//! because every kernel applies the same operations to each element in the same order.
#![allow(
    unsafe_code,
    reason = "calls code that was compiled for CPU features detected at run time"
)]

use std::ffi::{OsStr, OsString};
use std::sync::LazyLock;

/// The CPU features that this process may use, as set by `MUSTER_CPU_FEATURES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuFeatures {
    /// All features of the CPU.
    Native,
    /// No x86 features newer than AVX2.
    Avx2,
}

/// An invalid value of `MUSTER_CPU_FEATURES`.
#[derive(Debug, thiserror::Error)]
#[error("MUSTER_CPU_FEATURES is {0:?}; set it to avx2 or native, or unset it")]
pub struct CpuFeaturesError(OsString);

impl CpuFeatures {
    /// Reads `MUSTER_CPU_FEATURES`. Programs should call this at start-up to report an invalid
    /// value, which tensor operations treat as `native`.
    ///
    /// # Errors
    /// Returns an error unless the variable is unset, empty, `avx2` or `native`.
    pub fn from_env() -> Result<Self, CpuFeaturesError> {
        Self::parse(&std::env::var_os("MUSTER_CPU_FEATURES").unwrap_or_default())
    }

    fn parse(text: &OsStr) -> Result<Self, CpuFeaturesError> {
        match text.to_ascii_lowercase().to_str() {
            Some("" | "native") => Ok(Self::Native),
            Some("avx2") => Ok(Self::Avx2),
            _ => Err(CpuFeaturesError(text.to_owned())),
        }
    }
}

/// An instruction set that this CPU supports. Unsafe code relies on that, so values must come from
/// [`Self::current`] or [`Self::supported`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InstructionSet {
    /// The instructions that every CPU of the target architecture supports, including NEON on ARM.
    Baseline,
    /// AVX2 and FMA.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// AVX-512 F, DQ, BW and VL.
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl InstructionSet {
    /// Returns the instruction set that this process uses.
    #[inline]
    pub(crate) fn current() -> Self {
        static CURRENT: LazyLock<InstructionSet> = LazyLock::new(|| {
            let features = CpuFeatures::from_env().unwrap_or(CpuFeatures::Native);
            let widest = InstructionSet::supported(features).pop();
            widest.unwrap_or(InstructionSet::Baseline)
        });
        *CURRENT
    }

    /// Returns the instruction sets that this CPU supports and `features` allows, narrowest first.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn supported(features: CpuFeatures) -> Vec<Self> {
        let mut sets = vec![Self::Baseline];
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") {
            sets.push(Self::Avx2);
            if features == CpuFeatures::Native
                && is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512vl")
            {
                sets.push(Self::Avx512);
            }
        }
        sets
    }

    /// Returns the only instruction set of this architecture.
    #[cfg(not(target_arch = "x86_64"))]
    pub(crate) fn supported(_: CpuFeatures) -> Vec<Self> {
        vec![Self::Baseline]
    }

    /// Runs `work`, compiled for this instruction set.
    #[inline(always)]
    pub(crate) fn run<R>(self, work: impl FnOnce() -> R) -> R {
        match self {
            Self::Baseline => work(),
            // SAFETY: `supported` has detected the features.
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => unsafe { with_avx2(work) },
            // SAFETY: `supported` has detected the features.
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => unsafe { with_avx512(work) },
        }
    }
}

/// Runs `work` with the widest SIMD instructions that this process may use. This affects speed but
/// not results, because no operations are fused and no sums are reordered. Only code that is
/// inlined into `work` benefits.
#[inline(always)]
pub fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    InstructionSet::current().run(work)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
    work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512dq,avx512bw,avx512vl")]
fn with_avx512<R>(work: impl FnOnce() -> R) -> R {
    work()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exponential::{exp, sigmoid};
    use crate::reduce::sum;

    #[test]
    fn variable_accepts_avx2_and_native_only() {
        let parse = |text: &str| CpuFeatures::parse(text.as_ref()).map_err(|e| e.to_string());
        assert_eq!(parse(""), Ok(CpuFeatures::Native));
        assert_eq!(parse("native"), Ok(CpuFeatures::Native));
        assert_eq!(parse("AVX2"), Ok(CpuFeatures::Avx2));
        let message = r#"MUSTER_CPU_FEATURES is "avx"; set it to avx2 or native, or unset it"#;
        assert_eq!(parse("avx"), Err(message.to_owned()));
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn limit_to_avx2_removes_only_avx512() {
        let mut expected = InstructionSet::supported(CpuFeatures::Native);
        expected.retain(|set| *set != InstructionSet::Avx512);
        assert_eq!(InstructionSet::supported(CpuFeatures::Avx2), expected);
    }

    #[test]
    fn vectorized_loops_match_scalar_code_bitwise() {
        for len in [0, 1, 15, 17, 63, 129, 1001] {
            let inputs = || (0..len).map(|index| (index * 37 % 201) as f32 * 0.47 - 90.0);
            let scalar = |x| std::hint::black_box(exp(x) + sigmoid(x));
            let expected: Vec<f32> = inputs().map(scalar).collect();
            for set in InstructionSet::supported(CpuFeatures::Native) {
                let mut values: Vec<f32> = inputs().collect();
                let total = set.run(
                    #[inline(always)]
                    || {
                        for value in &mut values {
                            *value = exp(*value) + sigmoid(*value);
                        }
                        sum(&values)
                    },
                );
                assert_eq!((&values, total), (&expected, sum(&expected)), "{set:?}");
            }
        }
    }
}
