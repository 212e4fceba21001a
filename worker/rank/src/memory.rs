//! The current and peak memory usage of this process, as reported by Linux.

/// Returns the peak private memory of this process in bytes, or 0 if it is unavailable.
pub(crate) fn peak_bytes() -> u64 {
    parse_peak(&status()).unwrap_or_default()
}

/// Returns the current private memory of this process in bytes.
pub(crate) fn current_bytes() -> u64 {
    parse_bytes(&status(), "RssAnon:").unwrap_or_default()
}

/// Resets the peak, so that it excludes checkpoint files that were mapped during startup.
pub(crate) fn reset_peak() {
    // If the kernel refuses, the reported peak is too high (proc_pid_clear_refs(5)).
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

pub(crate) fn status() -> String {
    // The file starts with the process name, which may be truncated inside a UTF-8 character.
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    String::from_utf8_lossy(&status).into_owned()
}

fn parse_bytes(status: &str, name: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
    let number = rest.trim().strip_suffix("kB")?;
    number.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Computes the peak from `/proc/<pid>/status`, whose unit is 1024 bytes (proc_pid_status(5)). The
/// kernel's figure includes evictable file pages, such as the memory-mapped dataset. The size of
/// those pages at the peak is unknown, so their current size is subtracted.
fn parse_peak(status: &str) -> Option<u64> {
    let bytes = |name| parse_bytes(status, name);
    let file_bytes = bytes("RssFile:").unwrap_or_default();
    let anon_bytes = bytes("RssAnon:").unwrap_or_default();
    Some(bytes("VmHWM:")?.saturating_sub(file_bytes).max(anon_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_is_parsed_from_proc_status() {
        let status = "Name:\tmuster\nVmPeak:\t  300 kB\nVmHWM:\t    2048 kB\nVmRSS:\t 1024 kB\n";
        assert_eq!(parse_peak(status), Some(2 << 20));
        let with_files = format!("{status}RssAnon:\t 512 kB\nRssFile:\t 1024 kB\n");
        assert_eq!(parse_peak(&with_files), Some(1 << 20));
        let with_more = format!("{status}RssAnon:\t 512 kB\nRssFile:\t 4096 kB\n");
        assert_eq!(
            parse_peak(&with_more),
            Some(512 << 10),
            "files mapped after the peak"
        );
        for status in [
            "",
            "VmHWM:\n",
            "VmHWM:\tmuch kB\n",
            "VmHWM: 18446744073709551615 kB",
        ] {
            assert_eq!(parse_peak(status), None, "{status:?}");
        }
    }

    #[test]
    fn peak_includes_a_vector_that_was_freed() {
        let before = peak_bytes();
        assert!(before > 0, "the kernel reports a peak");
        let num_bytes = 64 << 20;
        let vector = vec![1u8; num_bytes];
        assert_eq!(std::hint::black_box(&vector).len(), num_bytes);
        drop(vector);
        assert!(peak_bytes() >= before.max(num_bytes as u64));
    }
}
