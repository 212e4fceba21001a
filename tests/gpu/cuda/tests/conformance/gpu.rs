//! A GPU for one test. Errors are sticky, so tests in one process must not share a GPU.

use std::ffi::CString;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI32, Ordering};

use muster_standin_cuda::driver::*;
use muster_standin_cuda::{Handle, Out, Status};

/// The directory for injected faults and the log. Creating it configures the stand-in.
static DIR: LazyLock<PathBuf> = LazyLock::new(|| {
    let dir =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("standin-{}", std::process::id()));
    // An earlier process may have had the same id.
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    let log = dir.join("violations");
    // Ordinal 0 is GPU 1, selected by UUID. The list ends before its invalid entry.
    let indices: Vec<String> = (2..=99).map(|index| index.to_string()).collect();
    let visible = format!(
        "GPU-00000000-0000-0000-0000-000000000002,{},-1,0",
        indices.join(",")
    );
    for (name, value) in [
        ("STANDIN_GPUS", "100"),
        ("STANDIN_MEMORY_MIB", "1"),
        ("STANDIN_FAULTS", dir.to_str().unwrap()),
        ("STANDIN_VIOLATIONS", log.to_str().unwrap()),
        ("CUDA_VISIBLE_DEVICES", &visible),
    ] {
        // SAFETY: this program reads its environment only through `std`, which locks it.
        unsafe { std::env::set_var(name, value) };
    }
    dir
});

/// Calls a function that has one output parameter.
pub(crate) fn get<T>(call: impl FnOnce(Out<'_, T>) -> Status) -> Result<T, Status> {
    let mut value = MaybeUninit::uninit();
    match call(&mut value) {
        // SAFETY: a successful call has written its output.
        Status::Success => Ok(unsafe { value.assume_init() }),
        status => Err(status),
    }
}

#[track_caller]
pub(crate) fn ok(status: Status) {
    assert_eq!(status, Status::Success);
}

pub(crate) struct Gpu {
    pub(crate) ordinal: i32,
    pub(crate) context: Handle,
    pub(crate) stream: Handle,
}

impl Gpu {
    /// Takes an unused GPU, and makes its context current.
    pub(crate) fn new() -> Self {
        static NEXT_ORDINAL: AtomicI32 = AtomicI32::new(0);
        LazyLock::force(&DIR);
        ok(cuInit(0));
        let ordinal = NEXT_ORDINAL.fetch_add(1, Ordering::Relaxed);
        let context = get(|out| cuDevicePrimaryCtxRetain(out, ordinal)).unwrap();
        ok(cuCtxSetCurrent(context));
        let stream = new_stream();
        Self {
            ordinal,
            context,
            stream,
        }
    }

    /// Creates the file that injects a fault, and returns its path.
    pub(crate) fn inject(&self, fault: &str) -> PathBuf {
        let path = DIR.join(format!("{}.{fault}", self.ordinal + 1));
        std::fs::write(&path, "").unwrap();
        path
    }

    /// Returns the violations that were logged for this GPU.
    pub(crate) fn violations(&self) -> String {
        let log = std::fs::read_to_string(DIR.join("violations")).unwrap_or_default();
        let prefix = format!("CUDA stand-in: GPU {}: ", self.ordinal + 1);
        log.lines()
            .filter_map(|line| line.strip_prefix(&prefix))
            .collect()
    }

    pub(crate) fn upload<T>(&self, values: &[T]) -> u64 {
        let len = size_of_val(values);
        let address = get(|out| cuMemAlloc_v2(out, len)).unwrap();
        // SAFETY: `values` has `len` bytes.
        ok(unsafe { cuMemcpyHtoDAsync_v2(address, values.as_ptr() as usize, len, self.stream) });
        ok(cuStreamSynchronize(self.stream));
        address
    }

    /// Copies `count` numbers to the host, after the work on this GPU's stream.
    pub(crate) fn download<T: Copy + Default>(
        &self,
        address: u64,
        count: usize,
    ) -> Result<Vec<T>, Status> {
        let mut values = vec![T::default(); count];
        let host = values.as_mut_ptr() as usize;
        let len = size_of_val(&values[..]);
        // SAFETY: `values` has `len` bytes, and a copy to pageable memory blocks.
        match unsafe { cuMemcpyDtoHAsync_v2(host, address, len, self.stream) } {
            Status::Success => Ok(values),
            status => Err(status),
        }
    }
}

pub(crate) fn new_stream() -> Handle {
    get(|out| cuStreamCreate(out, 1)).unwrap()
}

/// Loads a kernel with one pointer parameter, which is in `%data`. `%index` is `%tid.x`, and `%own`
/// points to the 32-bit element with that index.
pub(crate) fn load(body: &str) -> Result<Handle, Status> {
    let text = format!(
        ".version 8.7 .target sm_75 .address_size 64
        .extern .shared .align 16 .b8 dynamic[];
        .global .align 4 .b8 table[8] = {{1, 0, 0, 0, 2}};
        .visible .entry test(.param .u64 .ptr .global .align 1 data) {{
            .reg .pred %p<4>; .reg .b32 %r<9>, %index; .reg .b64 %rd<9>, %data, %own;
            ld.param.b64 %data, [data];
            mov.u32 %index, %tid.x;
            mad.wide.u32 %own, %index, 4, %data;
            {body}
            ret;
        }}"
    );
    let text = CString::new(text).unwrap();
    // SAFETY: the text is NUL-terminated.
    let module = get(|out| unsafe { cuModuleLoadData(out, text.as_ptr()) })?;
    // SAFETY: the name is NUL-terminated.
    get(|out| unsafe { cuModuleGetFunction(out, module, c"test".as_ptr()) })
}

/// Launches a kernel from [`load`], with 256 bytes of dynamic shared memory.
pub(crate) fn launch(
    kernel: Handle,
    [grid, block]: [[u32; 3]; 2],
    stream: Handle,
    data: u64,
) -> Status {
    let arguments = [std::ptr::from_ref(&data).cast()];
    let [gx, gy, gz] = grid;
    let [bx, by, bz] = block;
    // SAFETY: the kernel has one 64-bit parameter.
    unsafe {
        cuLaunchKernel(
            kernel,
            gx,
            gy,
            gz,
            bx,
            by,
            bz,
            256,
            stream,
            arguments.as_ptr(),
            0,
        )
    }
}

/// Returns the launch size of one block.
pub(crate) fn one_block(num_threads: u32) -> [[u32; 3]; 2] {
    [[1, 1, 1], [num_threads, 1, 1]]
}
