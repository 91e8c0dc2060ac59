//! A non-blocking, lossy writer for standard error, for processes that run replicas.
//!
//! A replica must never block on its log output: the disk behind stderr may be full, or a pipe may have no
//! reader. A background thread therefore writes the lines from a bounded queue. Lines that do not fit or
//! cannot be written are dropped, and their number is reported once output resumes.
//!
//! `tracing-appender` 0.2.5 is no substitute. If its queue is full at exit, its guard calls `println!`, which blocks
//! when stdout is the same pipe as stderr. It also does not count the lines that it fails to write.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;
use tracing::Level;

/// Maximum number of queued bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// Timeout for flushing the queue when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static STDERR: LazyLock<LossyWriter> = LazyLock::new(|| LossyWriter::new(io::stderr()));

static ENCODER: OnceLock<MessageEncoder> = OnceLock::new();

/// Encodes a message as one line of structured log output, without the line break.
pub type MessageEncoder = fn(Level, &str) -> String;

/// Applies `encoder` to all further output that does not go through [`writer`]. Only the first call has an effect.
pub fn set_encoder(encoder: MessageEncoder) {
    let _ = ENCODER.set(encoder);
}

/// Returns a writer for log output. Each write must consist of whole lines.
#[must_use]
pub fn writer() -> impl Write {
    &*STDERR
}

/// Writes a human-readable message as one line.
pub fn write_line(message: &str) {
    write_message(Level::INFO, message);
}

/// Like [`write_line`], with a level for the [encoder](set_encoder). No log filter applies.
pub fn write_message(level: Level, message: &str) {
    STDERR.push(encode(level, message).as_bytes());
}

/// Waits up to half a second for the queued lines to be written. Call this before the process exits.
pub fn finish() {
    STDERR.finish(FLUSH_TIMEOUT);
}

/// A guard that calls [`finish`] when dropped, including during a panic.
#[derive(Debug)]
pub struct FlushGuard;

impl Drop for FlushGuard {
    fn drop(&mut self) {
        finish();
    }
}

/// A queue of lines in front of a writer that may be slow, blocked or closed.
struct LossyWriter(Arc<LossyWriterState>);

#[derive(Default)]
struct LossyWriterState {
    queue: Mutex<LineQueue>,
    changed: Condvar,
}

#[derive(Default)]
struct LineQueue {
    /// Queued bytes, always whole lines.
    waiting: Vec<u8>,
    is_writing: bool,
    /// Number of lines dropped since the last report.
    dropped_count: usize,
}

impl LossyWriter {
    fn new(out: impl Write + Send + 'static) -> Self {
        let shared = Arc::new(LossyWriterState::default());
        let writer = Arc::clone(&shared);
        // If the thread cannot be spawned, output is lost but the replica still works.
        let _ = thread::Builder::new()
            .name("synod-stderr".to_owned())
            .spawn(move || writer.write_to(out));
        Self(shared)
    }

    fn push(&self, lines: &[u8]) {
        let mut queue = self.0.lock();
        if queue.waiting.len() + lines.len() > MAX_QUEUED_BYTES {
            queue.dropped_count += count(lines);
            return;
        }
        queue.waiting.extend_from_slice(lines);
        self.0.changed.notify_all();
    }

    /// Waits until the queue is written, or until the timeout.
    fn finish(&self, timeout: Duration) {
        let is_busy = |queue: &mut LineQueue| queue.is_writing || !queue.waiting.is_empty();
        let _ = self.0.changed.wait_timeout_while(self.0.lock(), timeout, is_busy);
    }
}

/// Used by the log subscriber, which writes each event in a single call.
impl Write for &LossyWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.push(lines);
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LossyWriterState {
    fn lock(&self) -> MutexGuard<'_, LineQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Body of the writer thread, which runs until the process exits.
    fn write_to(&self, mut out: impl Write) {
        let mut queue = self.lock();
        loop {
            if queue.waiting.is_empty() {
                queue.is_writing = false;
                self.changed.notify_all();
                queue = self
                    .changed
                    .wait_while(queue, |queue| queue.waiting.is_empty())
                    .unwrap_or_else(PoisonError::into_inner);
            }
            queue.is_writing = true;
            let lines = std::mem::take(&mut queue.waiting);
            let dropped_count = std::mem::take(&mut queue.dropped_count);
            drop(queue);
            let unreported_count = write(&mut out, &lines, dropped_count);
            queue = self.lock();
            queue.dropped_count += unreported_count;
        }
    }
}

/// Writes the lines, followed by the number previously dropped. Returns the number of dropped lines that
/// remain unreported.
fn write(out: &mut impl Write, lines: &[u8], dropped_count: usize) -> usize {
    let mut left = lines;
    while !left.is_empty() {
        match out.write(left) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => return dropped_count + count(left),
            Ok(written) => left = &left[written..],
        }
    }
    if dropped_count == 0 {
        return 0;
    }
    let notice = format!("synod: log lines dropped because stderr was not writable: {dropped_count}");
    match out.write_all(encode(Level::WARN, &notice).as_bytes()) {
        Ok(()) => 0,
        Err(_) => dropped_count,
    }
}

fn encode(level: Level, message: &str) -> String {
    let line = ENCODER.get().map(|encoder| encoder(level, message));
    line.unwrap_or_else(|| message.to_owned()) + "\n"
}

fn count(lines: &[u8]) -> usize {
    lines.iter().filter(|&&byte| byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const LONG: Duration = Duration::from_secs(20);

    /// A writer that blocks until the test supplies each write's result; `false` is an error.
    struct ScriptedWriter {
        orders: mpsc::Receiver<bool>,
        taken: mpsc::Sender<String>,
    }

    impl Write for ScriptedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if !self.orders.recv().unwrap_or(false) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let text = String::from_utf8(bytes.to_vec()).expect("text");
            self.taken.send(text).expect("the test is receiving");
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn scripted_writer() -> (LossyWriter, mpsc::Sender<bool>, mpsc::Receiver<String>) {
        let ((order, orders), (taken, read)) = (mpsc::channel(), mpsc::channel());
        (LossyWriter::new(ScriptedWriter { orders, taken }), order, read)
    }

    #[test]
    fn lines_lost_to_write_errors_are_counted() {
        let (lines, order, read) = scripted_writer();
        for is_taken in [false, false, true, true] {
            order.send(is_taken).expect("the writer thread is running");
        }
        for line in ["one\n", "two\nthree\n", "four\n"] {
            lines.push(line.as_bytes());
            lines.finish(LONG);
        }
        let read: Vec<_> = read.try_iter().collect();
        assert_eq!(
            read,
            [
                "four\n",
                "synod: log lines dropped because stderr was not writable: 3\n"
            ]
        );
    }

    /// A blocked reader blocks neither the logging threads nor process exit.
    #[test]
    fn blocked_reader_drops_lines_without_blocking() {
        let (lines, order, read) = scripted_writer();
        lines.push(b"first\n");
        let long = format!("{}\n", "x".repeat(MAX_QUEUED_BYTES / 4));
        for _ in 0..10 {
            lines.push(long.as_bytes());
        }
        lines.finish(Duration::from_millis(1));
        for _ in 0..4 {
            order.send(true).expect("the writer thread is running");
        }
        lines.finish(LONG);
        let read: String = read.try_iter().collect();
        let missing = read.lines().filter_map(|line| {
            line.strip_prefix("synod: log lines dropped because stderr was not writable: ")
        });
        let missing_count: usize = missing
            .map(|count| count.parse::<usize>().expect("a number"))
            .sum();
        assert!(read.starts_with("first\n"));
        assert!(missing_count > 0, "the queue overflowed");
        assert_eq!(read.matches(&long).count() + missing_count, 10);
    }
}
