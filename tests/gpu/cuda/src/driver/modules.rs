//! Modules and kernel launches.

use std::ffi::{CStr, c_char};
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::devices::{
    DEFAULT_SHARED_BYTES, MAX_BLOCK_SIZE, MAX_GRID_SIZE, MAX_SHARED_BYTES, MAX_THREADS_PER_BLOCK,
};
use crate::context::Context;
use crate::handles::{Handle, Out, Table};
use crate::ptx::{self, Kernel, Launch};
use crate::settings::SETTINGS;
use crate::status::{Status, call, output, violation};

/// `CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES`
const MAX_DYNAMIC_SHARED_SIZE: u32 = 8;

/// The time that a launch adds to its stream's clock, besides its instructions.
const LAUNCH_TIME_NS: u64 = 5000;

/// The functions of each module.
static MODULES: Table<Vec<Handle>> = Table::new("module");
static FUNCTIONS: Table<Function> = Table::new("function");

struct Function {
    gpu: usize,
    kernel: Arc<Kernel>,
    max_dynamic_shared_bytes: AtomicU32,
}

/// Saves a module in `STANDIN_PTX`, under a name that depends only on its text.
fn save(text: &str) {
    if let Some(dir) = &SETTINGS.ptx_dir {
        let mut hasher = DefaultHasher::new();
        hasher.write(text.as_bytes());
        let path = dir.join(format!("{:016x}.ptx", hasher.finish()));
        // Several processes may save the same module, and any of them may be killed.
        let partial = path.with_extension(std::process::id().to_string());
        let saved = std::fs::write(&partial, text).and_then(|()| std::fs::rename(partial, path));
        saved.expect("STANDIN_PTX is a writable directory");
    }
}

/// # Safety
/// `text` must be a NUL-terminated string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleLoadData(module: Out<'_, Handle>, text: *const c_char) -> Status {
    // SAFETY: guaranteed by the caller.
    let text = unsafe { CStr::from_ptr(text) }.to_string_lossy();
    output(module, || {
        let gpu = Context::current()?.gpu;
        save(&text);
        let kernels = if SETTINGS.skips_kernels {
            vec![Kernel::default()]
        } else {
            ptx::load(&text, SETTINGS.architecture)
                .map_err(|error| violation(Status::InvalidPtx, format!("GPU {gpu}: {error}")))?
        };
        let functions = kernels.into_iter().map(|kernel| {
            let limit = DEFAULT_SHARED_BYTES.saturating_sub(kernel.shared_len as u32);
            FUNCTIONS.insert(Function {
                gpu,
                kernel: Arc::new(kernel),
                max_dynamic_shared_bytes: limit.into(),
            })
        });
        Ok(MODULES.insert(functions.collect::<Vec<_>>()))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuModuleUnload(module: Handle) -> Status {
    call(|| {
        let functions = MODULES.remove(module)?;
        functions
            .iter()
            .try_for_each(|function| FUNCTIONS.remove(*function).map(drop))
    })
}

/// # Safety
/// `name` must be a NUL-terminated string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleGetFunction(
    function: Out<'_, Handle>,
    module: Handle,
    name: *const c_char,
) -> Status {
    // SAFETY: guaranteed by the caller.
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
    output(function, || {
        for &function in &*MODULES.get(module)? {
            if FUNCTIONS.get(function)?.kernel.name == name || SETTINGS.skips_kernels {
                return Ok(function);
            }
        }
        Err(violation(
            Status::NotFound,
            format!("the module has no kernel {name}"),
        ))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuFuncSetAttribute(function: Handle, attribute: u32, value: u32) -> Status {
    call(|| {
        let function = FUNCTIONS.get(function)?;
        let total = function.kernel.shared_len + value as usize;
        if attribute != MAX_DYNAMIC_SHARED_SIZE || total > MAX_SHARED_BYTES as usize {
            let detail = format!("unsupported function attribute {attribute} = {value}");
            return Err(violation(Status::InvalidValue, detail));
        }
        function
            .max_dynamic_shared_bytes
            .store(value, Ordering::Relaxed);
        Ok(())
    })
}

/// # Safety
/// `arguments` must hold a pointer to a value for each of the kernel's parameters.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuLaunchKernel(
    function: Handle,
    grid_x: u32,
    grid_y: u32,
    grid_z: u32,
    block_x: u32,
    block_y: u32,
    block_z: u32,
    shared_bytes: u32,
    stream: Handle,
    arguments: *const *const u8,
    extra: usize,
) -> Status {
    call(|| {
        let context = Context::current()?;
        let function = FUNCTIONS.get(function)?;
        context.check_owns("kernel", function.gpu)?;
        let stream = context.stream(stream)?;
        let kernel = &function.kernel;
        let grid_size = [grid_x, grid_y, grid_z];
        let block_size = [block_x, block_y, block_z];
        let fits = |size: [u32; 3], max: [u32; 3]| (0..3).all(|i| (1..=max[i]).contains(&size[i]));
        let is_valid = fits(grid_size, MAX_GRID_SIZE)
            && fits(block_size, MAX_BLOCK_SIZE)
            && block_x * block_y * block_z <= MAX_THREADS_PER_BLOCK
            && kernel
                .block_size
                .is_none_or(|required| required == block_size)
            && shared_bytes <= function.max_dynamic_shared_bytes.load(Ordering::Relaxed)
            && extra == 0;
        if !is_valid {
            let detail = format!(
                "{}: invalid launch of {grid_size:?} blocks of {block_size:?} threads with \
                 {shared_bytes} bytes of shared memory",
                kernel.name
            );
            return Err(violation(Status::InvalidValue, detail));
        }
        let mut params = Vec::new();
        for (index, range) in kernel.params.iter().enumerate() {
            // SAFETY: guaranteed by the caller.
            let argument = unsafe { arguments.wrapping_add(index).read() };
            params.resize(range.start, 0);
            // SAFETY: guaranteed by the caller.
            params.extend(unsafe { std::slice::from_raw_parts(argument, range.len()) });
        }
        let launch = Launch {
            kernel: Arc::clone(kernel),
            grid_size,
            block_size,
            dynamic_shared_len: shared_bytes as usize,
            params,
        };
        stream.push(move |clock_ns| {
            *clock_ns += LAUNCH_TIME_NS;
            if !SETTINGS.skips_kernels {
                *clock_ns += launch.run(context.gpu)?;
            }
            Ok(())
        });
        Ok(())
    })
}
