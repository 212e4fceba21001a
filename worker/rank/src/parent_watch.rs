//! Exits this process when the root of its process tree exits.

use std::io;
use std::thread;

/// The exit code of a process that exits because the root process has exited.
const EXIT_WITHOUT_ROOT: i32 = 3;

/// Exits this process when standard input is closed. Standard input is a pipe, and only the root
/// process holds the write end. The pipe therefore closes when the root exits for any reason.
/// Nothing is ever written to it.
///
/// # Errors
/// Returns an error if the thread cannot be spawned.
pub fn exit_with_tree_root() -> io::Result<()> {
    thread::Builder::new().name("tree".to_owned()).spawn(|| {
        // A read error is treated like end of file.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        std::process::exit(EXIT_WITHOUT_ROOT);
    })?;
    Ok(())
}
