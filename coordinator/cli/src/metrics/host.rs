//! Samples of the process's resources and of its data directory's disk.

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_coordinator::monitor::SNAPSHOT_INTERVAL;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Resource usage at one time. A value is `None` if the operating system does not report it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HostSample {
    pub(super) cpu_time: Option<Duration>,
    pub(super) resident_bytes: Option<u64>,
    pub(super) open_descriptor_count: Option<usize>,
    pub(super) max_descriptors: Option<u64>,
    pub(super) data_bytes: Option<u64>,
    pub(super) disk_available_bytes: Option<u64>,
    pub(super) disk_size_bytes: Option<u64>,
}

/// Publishes samples. They are taken on another thread, so that a disk that hangs does not block the probes.
pub(super) async fn sample_forever(data: PathBuf, samples: watch::Sender<HostSample>) {
    loop {
        let data = data.clone();
        if let Ok(sample) = spawn_blocking(move || HostSample::take(&data)).await {
            samples.send_replace(sample);
        }
        sleep(SNAPSHOT_INTERVAL).await;
    }
}

impl HostSample {
    fn take(data: &Path) -> Self {
        let disk = rustix::fs::statvfs(data).ok();
        Self {
            cpu_time: clock_gettime(ClockId::ProcessCPUTime).try_into().ok(),
            resident_bytes: resident_bytes(),
            open_descriptor_count: fs::read_dir("/dev/fd").ok().map(Iterator::count),
            max_descriptors: getrlimit(Resource::Nofile).current,
            data_bytes: directory_bytes(data),
            disk_available_bytes: disk
                .as_ref()
                .map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            disk_size_bytes: disk
                .as_ref()
                .map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        }
    }
}

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Returns the size of the files in a directory. Skips those that compaction removes in the meantime.
fn directory_bytes(directory: &Path) -> Option<u64> {
    let entries = fs::read_dir(directory).ok()?;
    let files = entries.filter_map(|entry| entry.ok()?.metadata().ok());
    Some(files.map(|file| file.len()).sum())
}
