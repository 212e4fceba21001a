//! The local terminal, while a remote command controls it.

use std::io::{self, IsTerminal as _};

use muster_proto::v1;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use crate::render::output::has_cursor_control;

/// Resets the colors, shows the cursor, and turns off the alternate screen, mouse reports and
/// bracketed paste.
const RESET_MODES: &[u8] =
    b"\x1b[0m\x1b[?25h\x1b[?1047l\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\x1b[?2004l";

/// A guard that passes every key to this process, and restores the terminal when it is dropped.
pub(super) struct RawMode {
    saved: Termios,
}

impl RawMode {
    pub(super) fn enter() -> io::Result<Self> {
        let saved = tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { saved })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.saved);
    }
}

/// Whether both input and output are a terminal. A remote terminal would corrupt redirected output.
pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Returns the size of the terminal, or 24 by 80 if it has none.
pub(super) fn size() -> v1::TerminalSize {
    let size = tcgetwinsize(io::stdin()).ok();
    let size = size.filter(|size| size.ws_row > 0 && size.ws_col > 0);
    let (rows, columns) = size.map_or((24, 80), |size| (size.ws_row, size.ws_col));
    v1::TerminalSize {
        rows: rows.into(),
        columns: columns.into(),
    }
}

/// Cleans up the screen for a program that was disconnected before it could do so.
pub(super) fn reset_screen() {
    if has_cursor_control() {
        let _ = rustix::io::write(io::stdout(), RESET_MODES);
    }
    let _ = rustix::io::write(io::stdout(), b"\r\n");
}
