//! Streams and events.
//!
//! An event's time is the number of warp instructions that its stream has executed, at one
//! nanosecond each. Autotuning therefore makes the same choices on every run, and prefers the
//! kernels that the interpreter runs fastest.

use std::sync::{Arc, Mutex, OnceLock};

use crate::context::{Context, STREAMS};
use crate::handles::{Handle, Out, Table, lock};
use crate::settings::SETTINGS;
use crate::status::{Status, call, output, violation};
use crate::stream::Mark;

/// `CU_STREAM_NON_BLOCKING`
const NON_BLOCKING: u32 = 1;
/// `CU_EVENT_DISABLE_TIMING`
const DISABLE_TIMING: u32 = 2;

static EVENTS: Table<Event> = Table::new("event");

struct Event {
    gpu: usize,
    has_timing: bool,
    latest: Mutex<Recording>,
}

/// The work that an event captured. It is empty before the event is first recorded.
#[derive(Clone, Default)]
struct Recording {
    marks: Vec<Mark>,
    time_ns: Arc<OnceLock<u64>>,
}

fn recording(event: Handle) -> Result<Recording, Status> {
    Ok(lock(&EVENTS.get(event)?.latest).clone())
}

fn record(context: &Context, event: Handle, recording: Recording) -> Result<(), Status> {
    let event = EVENTS.get(event)?;
    context.check_owns("event", event.gpu)?;
    *lock(&event.latest) = recording;
    Ok(())
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxGetStreamPriorityRange(
    least: Out<'_, i32>,
    greatest: Out<'_, i32>,
) -> Status {
    least.write(0);
    output(greatest, || Context::current().map(|_| -5))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamCreate(stream: Out<'_, Handle>, flags: u32) -> Status {
    output(stream, || match flags {
        NON_BLOCKING => Ok(Context::current()?.new_stream()),
        _ => Err(violation(
            Status::NotSupported,
            "blocking streams are not supported",
        )),
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamCreateWithPriority(
    stream: Out<'_, Handle>,
    flags: u32,
    _priority: i32,
) -> Status {
    cuStreamCreate(stream, flags)
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamDestroy_v2(stream: Handle) -> Status {
    call(|| STREAMS.remove(stream).map(|stream| stream.close()))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamQuery(stream: Handle) -> Status {
    call(|| Context::current()?.stream(stream)?.end().poll())
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamSynchronize(stream: Handle) -> Status {
    call(|| Context::current()?.stream(stream)?.end().wait())
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamWaitEvent(stream: Handle, event: Handle, _flags: u32) -> Status {
    call(|| {
        let stream = Context::current()?.stream(stream)?;
        let recording = recording(event)?;
        if !SETTINGS.skips_waits {
            stream.push(move |_| {
                // An error has already been recorded in the context where it occurred.
                let _ = recording.marks.iter().try_for_each(Mark::wait);
                Ok(())
            });
        }
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventCreate(event: Out<'_, Handle>, flags: u32) -> Status {
    output(event, || {
        Ok(EVENTS.insert(Event {
            gpu: Context::current()?.gpu,
            has_timing: flags & DISABLE_TIMING == 0,
            latest: Mutex::default(),
        }))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventDestroy_v2(event: Handle) -> Status {
    call(|| EVENTS.remove(event).map(drop))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventRecord(event: Handle, stream: Handle) -> Status {
    call(|| {
        let context = Context::current()?;
        let mut recording = Recording::default();
        let time_ns = Arc::clone(&recording.time_ns);
        recording
            .marks
            .push(context.stream(stream)?.push(move |clock_ns| {
                time_ns.get_or_init(|| *clock_ns);
                Ok(())
            }));
        record(&context, event, recording)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxRecordEvent(context: Handle, event: Handle) -> Status {
    call(|| {
        let context = Context::get(context)?;
        let recording = Recording {
            marks: context.ends(),
            ..Recording::default()
        };
        record(&context, event, recording)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventQuery(event: Handle) -> Status {
    call(|| recording(event)?.marks.iter().try_for_each(Mark::poll))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventSynchronize(event: Handle) -> Status {
    call(|| recording(event)?.marks.iter().try_for_each(Mark::wait))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventElapsedTime_v2(
    time_ms: Out<'_, f32>,
    start: Handle,
    end: Handle,
) -> Status {
    let time_ns = |event: Handle| {
        let recording = recording(event)?;
        recording.marks.iter().try_for_each(Mark::poll)?;
        match recording.time_ns.get() {
            Some(time_ns) if EVENTS.get(event)?.has_timing => Ok(*time_ns as f64),
            _ => Err(violation(Status::InvalidHandle, "the event has no time")),
        }
    };
    output(time_ms, || {
        Ok(((time_ns(end)? - time_ns(start)?) / 1e6) as f32)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventElapsedTime(time_ms: Out<'_, f32>, start: Handle, end: Handle) -> Status {
    cuEventElapsedTime_v2(time_ms, start, end)
}
