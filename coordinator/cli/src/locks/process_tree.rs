//! The descendants of this process, found through `/proc`.

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};
use std::time::Duration;
use std::{fs, io};
use synod_coordinator::stderr;
use tokio::time::{sleep, timeout};

/// Interval at which exiting processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The processes that this process starts from now on, and their descendants.
pub(super) struct ProcessTree {
    /// Children from before `exec`, such as the `tee` in `synod lock … 2> >(tee log)`.
    inherited: Vec<Pid>,
}

impl ProcessTree {
    /// Returns whether descendants can be found. Without Linux's `/proc`, the tree would always appear empty.
    pub(super) fn is_supported() -> bool {
        cfg!(target_os = "linux") && fs::metadata("/proc/self/stat").is_ok()
    }

    /// Makes this process a subreaper, so that no descendant leaves the tree when its parent exits.
    pub(super) fn adopt() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let inherited = children(&parents(), getpid()).collect();
        Ok(Self { inherited })
    }

    /// Sends a signal to every process.
    pub(super) fn signal(&self, signal: Signal) {
        for id in self.processes() {
            let _has_exited = kill_process(id, signal);
        }
    }

    /// Sends SIGTERM, and SIGKILL after `grace`. Returns once the tree is empty.
    pub(super) async fn terminate(&self, grace: Duration) {
        self.signal(Signal::TERM);
        let exited = async {
            while !self.reap().is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(grace, exited).await.is_err() {
            self.kill().await;
        }
    }

    /// Sends SIGKILL until the tree is empty, since a process may fork during a scan.
    pub(super) async fn kill(&self) {
        let mut is_reported = false;
        loop {
            let left = self.reap();
            if left.is_empty() {
                return;
            }
            for id in left {
                if kill_process(id, Signal::KILL) == Err(Errno::PERM) && !is_reported {
                    is_reported = true;
                    stderr::write_line(&format!(
                        "synod: cannot kill process {id}, which belongs to another user; waiting for it to exit"
                    ));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the processes, except those that were reaped by this call. A child stays in `/proc` until it is
    /// reaped, and its own children are adopted before that, so a scan that finds no child proves that the tree
    /// is empty.
    fn reap(&self) -> Vec<Pid> {
        loop {
            let found = self.processes();
            let is_reaped = |id: &&Pid| matches!(waitpid(Some(**id), WaitOptions::NOHANG), Ok(Some(_)));
            if found.iter().filter(is_reaped).count() == 0 {
                return found;
            }
        }
    }

    /// Returns the processes, parents first.
    fn processes(&self) -> Vec<Pid> {
        let parents = parents();
        let own = children(&parents, getpid());
        let mut found: Vec<Pid> = own.filter(|id| !self.inherited.contains(id)).collect();
        let mut next = 0;
        while let Some(&parent) = found.get(next) {
            found.extend(children(&parents, parent));
            next += 1;
        }
        found
    }
}

fn children(parents: &[(Pid, Pid)], of: Pid) -> impl Iterator<Item = Pid> {
    let is_child = move |(id, parent): &(Pid, Pid)| (*parent == of).then_some(*id);
    parents.iter().filter_map(is_child)
}

/// Returns the id and the parent of every process on this machine.
fn parents() -> Vec<(Pid, Pid)> {
    let parse = |id: &str| Pid::from_raw(id.parse().ok()?);
    let read = |entry: fs::DirEntry| {
        let id = parse(entry.file_name().to_str()?)?;
        // The format is `ID (NAME) STATE PARENT …`, and NAME may contain any byte.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let parent = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        Some((id, parse(parent)?))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(read).collect()
}
