//! The results of single instructions, at the edge cases that the PTX ISA defines.

use muster_standin_cuda::Status;

use crate::gpu::{Gpu, launch, load, ok, one_block};

/// Checks instructions that leave their result in `%r0`, `%rd0` or `%p0`.
fn check(cases: &[(&str, u64)]) {
    let gpu = Gpu::new();
    for (code, expected) in cases {
        let store = match code {
            _ if code.contains("%rd0") => "st.global.b64 [%data], %rd0;",
            _ if code.contains("%r0") => "st.global.b32 [%data], %r0;",
            _ => "selp.b32 %r0, 1, 0, %p0; st.global.b32 [%data], %r0;",
        };
        let kernel = load(&format!("{code}; {store}"));
        let data = gpu.upload(&[0_u64]);
        ok(launch(kernel.expect(code), one_block(1), gpu.stream, data));
        let actual = gpu.download::<u64>(data, 1).expect(code)[0];
        assert_eq!(actual, *expected, "{code} gives {actual:#x}");
    }
}

#[test]
fn integer_instructions_follow_their_type() {
    check(&[
        ("add.s32 %r1, -1, 2; cvt.u64.u32 %rd0, %r1", 1),
        ("cvt.s64.s32 %rd0, 0x80000000", 0xffff_ffff_8000_0000),
        ("cvt.s32.s8 %r0, 0x180", 0xffff_ff80),
        ("mul.wide.s32 %rd0, -2, 3", -6_i64 as u64),
        ("mul.wide.u32 %rd0, -1, 2", 0x1_ffff_fffe),
        ("mul.hi.u32 %r0, -1, -1", 0xffff_fffe),
        ("mul.hi.s32 %r0, -1, 1", 0xffff_ffff),
        ("mul.hi.u64 %rd0, -1, -1", u64::MAX - 1),
        ("mad.lo.s32 %r0, -3, 4, 20", 8),
        ("div.s32 %r0, -7, 2", -3_i32 as u32 as u64),
        ("div.u32 %r0, -7, 2", 0x7fff_fffc),
        ("rem.s32 %r0, -7, 2", 0xffff_ffff),
        ("min.s32 %r0, -1, 1", 0xffff_ffff),
        ("min.u32 %r0, -1, 1", 1),
        ("max.s32 %r0, -1, 1", 1),
        ("abs.s32 %r0, -5", 5),
        ("setp.lt.s32 %p0, -1, 0", 1),
        ("setp.lt.u32 %p0, -1, 0", 0),
        ("setp.eq.b32 %p0, -1, 0xffffffff", 1),
        ("setp.ne.b32 %p1, 0, 0; not.pred %p0, %p1", 1),
    ]);
}

#[test]
fn bit_instructions_clamp_and_extend() {
    check(&[
        ("shl.b32 %r0, 1, 32", 0),
        ("shr.u32 %r0, -1, 28", 15),
        ("shr.s32 %r0, 0x80000000, 99", 0xffff_ffff),
        ("shf.l.wrap.b32 %r0, 0x80000000, 1, 33", 3),
        ("shf.r.clamp.b32 %r0, 1, 2, 40", 2),
        ("bfe.u32 %r0, 0xabcd, 4, 8", 0xbc),
        ("bfe.s32 %r0, 0xabcd, 4, 8", 0xffff_ffbc),
        ("bfe.u32 %r0, -1, 28, 8", 15),
        ("bfi.b32 %r0, 0x12, 0xffff, 4, 8", 0xf12f),
        ("prmt.b32 %r0, 0x33221180, 0x77665544, 0x8741U", 0xff77_4411),
        ("clz.b32 %r0, 1", 31),
        ("popc.b32 %r0, -1", 32),
        ("brev.b32 %r0, 1", 0x8000_0000),
        ("mov.b64 %rd0, {-1, 2}", 0x2_ffff_ffff),
        ("mov.b64 %rd1, 0x500000007; mov.b64 {_, %r0}, %rd1", 5),
        ("ld.global.b32 %r0, [table+4]", 2),
    ]);
}

#[test]
fn floating_point_instructions_round_once_in_their_mode() {
    // 0f3F800000 is 1, 0f3F800001 is 1 + 2^-23, and 0f0D800000 is 2^-100.
    check(&[
        ("add.rn.f32 %r0, 0f3F800000, 0f33800000", 0x3f80_0000),
        ("add.rp.f32 %r0, 0f3F800000, 0f0D800000", 0x3f80_0001),
        ("sub.rz.f32 %r0, 0f3F800000, 0f0D800000", 0x3f7f_ffff),
        (
            "fma.rm.f32 %r0, 0fBF800000, 0f0D800000, 0fBF800000",
            0xbf80_0001,
        ),
        // (1 + 2^-23)^2 - (1 + 2^-22) = 2^-46, which a rounded product would lose.
        (
            "fma.rn.f32 %r0, 0f3F800001, 0f3F800001, 0fBF800002",
            0x2880_0000,
        ),
        ("mul.rn.f32 %r0, 0f00800000, 0f3F000000", 0x0040_0000),
        ("mul.rn.ftz.f32 %r0, 0f00800000, 0f3F000000", 0),
        ("mul.rz.f32 %r0, 0f7F7FFFFF, 0f40000000", 0x7f7f_ffff),
        ("div.rn.f32 %r0, 0f3F800000, 0f40400000", 0x3eaa_aaab),
        ("sqrt.rn.f32 %r0, 0f40000000", 0x3fb5_04f3),
        ("ex2.approx.ftz.f32 %r0, 0f40400000", 0x4100_0000),
        ("max.f32 %r0, 0f7FC00000, 0fBF800000", 0xbf80_0000),
        ("min.f32 %r0, 0f00000000, 0f80000000", 0x8000_0000),
        ("copysign.f32 %r0, 0f80000000, 0f3F800000", 0xbf80_0000),
        ("setp.ne.f32 %p0, 0f7FC00000, 0f00000000", 0),
        ("setp.neu.f32 %p0, 0f7FC00000, 0f00000000", 1),
        ("setp.num.f32 %p0, 0f3F800000, 0f00000000", 1),
        (
            "add.rn.f64 %rd0, 0d3FF0000000000000, 0d3CB0000000000000",
            0x3ff0_0000_0000_0001,
        ),
    ]);
}

#[test]
fn conversions_round_and_saturate() {
    check(&[
        ("cvt.rni.s32.f32 %r0, 0f40200000", 2),
        ("cvt.rmi.f32.f32 %r0, 0fBF000000", 0xbf80_0000),
        ("cvt.rzi.u32.f32 %r0, 0fBF800000", 0),
        ("cvt.rzi.s32.f32 %r0, 0f7F800000", 0x7fff_ffff),
        ("cvt.rzi.s32.f32 %r0, 0f7FC00000", 0),
        ("cvt.sat.f32.f32 %r0, 0f40000000", 0x3f80_0000),
        ("cvt.rn.f32.u32 %r0, -1", 0x4f80_0000),
        ("cvt.rn.f32.s64 %r0, -1", 0xbf80_0000),
        ("cvt.f64.f32 %rd0, 0f3F800000", 0x3ff0_0000_0000_0000),
        ("cvt.rn.f16.f32 %r0, 0f3F801000", 0x3c00),
        ("cvt.rn.f16.f32 %r0, 0f477FF000", 0x7c00),
        ("cvt.rn.f16.f32 %r0, 0fB3800000", 0x8001),
        ("cvt.f32.f16 %r0, 0x7bff", 0x477f_e000),
    ]);
}

#[test]
fn unknown_code_is_refused_at_load_and_logged() {
    let gpu = Gpu::new();
    for (code, expected) in [
        ("sad.u32 %r0, 1, 2, 3;", "sad.u32: unsupported instruction"),
        ("add.sat.s32 %r0, 1, 2;", "unsupported modifier .sat"),
        ("min.f32 %r0, %r1, %r2, %r3;", "unsupported operand"),
        ("mov.u32 %r0, %clock;", "unknown name %clock"),
        ("bra nowhere;", "unknown label"),
    ] {
        assert_eq!(load(code), Err(Status::InvalidPtx), "{code}");
        assert!(gpu.violations().contains(expected), "{}", gpu.violations());
    }
}
