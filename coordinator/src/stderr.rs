//! Standard error for programs that run replicas: writing never waits, and never fails.
//!
//! A replica must not wait for the reader of its trace: the disk behind stderr may be full, and a pipe may have no
//! reader. So a separate thread writes the lines, from a bounded queue. Lines that find no room, or that cannot be
//! written, are dropped; their number is written as soon as lines get through again.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// The most bytes that wait to be written.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// How long the end of the process waits until its last lines are written.
const END_TIMEOUT: Duration = Duration::from_millis(500);

static STDERR: LazyLock<Lines> = LazyLock::new(|| Lines::new(io::stderr()));

/// A writer for a trace. Each write must hold whole lines.
#[must_use]
pub fn writer() -> impl Write {
    &*STDERR
}

/// Writes a sentence for people.
pub fn say(sentence: &str) {
    STDERR.push(format!("{sentence}\n").as_bytes());
}

/// Waits until the lines so far are written, for half a second at most. Call this before the process ends.
pub fn finish() {
    STDERR.finish(END_TIMEOUT);
}

/// Calls [`finish`] when it is dropped, which a panic does, too.
#[derive(Debug)]
pub struct Finish;

impl Drop for Finish {
    fn drop(&mut self) {
        finish();
    }
}

/// Lines on their way to a writer that may be slow, stuck or gone.
struct Lines(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// Whole lines.
    waiting: Vec<u8>,
    is_writing: bool,
    /// Lines that were dropped since the last notice of dropped lines.
    dropped_count: usize,
}

impl Lines {
    fn new(out: impl Write + Send + 'static) -> Self {
        let shared = Arc::new(Shared::default());
        let writer = Arc::clone(&shared);
        // Without the thread nothing is written, but the replica works.
        let _ = thread::Builder::new()
            .name("synod-trace".to_owned())
            .spawn(move || writer.write_to(out));
        Self(shared)
    }

    fn push(&self, lines: &[u8]) {
        let mut queue = self.0.lock();
        if queue.waiting.len() + lines.len() > WAITING_BYTES_MAX {
            queue.dropped_count += count(lines);
            return;
        }
        queue.waiting.extend_from_slice(lines);
        self.0.changed.notify_all();
    }

    /// Waits until everything is written, but not for longer than this.
    fn finish(&self, timeout: Duration) {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.waiting.is_empty();
        let _ = self.0.changed.wait_timeout_while(self.0.lock(), timeout, is_busy);
    }
}

/// For the trace, which writes each event at once.
impl Write for &Lines {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.push(lines);
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the thread does, until the process ends.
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
            let untold_count = write(&mut out, &lines, dropped_count);
            queue = self.lock();
            queue.dropped_count += untold_count;
        }
    }
}

/// Writes lines, and then how many were dropped before them. Returns how many dropped lines nobody was told of.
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
    let notice = format!("synod: lines missing here, since nobody took them: {dropped_count}\n");
    match out.write_all(notice.as_bytes()) {
        Ok(()) => 0,
        Err(_) => dropped_count,
    }
}

fn count(lines: &[u8]) -> usize {
    lines.iter().filter(|&&byte| byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const LONG: Duration = Duration::from_secs(20);

    /// Takes a write whenever it is told how: `false` is an error.
    struct Reader {
        orders: mpsc::Receiver<bool>,
        taken: mpsc::Sender<String>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if !self.orders.recv().unwrap_or(false) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let text = String::from_utf8(bytes.to_vec()).expect("text");
            self.taken.send(text).expect("the test waits for it");
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn reader() -> (Lines, mpsc::Sender<bool>, mpsc::Receiver<String>) {
        let ((order, orders), (taken, read)) = (mpsc::channel(), mpsc::channel());
        (Lines::new(Reader { orders, taken }), order, read)
    }

    #[test]
    fn lines_that_an_error_took_are_counted() {
        let (lines, order, read) = reader();
        for is_taken in [false, false, true, true] {
            order.send(is_taken).expect("the thread lives");
        }
        for line in ["one\n", "two\nthree\n", "four\n"] {
            lines.push(line.as_bytes());
            lines.finish(LONG);
        }
        let read: Vec<_> = read.try_iter().collect();
        assert_eq!(
            read,
            ["four\n", "synod: lines missing here, since nobody took them: 3\n"]
        );
    }

    /// If nobody reads, nothing waits: neither the threads that write lines nor the end of the process.
    #[test]
    fn a_reader_that_sleeps_costs_lines_and_holds_up_nobody() {
        let (lines, order, read) = reader();
        lines.push(b"first\n");
        let long = format!("{}\n", "x".repeat(WAITING_BYTES_MAX / 4));
        for _ in 0..10 {
            lines.push(long.as_bytes());
        }
        lines.finish(Duration::from_millis(1));
        for _ in 0..4 {
            order.send(true).expect("the thread lives");
        }
        lines.finish(LONG);
        let read: String = read.try_iter().collect();
        let missing = read
            .lines()
            .filter_map(|line| line.strip_prefix("synod: lines missing here, since nobody took them: "));
        let missing_count: usize = missing
            .map(|count| count.parse::<usize>().expect("a number"))
            .sum();
        assert!(read.starts_with("first\n"));
        assert!(missing_count > 0, "there was no room for all");
        assert_eq!(read.matches(&long).count() + missing_count, 10);
    }
}
