//! Failpoints: named points at which the process pauses until the test resumes it.
//!
//! | command on stdin | response on stdout |
//! |---|---|
//! | `arm POINT` | `armed POINT`; later, once, `paused POINT SUBJECT`, where SUBJECT is a transaction or a consumer |
//! | `resume` | – |

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{BufRead as _, Write as _};
use std::sync::{Arc, Mutex, PoisonError};

use synod_rigs::Failpoint;
use tokio::sync::{oneshot, watch};

/// The failpoints of this process. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Failpoints {
    armed: Arc<Mutex<BTreeSet<String>>>,
    /// Number of `resume` commands received.
    resume_count: Arc<watch::Sender<u64>>,
}

impl Failpoints {
    /// Starts reading commands from stdin. The returned receiver resolves when stdin is closed.
    pub(crate) fn listen() -> (Self, oneshot::Receiver<()>) {
        let failpoints = Self {
            armed: Arc::default(),
            resume_count: Arc::new(watch::Sender::new(0)),
        };
        let (closed, stdin_closed) = oneshot::channel();
        let for_thread = failpoints.clone();
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                for_thread.on_line(&line);
            }
            let _ignored = closed.send(());
        });
        (failpoints, stdin_closed)
    }

    fn on_line(&self, line: &str) {
        match line.split_once(' ') {
            Some(("arm", point)) => {
                self.armed
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(point.to_owned());
                print_line(&format!("armed {point}"));
            }
            _ if line == "resume" => self.resume_count.send_modify(|count| *count += 1),
            _ => print_line(&format!("unknown {line}")),
        }
    }

    /// Pauses if the failpoint is armed, and disarms it so that only the first caller pauses.
    pub(crate) async fn pause_at(&self, point: Failpoint, subject: impl Display) {
        if self.disarm(point) {
            // Subscribe before reporting the pause, so that no `resume` is missed.
            let mut resumed = self.resume_count.subscribe();
            print_line(&format!("paused {} {subject}", point.name()));
            let _never_closed = resumed.changed().await;
        }
    }

    fn disarm(&self, point: Failpoint) -> bool {
        self.armed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(point.name())
    }
}

/// Prints a line for the test. Errors are ignored, because this process exits anyway when the test is gone.
pub(crate) fn print_line(line: &str) {
    let mut stdout = std::io::stdout().lock();
    let _ = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
}
