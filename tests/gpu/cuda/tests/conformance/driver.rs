//! Devices, contexts, the ordering of streams, and injected faults.

use muster_standin_cuda::driver::*;
use muster_standin_cuda::{Handle, Status};

use crate::gpu::{Gpu, get, launch, load, new_stream, ok, one_block};

/// Queues a kernel that adds 1 to a number.
fn increment(stream: Handle, data: u64) -> Status {
    let kernel = load("atom.global.add.u32 %r0, [%own], 1;").unwrap();
    launch(kernel, one_block(1), stream, data)
}

fn new_event() -> Handle {
    get(|out| cuEventCreate(out, 0)).unwrap()
}

#[test]
fn visible_devices_are_selected_by_index_and_uuid() {
    Gpu::new();
    assert_eq!(get(|out| cuDeviceGetCount(out)), Ok(99));
    let last_uuid_byte = |device| get(|out| cuDeviceGetUuid_v2(out, device)).map(|uuid| uuid[15]);
    assert_eq!(
        [0, 1, 99].map(last_uuid_byte),
        [Ok(2), Ok(3), Err(Status::InvalidDevice)]
    );
}

#[test]
fn stream_sees_another_streams_work_only_after_waiting_for_it() {
    let gpu = Gpu::new();
    let producer = new_stream();
    let event = new_event();
    let data = gpu.upload(&[0_u32]);
    ok(increment(producer, data));
    ok(cuEventRecord(event, producer));
    ok(increment(producer, data));
    assert_eq!(gpu.download(data, 1), Ok(vec![0_u32]));

    ok(cuStreamWaitEvent(gpu.stream, event, 0));
    // Recording again does not affect the wait that is already queued.
    ok(cuCtxRecordEvent(gpu.context, event));
    assert_eq!(gpu.download(data, 1), Ok(vec![1_u32]));

    ok(cuStreamWaitEvent(gpu.stream, event, 0));
    assert_eq!(gpu.download(data, 1), Ok(vec![2_u32]));
}

#[test]
fn pageable_memory_is_staged_and_pinned_memory_is_read_late() {
    let gpu = Gpu::new();
    let data = gpu.upload(&[0_u32; 2]);
    let mut pageable = 0_u32;
    let pinned = get(|out| cuMemAllocHost_v2(out, 4)).unwrap() as *mut u32;
    for (offset, host) in [(0, &raw mut pageable), (4, pinned)] {
        // SAFETY: both pointers stay valid for the whole test.
        let write = |value| unsafe { host.write(value) };
        write(1);
        // SAFETY: as above.
        ok(unsafe { cuMemcpyHtoDAsync_v2(data + offset, host as usize, 4, gpu.stream) });
        write(2);
    }
    assert_eq!(gpu.download(data, 2), Ok(vec![1_u32, 2]));
}

#[test]
fn pitched_copy_skips_the_padding() {
    let gpu = Gpu::new();
    let from = gpu.upload(&[1_u8, 2, 3, 4, 5, 6]);
    let to = get(|out| cuMemAlloc_v2(out, 5)).unwrap();
    let side = |device, pitch| CopySide {
        memory_type: 2,
        device,
        pitch,
        ..CopySide::default()
    };
    let copy = Copy2d {
        from: side(from, 3),
        to: side(to, 2),
        width_bytes: 2,
        height: 2,
    };
    // SAFETY: the copy involves no host memory.
    ok(unsafe { cuMemcpy2DAsync_v2(&copy, gpu.stream) });
    assert_eq!(gpu.download(to, 5), Ok(vec![1_u8, 2, 4, 5, 0xff]));
}

#[test]
fn memory_that_is_freed_on_another_stream_cannot_be_used() {
    let gpu = Gpu::new();
    let other = new_stream();
    let data = gpu.upload(&[0_u32]);
    ok(increment(gpu.stream, data));
    ok(cuMemFreeAsync(data, other));
    ok(cuStreamSynchronize(other));
    assert_eq!(cuStreamSynchronize(gpu.stream), Status::IllegalAddress);
    assert!(gpu.violations().contains("was freed"));
}

#[test]
fn objects_of_another_gpu_are_refused() {
    let first = Gpu::new();
    let kernel = load("").unwrap();
    let data = first.upload(&[0_u32]);
    let second = Gpu::new();
    assert_eq!(
        launch(kernel, one_block(1), second.stream, 0),
        Status::InvalidHandle
    );
    assert_eq!(increment(first.stream, data), Status::InvalidHandle);
    ok(increment(second.stream, data));
    assert_eq!(cuCtxSynchronize(), Status::IllegalAddress);
    assert!(
        second
            .violations()
            .contains(&format!("{data:#x} belongs to GPU"))
    );
}

#[test]
fn calls_need_a_live_current_context() {
    let gpu = Gpu::new();
    let on_other_thread = std::thread::spawn(|| cuCtxSynchronize()).join().unwrap();
    assert_eq!(on_other_thread, Status::InvalidContext);
    ok(cuDevicePrimaryCtxRelease_v2(gpu.ordinal));
    assert_eq!(cuCtxSynchronize(), Status::ContextIsDestroyed);
}

#[test]
fn invalid_launch_sizes_are_refused() {
    let gpu = Gpu::new();
    for size in [one_block(0), [[1; 3], [64, 32, 1]], [[1, 65536, 1], [1; 3]]] {
        assert_eq!(
            launch(load("").unwrap(), size, gpu.stream, 0),
            Status::InvalidValue
        );
    }
}

#[test]
fn event_times_are_repeatable() {
    let gpu = Gpu::new();
    let start = new_event();
    let end = new_event();
    let data = gpu.upload(&[0_u32]);
    let [first, second] = [(); 2].map(|()| {
        ok(cuEventRecord(start, gpu.stream));
        ok(increment(gpu.stream, data));
        ok(cuEventRecord(end, gpu.stream));
        ok(cuEventSynchronize(end));
        get(|out| cuEventElapsedTime_v2(out, start, end)).unwrap()
    });
    assert!(first > 0.0 && first == second, "{first} and {second} ms");
}

#[test]
fn injected_errors_are_asynchronous_and_sticky() {
    for (fault, status) in [
        ("ecc", Status::EccUncorrectable),
        ("launch", Status::LaunchFailed),
    ] {
        let gpu = Gpu::new();
        let data = gpu.upload(&[0_u32]);
        let file = gpu.inject(fault);
        ok(increment(gpu.stream, data));
        assert_eq!(cuStreamSynchronize(gpu.stream), status);
        std::fs::remove_file(file).unwrap();
        assert_eq!(get(|out| cuMemAlloc_v2(out, 4)), Err(status));
        assert_eq!(gpu.violations(), "");
    }
}

#[test]
fn running_out_of_memory_is_not_sticky() {
    let gpu = Gpu::new();
    let allocate = |len| get(|out| cuMemAlloc_v2(out, len));
    let all = allocate(1 << 20).unwrap();
    assert_eq!(allocate(1), Err(Status::OutOfMemory));
    ok(cuMemFree_v2(all));
    let file = gpu.inject("oom");
    assert_eq!(allocate(1), Err(Status::OutOfMemory));
    std::fs::remove_file(file).unwrap();
    assert!(allocate(1).is_ok());
}

#[test]
fn hung_gpu_completes_nothing_until_it_recovers() {
    let gpu = Gpu::new();
    let data = gpu.upload(&[0_u32]);
    let file = gpu.inject("hang");
    ok(increment(gpu.stream, data));
    for _ in 0..20 {
        assert_eq!(cuStreamQuery(gpu.stream), Status::NotReady);
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    std::fs::remove_file(file).unwrap();
    assert_eq!(gpu.download(data, 1), Ok(vec![1_u32]));
}
