//! A stand-in for `libnvidia-ml.so.1`, NVIDIA's management library, for tests on machines without a
//! GPU. It implements the functions that Muster calls, and never ships with the product. To use it,
//! link the built library under that name into a directory on `LD_LIBRARY_PATH`.
//!
//! | variable | meaning |
//! |---|---|
//! | `STANDIN_GPUS` | The number of GPUs, 1 by default |
//! | `STANDIN_CAPABILITY` | Their compute capability, `7.5` by default |
//! | `STANDIN_MEMORY_MIB` | Their total memory, 6144 by default |
//! | `STANDIN_USED_MIB` | The memory that other processes use, 0 by default |
//! | `STANDIN_ACCESSIBLE` | The GPUs that a control group exposes, such as `2,3`; all by default |
//! | `STANDIN_MIG` | If `true`, each GPU has one MIG instance, whose UUID starts with `MIG-` |
//! | `STANDIN_MACHINE` | A number for the first group of every UUID, 0 by default |
//! | `STANDIN_FAULTS` | A directory of injected faults and loads, which is read on every call |
//!
//! GPU `i` has the UUID `GPU-00000000-0000-0000-0000-0000000000XX` and the PCI address
//! `00000000:XX:00.0`, where `XX` is `i + 1` in hexadecimal. Workers claim GPUs by UUID, so tests
//! that run at the same time need different values of `STANDIN_MACHINE`.
//!
//! | file | fault |
//! |---|---|
//! | `<i>.ecc` | An uncorrectable ECC error: the counter is 1, and an ECC event and Xid 48 follow |
//! | `<i>.xid` | One Xid event for each new number in the file |
//! | `<i>.recovery` | The driver requests the recovery action with this number |
//! | `<i>.lost` | The GPU has fallen off the bus: its queries fail, and Xid 79 follows |
//! | `<function>.error` | The function, such as `nvmlInit_v2`, returns the code in the file |
//!
//! | file | load |
//! |---|---|
//! | `<i>.utilization` | A percentage, 0 by default, or several that take turns every 1/6 s |
//! | `<i>.used_mib` | The memory in use, in place of `STANDIN_USED_MIB` |
//!
//! The utilization is unsupported in MIG mode, or if its file has a word such as `unsupported`.
//!
//! 1. `machine`: the simulated machine.
//! 2. `abi`: NVML's return codes, and the checks that every call makes.
//! 3. `queries` and `events`: the exported functions.

#![expect(unsafe_code, reason = "the crate exports a C interface")]

mod abi;
mod events;
mod machine;
mod queries;
