//! A fake wall clock for child processes, which a test can set while they run. `./tests/run` installs libfaketime.

use std::fs;
use std::path::{Path, PathBuf};

use tokio::process::Command;

pub struct FakeWallClock(PathBuf);

impl FakeWallClock {
    /// Creates a clock that shows the real time.
    pub fn new(directory: &Path) -> Self {
        let clock = Self(directory.join("clock"));
        clock.set_ahead(0);
        clock
    }

    pub fn set_ahead(&self, days: u32) {
        // Write and rename, so that no process reads a partial file.
        let new = self.0.with_extension("new");
        fs::write(&new, format!("+{days}d\n")).unwrap();
        fs::rename(new, &self.0).unwrap();
    }

    pub fn apply_to(&self, mut command: Command) -> Command {
        command
            .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
            .env("FAKETIME_TIMESTAMP_FILE", &self.0)
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
    }
}
