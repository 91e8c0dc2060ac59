//! A physical backup of a test server, and its restore.

use std::io;

use super::PrivateServer;
use super::environment::run;

impl PrivateServer {
    /// Copies the server's files, for which it is restarted. Each server has at most one backup.
    ///
    /// # Errors
    ///
    /// Returns an error if the files cannot be copied, or the server fails to start.
    pub fn back_up(&self) -> io::Result<()> {
        self.stop()?;
        run(self.environment.command("cp").args(["-a", "data", "backup"]))?;
        self.start()
    }

    /// Restarts the server on its [backup](Self::back_up). Given the name of a `pg_create_restore_point`, PostgreSQL then recovers
    /// to that point in time, and is read-only until it has done so.
    ///
    /// # Errors
    ///
    /// Returns an error if there is no backup, or the server fails to start.
    pub fn restore(&self, restore_point: Option<&str>) -> io::Result<()> {
        self.kill()?;
        run(self.environment.command("rm").args(["-rf", "replaced"]))?;
        run(self.environment.command("mv").args(["data", "replaced"]))?;
        run(self.environment.command("mv").args(["backup", "data"]))?;
        let Some(restore_point) = restore_point else {
            return self.start();
        };
        self.environment.create_file("data/recovery.signal")?;
        self.start_with(&[
            ("restore_command", "cp ../replaced/pg_wal/%f %p"),
            ("recovery_target_name", restore_point),
            ("recovery_target_action", "promote"),
        ])
    }
}
