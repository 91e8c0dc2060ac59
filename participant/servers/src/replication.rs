//! PostgreSQL's streaming replication between two test servers.

use std::io;
use std::time::{Duration, Instant};

use super::environment::run;
use super::{PrivateServer, START_TIMEOUT};

impl PrivateServer {
    /// Starts an asynchronous streaming standby of a [PostgreSQL server](Self::postgres), which is restarted to copy its
    /// files.
    ///
    /// # Errors
    ///
    /// Returns an error if either server fails to start, or replication does not begin.
    pub fn start_standby(&self) -> io::Result<Self> {
        let standby = Self::postgres()?;
        standby.kill()?;
        self.sql("ALTER SYSTEM SET wal_keep_size = '1GB'", None)?;
        self.stop()?;
        let (environment, source) = (&standby.environment, self.environment.data());
        run(environment.command("rm").args(["-r", "data"]))?;
        run(environment.command("cp").args(["-a", &source, "data"]))?;
        self.start()?;
        standby.start_following(self)?;
        Ok(standby)
    }

    /// Performs a planned switchover, which loses nothing: stops this primary, promotes its
    /// [standby](Self::start_standby), and starts this server as a standby of that one.
    ///
    /// # Errors
    ///
    /// Returns an error if `standby` does not follow this server, or a step fails.
    pub fn switch_over_to(&self, standby: &Self) -> io::Result<()> {
        // A clean shutdown waits until the connected standbys have the whole log.
        self.wait_for_standby()?;
        self.stop()?;
        standby.sql("SELECT pg_promote()", None)?;
        self.start_following(standby)
    }

    fn start_following(&self, primary: &Self) -> io::Result<()> {
        let path = "data/postgresql.auto.conf";
        let settings = run(self.environment.command("cat").arg(path))?;
        let settings = format!("{settings}primary_conninfo = '{}'\n", primary.url);
        self.environment.write_file(path, &settings)?;
        self.environment.create_file("data/standby.signal")?;
        self.start()?;
        primary.wait_for_standby()
    }

    fn wait_for_standby(&self) -> io::Result<()> {
        let since = Instant::now();
        let streaming = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'";
        while self.sql(streaming, None)?.is_empty() {
            if since.elapsed() > START_TIMEOUT {
                return Err(io::Error::other("the server has no streaming standby"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}
