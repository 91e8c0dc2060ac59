//! PostgreSQL and MariaDB for tests, started from the binaries that are installed.

#[cfg(test)]
mod tests;

use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// How long a server may take to start, on a busy machine and after a crash.
const START_MAX: Duration = Duration::from_secs(60);

/// The shell that becomes the server: `$1` is the server's directory, the rest its command line.
///
/// A second shell stays beside the server and reads the name of a signal from a pipe. If the pipe closes instead, the program that
/// started the server has ended, however it did: the server is killed, and its directory deleted.
const RUN: &str = r#"
directory=$1
shift

watch() {
    if read -r signal; then to_remove=; else signal=KILL to_remove=$directory; fi
    if [ "$signal" = KILL ]; then
        # PostgreSQL is many processes. Once the first one is stopped, there will be no new ones.
        kill -STOP $$
        while
            children=$(cat /proc/[0-9]*/stat | sed -n "s/^\([0-9]*\) (.*) [^Z] $$ .*/\1/p")
            [ -n "$children" ]
        do
            kill -KILL $children
        done
        # Killed, PostgreSQL leaves a segment of shared memory behind, and the kernel has room for 4096.
        lock=$directory/data/postmaster.pid
        [ ! -f "$lock" ] || ipcrm -m "$(sed -n '7s/.* //p' "$lock")"
    fi
    kill -s "$signal" $$
    [ -z "$to_remove" ] || rm -rf "$to_remove"
}

exec 3<&0
(watch <&3 2>/dev/null &)
exec "$@" 3<&- </dev/null
"#;

/// A PostgreSQL or a MariaDB of the test's own, with its data in a temporary directory.
///
/// ```no_run
/// use synod_conformance::PrivateServer;
///
/// # fn main() -> std::io::Result<()> {
/// let server = PrivateServer::postgres()?; // Or `mariadb()`; it takes a second.
/// let url = server.create_database("orders")?;
/// // … connect to `url`, and work …
/// server.kill()?;
/// server.start()?; // All that was committed or prepared is there.
/// # Ok(())
/// # }
/// ```
///
/// Debian's packages are `postgresql`, and `mariadb-server-core` with `mariadb-client-core`. To test with another version, put its
/// binaries first in `PATH`; of PostgreSQL it must be 14 or later.
///
/// When the value is dropped, the server is killed and the directory deleted. The same happens if the test program ends without
/// dropping it: because it is a `static`, or because the program is killed.
#[derive(Debug)]
pub struct PrivateServer {
    url: String,
    /// The server's command line.
    server: Vec<String>,
    /// The command line of its client, which lacks the SQL text and the database.
    client: Vec<String>,
    /// Makes the server stop without waiting for its clients.
    stop_signal: &'static str,
    /// Its standard input is the pipe of [`RUN`].
    process: Mutex<Option<Child>>,
    place: Place,
}

impl PrivateServer {
    /// Starts a new PostgreSQL, whose superuser `postgres` needs no password. It takes 200 connections and 200 prepared transactions.
    ///
    /// # Errors
    /// It is not installed, or does not start: the text says why.
    pub fn postgres() -> io::Result<Self> {
        // Debian installs versions side by side, and none of them in `PATH`.
        let mut versions: Vec<_> = fs::read_dir("/usr/lib/postgresql")
            .map(|versions| versions.flatten().map(|version| version.path()).collect())
            .unwrap_or_default();
        versions.sort_by_key(|version| version.file_name()?.to_str()?.parse::<u32>().ok());
        let newest = versions.pop().unwrap_or_default().join("bin");
        let postgres = installed("postgres", search_path().chain([newest.clone()]), "postgresql")?;
        // Some packages of other versions have no client.
        let psql = installed("psql", [postgres.with_file_name(""), newest], "postgresql")?;

        let place = Place::new("postgres")?;
        let (data, address) = (place.data(), free_address()?);
        let (ip, port) = (address.ip(), address.port());
        let mut initdb = place.command(postgres.with_file_name("initdb"));
        initdb.args(["--no-sync", "--locale=C.UTF-8", "--encoding=UTF8"]);
        run(initdb.args(["--auth=trust", "--username=postgres", "--pgdata", &data]))?;

        let server = [
            &*postgres.to_string_lossy(),
            "-D",
            &data,
            &format!("--listen_addresses={ip}"),
            &format!("--port={port}"),
            "--unix_socket_directories=",
            "--max_connections=200",
            "--max_prepared_transactions=200",
            // A statement that waits for a lock of a branch in doubt fails in the end, and does not hang a test.
            "--lock_timeout=60s",
            "--shared_buffers=32MB",
            // The default leaves memory behind when the server is killed.
            "--dynamic_shared_memory_type=mmap",
            // After a kill the default syncs each file of each database by itself: seconds, where a test has made many.
            "--recovery_init_sync_method=syncfs",
        ];
        let client = [
            &*psql.to_string_lossy(),
            &format!("--host={ip}"),
            &format!("--port={port}"),
            "--username=postgres",
            "-XqtAc",
        ];
        let server = Self {
            url: format!("postgres://postgres@{address}"),
            server: server.map(String::from).into(),
            client: client.map(String::from).into(),
            stop_signal: "INT",
            process: Mutex::default(),
            place,
        };
        server.start()?;
        Ok(server)
    }

    /// Starts a new MariaDB, whose superuser `root` needs no password. It takes 200 connections.
    ///
    /// # Errors
    /// It is not installed, or does not start: the text says why.
    pub fn mariadb() -> io::Result<Self> {
        const PACKAGES: &str = "mariadb-server-core mariadb-client-core";
        let mariadbd = installed("mariadbd", search_path().chain(["/usr/sbin".into()]), PACKAGES)?;
        let install = installed("mariadb-install-db", search_path(), PACKAGES)?;
        let mariadb = installed("mariadb", search_path(), PACKAGES)?;

        let place = Place::new("mysql")?;
        let address = free_address()?;
        let (ip, port) = (address.ip(), address.port());
        let data = format!("--datadir={}", place.data());
        // The default would write 96 MB first.
        let log_size = "--innodb_log_file_size=16M";
        let mut install = place.command(install);
        install.args(["--no-defaults", &data, log_size, "--force", "--skip-test-db"]);
        run(install.arg("--auth-root-authentication-method=normal"))?;

        let server = [
            &*mariadbd.to_string_lossy(),
            "--no-defaults",
            &data,
            &format!("--bind-address={ip}"),
            &format!("--port={port}"),
            &format!("--socket={}.socket", place.data()),
            &format!("--pid-file={}.pid", place.data()),
            "--skip-name-resolve",
            "--character-set-server=utf8mb4",
            "--max_connections=200",
            "--innodb_buffer_pool_size=32M",
            log_size,
        ];
        let client = [
            &*mariadb.to_string_lossy(),
            "--no-defaults",
            &format!("--host={ip}"),
            &format!("--port={port}"),
            "--user=root",
            "-NBe",
        ];
        let server = Self {
            url: format!("mysql://root@{address}"),
            server: server.map(String::from).into(),
            client: client.map(String::from).into(),
            stop_signal: "TERM",
            process: Mutex::default(),
            place,
        };
        server.start()?;
        Ok(server)
    }

    /// For the superuser, without a database: `postgres://…` or `mysql://…`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Makes an empty database, and returns its URL. The name consists of small letters, digits and `_`.
    ///
    /// # Errors
    /// What the server says.
    pub fn create_database(&self, name: &str) -> io::Result<String> {
        self.sql(&format!("CREATE DATABASE {name}"), None)?;
        Ok(format!("{}/{name}", self.url))
    }

    /// Kills all processes of the server at once, by SIGKILL.
    ///
    /// # Errors
    /// The process cannot be reached.
    pub fn kill(&self) -> io::Result<()> {
        self.end("KILL")
    }

    /// Stops the server as its operator does, without waiting for its clients.
    ///
    /// # Errors
    /// The process cannot be reached.
    pub fn stop(&self) -> io::Result<()> {
        self.end(self.stop_signal)
    }

    /// Starts the server again, with its data and its URL. One that runs is killed first.
    ///
    /// # Errors
    /// It does not start: the text is its log.
    pub fn start(&self) -> io::Result<()> {
        self.start_with(&[])
    }

    /// As [`start`](Self::start), with these settings, until the next start.
    ///
    /// # Errors
    /// It does not start: the text is its log.
    pub fn start_with(&self, settings: &[(&str, &str)]) -> io::Result<()> {
        self.kill()?;
        let log_path = self.place.directory.path().join("log");
        let log = File::create(&log_path)?;
        let mut command = self.place.command("sh");
        command.args(["-c", RUN, "sh"]).arg(self.place.directory.path());
        command.args(&self.server);
        command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
        // Not in the test program's group, which a terminal or a test runner ends as a whole.
        command.process_group(0);
        let process = command
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        *self.process.lock().unwrap_or_else(PoisonError::into_inner) = Some(process);

        let since = Instant::now();
        while let Err(refusal) = self.sql("SELECT 1", None) {
            if self.has_ended()? || since.elapsed() > START_MAX {
                self.kill()?;
                let log = fs::read_to_string(&log_path)?;
                let program = &self.server[0];
                return Err(io::Error::other(format!(
                    "{program} does not start: {refusal}\n{log}"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn has_ended(&self) -> io::Result<bool> {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        process
            .as_mut()
            .map_or(Ok(true), |process| Ok(process.try_wait()?.is_some()))
    }

    fn end(&self, signal: &str) -> io::Result<()> {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut process) = process.take() {
            if let Some(pipe) = &mut process.stdin {
                pipe.write_all(format!("{signal}\n").as_bytes())?;
            }
            process.wait()?;
        }
        Ok(())
    }

    /// What the server's own client answers.
    fn sql(&self, sql: &str, database: Option<&str>) -> io::Result<String> {
        run(self
            .place
            .command(&self.client[0])
            .args(&self.client[1..])
            .arg(sql)
            .args(database))
    }
}

impl Drop for PrivateServer {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Where a server runs, and as which user.
#[derive(Debug)]
struct Place {
    directory: TempDir,
    /// The server's user and group, if they are not those of the test.
    account: Option<(u32, u32)>,
}

impl Place {
    /// Both servers refuse to run as root. Then they get the account that their package made, or else that of `nobody`.
    fn new(account: &str) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix("synod-").tempdir()?;
        let is_root = fs::metadata(&directory)?.uid() == 0;
        let accounts = fs::read_to_string("/etc/passwd")?;
        let ids_of = |name: &str| {
            let line = accounts
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
            let mut ids = line.split(':').skip(1).map(|id| id.parse().ok());
            Some((ids.next()??, ids.next()??))
        };
        let account = if is_root {
            ids_of(account).or_else(|| ids_of("nobody"))
        } else {
            None
        };
        if let Some((user, group)) = account {
            chown(&directory, Some(user), Some(group))?;
        }
        Ok(Self { directory, account })
    }

    fn data(&self) -> String {
        self.directory.path().join("data").display().to_string()
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        // A MariaDB that starts deletes the temporary tables of all others in the same directory.
        command
            .current_dir(&self.directory)
            .env("TMPDIR", self.directory.path());
        if let Some((user, group)) = self.account {
            command.uid(user).gid(group);
        }
        command
    }
}

fn search_path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).collect::<Vec<_>>().into_iter()
}

fn installed(
    program: &str,
    places: impl IntoIterator<Item = PathBuf>,
    packages: &str,
) -> io::Result<PathBuf> {
    let mut files = places.into_iter().map(|place| place.join(program));
    files.find(|file| file.is_file()).ok_or_else(|| {
        let missing = format!("{program} is not installed; on Debian: apt-get install {packages}");
        io::Error::new(io::ErrorKind::NotFound, missing)
    })
}

/// On an address of the loopback network that belongs to this process alone, so that nobody takes the port while the server is down.
fn free_address() -> io::Result<SocketAddr> {
    // A process's id has 22 bits.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    TcpListener::bind((Ipv4Addr::new(127, 64 | high, middle, low), 0))?.local_addr()
}

/// Runs a command to its end, and returns what it printed.
fn run(command: &mut Command) -> io::Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(printed);
    }
    let program = command.get_program().display();
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} failed: {printed}{errors}")))
}
