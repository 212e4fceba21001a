//! A model with a large training state, and hardware baselines: the time to send or write the same
//! number of bytes.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Instant;

/// State values per parameter: the parameter and its two AdamW moments.
const VALUES_PER_PARAMETER: f64 = 3.0;

/// Returns the `--set` arguments that give `examples/digits/mlp.toml` a state of `megabytes`, and
/// make it train without evaluations or periodic checkpoints until it is stopped.
pub(crate) fn arguments(megabytes: u64) -> Vec<String> {
    // Solve for the width of two hidden layers between 64 inputs and 10 classes.
    let parameters = megabytes as f64 * 1e6 / 4.0 / VALUES_PER_PARAMETER;
    let width = (parameters + 37.0 * 37.0).sqrt() - 37.0;
    let settings = [
        &format!("model.hidden=[{width:.0}, {width:.0}]"),
        "train.epochs=100000",
        "train.logical_shards=4",
        "train.evaluate_every_steps=1000000",
        "checkpoint.every_steps=1000000",
    ];
    let words = settings.into_iter().flat_map(|setting| ["--set", setting]);
    words.map(str::to_owned).collect()
}

/// Returns nonzero bytes, because a virtual disk may skip blocks of zeros.
fn payload(megabytes: u64) -> Vec<u8> {
    let block: Vec<u8> = (0..1_000_000u32).map(|index| (index % 251) as u8).collect();
    block.repeat(megabytes as usize)
}

/// Returns the time in seconds to send `megabytes` over loopback TCP into a newly allocated buffer.
pub(crate) fn time_tcp_copy(megabytes: u64) -> io::Result<f64> {
    let bytes = payload(megabytes);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiver, _) = listener.accept()?;
    let start = Instant::now();
    let mut copy = vec![0; bytes.len()];
    std::thread::scope(|scope| {
        // If sending fails, the connection closes and the read reports it.
        scope.spawn(move || sender.write_all(&bytes));
        receiver.read_exact(&mut copy)?;
        Ok(start.elapsed().as_secs_f64())
    })
}

/// Returns the time in seconds to write and fsync `megabytes` in the temporary directory.
pub(crate) fn time_write(megabytes: u64) -> io::Result<f64> {
    let bytes = payload(megabytes);
    let folder = tempfile::tempdir()?;
    let start = Instant::now();
    let mut file = File::create(folder.path().join("state"))?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    Ok(start.elapsed().as_secs_f64())
}
