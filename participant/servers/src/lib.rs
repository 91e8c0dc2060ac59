//! PostgreSQL, MySQL and MariaDB test servers, started from locally installed binaries.

mod backup;
mod environment;
mod replication;
#[cfg(test)]
mod tests;

use std::io::{self, Seek, Write};
use std::iter::once;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs};

use environment::{ServerEnvironment, cannot_run, run};

/// Startup timeout, allowing for crash recovery on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

const POSTGRES_PACKAGES: Packages = Packages {
    debian: "postgresql",
    homebrew: "postgresql@18",
};

const MARIADB_PACKAGES: Packages = Packages {
    debian: "mariadb-server-core mariadb-client-core",
    homebrew: "mariadb",
};

/// Where PostgreSQL is installed without being in `PATH`: a directory, and what precedes the major version in the names of
/// its subdirectories.
const POSTGRES_INSTALLATIONS: [(&str, &str); 3] = [
    // Debian and Ubuntu.
    ("/usr/lib/postgresql", ""),
    // Homebrew, on Apple silicon and on Intel.
    ("/opt/homebrew/opt", "postgresql@"),
    ("/usr/local/opt", "postgresql@"),
];

/// Sorts by bytes, and knows the case of all letters. Older versions of macOS lack the locale `C.UTF-8`.
const POSTGRES_LOCALE: &[&str] = if cfg!(target_os = "macos") {
    &["--locale=C", "--lc-ctype=en_US.UTF-8"]
} else {
    &["--locale=C.UTF-8"]
};

/// After a kill, the default fsyncs every file individually, which takes seconds with many databases. Only Linux has the
/// alternative.
const POSTGRES_RECOVERY_SYNC: &str = if cfg!(target_os = "linux") {
    "--recovery_init_sync_method=syncfs"
} else {
    "--recovery_init_sync_method=fsync"
};

/// Shell script that execs the server. `$1` is the server's directory; the remaining arguments are its
/// command line.
///
/// A watchdog subshell reads a signal name from a pipe. If the pipe closes instead, the parent process has
/// exited for whatever reason, so the watchdog kills the server and deletes its directory.
const LAUNCH_SCRIPT: &str = r#"
directory=$1
shift

# macOS has no /proc, and slim Linux images have no `ps`.
list_children() {
    if [ -d /proc/self ]; then
        cat /proc/[0-9]*/stat | sed -n "s/^\([0-9]*\) (.*) [^Z] $$ .*/\1/p"
    else
        ps -A -o pid= -o ppid= -o stat= | awk -v parent=$$ '$2 == parent && $3 !~ /^Z/ { print $1 }'
    fi
}

watch() {
    # If the parent dies, the kernel sends SIGHUP and SIGCONT to this orphaned process group once it has a stopped member.
    trap '' HUP
    if read -r signal; then to_remove=; else signal=KILL to_remove=$directory; fi
    if [ "$signal" = KILL ]; then
        # PostgreSQL is many processes. Once the first one is stopped, there will be no new ones.
        while
            kill -STOP $$
            children=$(list_children)
            [ -n "$children" ]
        do
            kill -KILL $children
        done
        # Killed, PostgreSQL leaves a segment of shared memory behind, and the kernel allows only 4096.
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

/// A PostgreSQL, MySQL or MariaDB server owned by one test, with its data in a temporary directory.
///
/// ```no_run
/// use synod_servers::PrivateServer;
///
/// # fn main() -> std::io::Result<()> {
/// let server = PrivateServer::postgres()?; // Or `mysql()` or `mariadb()`. Takes a few seconds.
/// let url = server.create_database("orders")?;
/// // … connect to `url` and run transactions …
/// server.kill()?;
/// server.start()?; // Committed and prepared transactions survive.
/// # Ok(())
/// # }
/// ```
///
/// The Debian packages are `postgresql`, and `mariadb-server-core` with `mariadb-client-core`. Homebrew's are
/// `postgresql@18` and `mariadb`. To test another version, put its binaries first in `PATH`. PostgreSQL must be version 14
/// or later.
///
/// Dropping the value kills the server and deletes the directory. The same happens if the test process exits
/// without dropping it, for example because the value is a `static` or the process is killed.
#[derive(Debug)]
pub struct PrivateServer {
    url: String,
    address: SocketAddr,
    /// The server's command line.
    server: Vec<String>,
    /// The client's command line, without the SQL text and the database name.
    client: Vec<String>,
    /// Signal that stops the server without waiting for its clients.
    stop_signal: &'static str,
    /// The server process. Its standard input is the pipe that [`LAUNCH_SCRIPT`] watches.
    process: Mutex<Option<Child>>,
    environment: ServerEnvironment,
}

/// The names under which a server is installed.
struct Packages {
    debian: &'static str,
    homebrew: &'static str,
}

impl PrivateServer {
    /// Starts a new PostgreSQL server that allows 200 connections and 200 prepared transactions. The
    /// superuser `postgres` needs no password.
    ///
    /// # Errors
    ///
    /// Returns an error if PostgreSQL is not installed or fails to start.
    pub fn postgres() -> io::Result<Self> {
        Self::start_postgres(free_address()?, None)
    }

    /// Like [`postgres`](Self::postgres), but listens on `address`, and admits `postgres` only with `password`, which
    /// must consist of letters and digits. Use it where other users share the machine: a superuser can run programs
    /// under the server's account.
    ///
    /// # Errors
    ///
    /// Returns an error if PostgreSQL is not installed or fails to start.
    pub fn postgres_with_password(address: SocketAddr, password: &str) -> io::Result<Self> {
        Self::start_postgres(address, Some(password))
    }

    fn start_postgres(address: SocketAddr, password: Option<&str>) -> io::Result<Self> {
        let installed = || {
            POSTGRES_INSTALLATIONS
                .iter()
                .flat_map(|(parent, prefix)| versioned_directories(Path::new(parent), prefix))
        };
        let directories = || search_path().chain(installed());
        // The directory in `PATH` may have only a link to it, without the other programs.
        let postgres = fs::canonicalize(find_binary("postgres", directories(), &POSTGRES_PACKAGES)?)?;
        let own_directory = postgres.with_file_name("");
        let initdb = find_binary("initdb", [own_directory.clone()], &POSTGRES_PACKAGES)?;
        // Some packages of other versions do not include the client.
        let psql = find_binary(
            "psql",
            once(own_directory).chain(directories()),
            &POSTGRES_PACKAGES,
        )?;

        let mut environment = ServerEnvironment::new(Some("postgres"))?;
        environment.postgres_password = password.map(str::to_owned);
        let (data, ip, port) = (environment.data(), address.ip(), address.port());
        let mut initdb = environment.command(initdb);
        initdb
            .args(["--no-sync", "--encoding=UTF8"])
            .args(POSTGRES_LOCALE);
        initdb.args(["--username=postgres", "--pgdata", &data]);
        let credentials = match password {
            Some(password) => {
                initdb.args(["--auth=scram-sha-256", "--pwfile"]);
                initdb.arg(environment.write_file("password", password)?);
                run(&mut initdb)?;
                format!("postgres:{password}")
            }
            None => {
                environment.install(initdb.arg("--auth=trust"))?;
                environment.renew_system_identifier(&postgres.with_file_name("pg_resetwal"))?;
                "postgres".to_owned()
            }
        };

        let server = [
            &*postgres.to_string_lossy(),
            "-D",
            &data,
            &format!("--listen_addresses={ip}"),
            &format!("--port={port}"),
            "--unix_socket_directories=",
            "--max_connections=200",
            "--max_prepared_transactions=200",
            // A statement blocked by an in-doubt branch eventually fails instead of hanging the test.
            "--lock_timeout=60s",
            "--shared_buffers=32MB",
            // The default leaks shared memory when the server is killed.
            "--dynamic_shared_memory_type=mmap",
            POSTGRES_RECOVERY_SYNC,
        ];
        let client = [
            &*psql.to_string_lossy(),
            &format!("--host={ip}"),
            &format!("--port={port}"),
            "--username=postgres",
            "--no-password",
            "-XqtAc",
        ];
        let server = Self {
            url: format!("postgres://{credentials}@{address}"),
            address,
            server: server.map(String::from).into(),
            client: client.map(String::from).into(),
            stop_signal: "INT",
            process: Mutex::default(),
            environment,
        };
        server.start()?;
        Ok(server)
    }

    /// Starts a new MariaDB server that allows 200 connections. The superuser `root` needs no password, and TLS is off.
    /// From version 11.2, `old_mode` has `LOCK_ALTER_TABLE_COPY`, as Synod requires.
    ///
    /// # Errors
    ///
    /// Returns an error if MariaDB is not installed or fails to start.
    pub fn mariadb() -> io::Result<Self> {
        let mariadbd = find_binary(
            "mariadbd",
            search_path().chain(["/usr/sbin".into()]),
            &MARIADB_PACKAGES,
        )?;
        let install = find_binary("mariadb-install-db", search_path(), &MARIADB_PACKAGES)?;
        let mariadb = find_binary("mariadb", search_path(), &MARIADB_PACKAGES)?;

        let environment = ServerEnvironment::new(Some("mysql"))?;
        let data = format!("--datadir={}", environment.data());
        // The default writes 96 MB at startup.
        let log_size = "--innodb_log_file_size=16M";
        let mut install = environment.command(install);
        install.args(["--no-defaults", &data, log_size, "--force", "--skip-test-db"]);
        environment.install(install.arg("--auth-root-authentication-method=normal"))?;

        let mut options = vec![&data, log_size, "--skip-ssl"];
        // Earlier versions reject the flag, and do not list it.
        let mut help = environment.command(&mariadbd);
        help.args(["--no-defaults", &data, "--help", "--verbose"]);
        if run(&mut help)?.contains("LOCK_ALTER_TABLE_COPY") {
            options.push("--old_mode=UTF8_IS_UTF8MB3,LOCK_ALTER_TABLE_COPY");
        }
        Self::start_mysql_compatible(environment, &mariadbd, &options, &mariadb)
    }

    /// Starts a new MySQL server that allows 200 connections. The superuser `root` needs no password. The binary log
    /// is enabled, and TLS is not.
    ///
    /// `mysqld` must be in `PATH`, with the client `mysql` beside it. The conda-forge packages are `mysql-server` and
    /// `mysql-client`.
    ///
    /// # Errors
    ///
    /// Returns an error if MySQL is not installed or fails to start.
    pub fn mysql() -> io::Result<Self> {
        // MariaDB installs a link named `mysqld`.
        let is_mysql = |file: &PathBuf| fs::canonicalize(file).is_ok_and(|file| file.ends_with("mysqld"));
        let mut files = search_path().map(|directory| directory.join("mysqld"));
        let missing = || io::Error::new(io::ErrorKind::NotFound, "MySQL's mysqld is not in PATH");
        let mysqld = files.find(is_mysql).ok_or_else(missing)?;

        let environment = ServerEnvironment::new(None)?;
        let options = [
            &format!("--datadir={}", environment.data()),
            // Has no effect unless the test runs as root. Another account may be unable to read the installation.
            "--user=root",
            "--collation-server=utf8mb4_0900_ai_ci",
            "--auto_generate_certs=OFF",
            "--mysqlx=OFF",
            // Synod requires it. The prefix makes versions before 9.6 ignore it.
            "--loose-innodb_native_foreign_keys=ON",
            // The defaults take 250 MB more memory, and write 100 MB more at startup. Of the performance schema, only the
            // locks and the current transactions are needed.
            "--performance_schema_error_size=0",
            "--performance_schema_events_statements_history_long_size=0",
            "--performance_schema_events_statements_history_size=0",
            "--performance_schema_digests_size=0",
            "--innodb_redo_log_capacity=32M",
            "--innodb_doublewrite_pages=4",
        ];
        let script = environment.write_file("init.sql", "RENAME USER root@localhost TO root@'%';\n")?;
        let mut install = environment.command(&mysqld);
        install.args([
            "--no-defaults",
            "--initialize-insecure",
            "--character-set-server=utf8mb4",
        ]);
        install.args(options).arg("--innodb_flush_method=nosync");
        environment.install(install.arg("--init-file").arg(script))?;
        Self::start_mysql_compatible(environment, &mysqld, &options, &mysqld.with_file_name("mysql"))
    }

    fn start_mysql_compatible(
        environment: ServerEnvironment,
        server: &Path,
        options: &[&str],
        client: &Path,
    ) -> io::Result<Self> {
        let address = free_address()?;
        let (ip, port) = (address.ip(), address.port());
        let server = [
            &*server.to_string_lossy(),
            "--no-defaults",
            &format!("--bind-address={ip}"),
            &format!("--port={port}"),
            &format!("--socket={}.socket", environment.data()),
            &format!("--pid-file={}.pid", environment.data()),
            "--skip-name-resolve",
            "--character-set-server=utf8mb4",
            "--max_connections=200",
            "--innodb_buffer_pool_size=32M",
        ];
        let client = [
            &*client.to_string_lossy(),
            "--no-defaults",
            &format!("--host={ip}"),
            &format!("--port={port}"),
            "--user=root",
            "-NBe",
        ];
        let server = Self {
            url: format!("mysql://root@{address}"),
            address,
            server: server
                .iter()
                .chain(options)
                .map(|&word| word.to_owned())
                .collect(),
            client: client.map(String::from).into(),
            stop_signal: "TERM",
            process: Mutex::default(),
            environment,
        };
        server.start()?;
        Ok(server)
    }

    /// Returns the superuser's URL, without a database: `postgres://…` or `mysql://…`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the address on which the server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Creates an empty database and returns its URL. The name must consist of lowercase letters, digits and
    /// `_`.
    ///
    /// # Errors
    ///
    /// Returns the server's error.
    pub fn create_database(&self, name: &str) -> io::Result<String> {
        self.sql(&format!("CREATE DATABASE {name}"), None)?;
        Ok(format!("{}/{name}", self.url))
    }

    /// Restarts a [PostgreSQL server](Self::postgres) so that it checks the password of every role except `postgres`.
    ///
    /// # Errors
    ///
    /// Returns an error if the server fails to start.
    pub fn require_passwords(&self) -> io::Result<()> {
        let rules = "host all,replication postgres all trust\nhost all all all scram-sha-256\n";
        self.environment.write_file("data/pg_hba.conf", rules)?;
        self.stop()?;
        self.start()
    }

    /// Kills all of the server's processes with SIGKILL.
    ///
    /// # Errors
    ///
    /// Returns an error if the process cannot be signaled.
    pub fn kill(&self) -> io::Result<()> {
        self.signal_and_wait("KILL")
    }

    /// Shuts the server down cleanly, without waiting for its clients.
    ///
    /// # Errors
    ///
    /// Returns an error if the process cannot be signaled.
    pub fn stop(&self) -> io::Result<()> {
        self.signal_and_wait(self.stop_signal)
    }

    /// Restarts the server with the same data and URL. A running server is killed first.
    ///
    /// # Errors
    ///
    /// Returns an error containing the server's log if it fails to start.
    pub fn start(&self) -> io::Result<()> {
        self.start_with(&[])
    }

    /// Like [`start`](Self::start), with additional settings that apply until the next start.
    ///
    /// # Errors
    ///
    /// Returns an error containing the server's log if it fails to start.
    pub fn start_with(&self, settings: &[(&str, &str)]) -> io::Result<()> {
        self.kill()?;
        let mut log = self.environment.create_file("log")?;
        let mut command = self.environment.command("sh");
        command
            .args(["-c", LAUNCH_SCRIPT, "sh"])
            .arg(self.environment.directory.path());
        command.args(&self.server);
        command.args(settings.iter().map(|(name, value)| format!("--{name}={value}")));
        // On macOS, PostgreSQL fails to start unless its environment names a valid locale.
        command.env("LC_ALL", "C");
        // Use a separate process group, because terminals and test runners kill the test's whole group.
        command.process_group(0);
        let process = command
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?)
            .spawn()
            .map_err(|error| cannot_run(&command, &error))?;
        *self.process.lock().unwrap_or_else(PoisonError::into_inner) = Some(process);

        let since = Instant::now();
        // Starting the client each time would take as much CPU as the server needs to start.
        while let Err(error) = TcpStream::connect(self.address).and_then(|_| self.sql("SELECT 1", None)) {
            if self.has_exited()? || since.elapsed() > START_TIMEOUT {
                self.kill()?;
                log.rewind()?;
                let log = io::read_to_string(log)?;
                let program = &self.server[0];
                return Err(io::Error::other(format!(
                    "{program} failed to start: {error}\n{log}"
                )));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn has_exited(&self) -> io::Result<bool> {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        process
            .as_mut()
            .map_or(Ok(true), |process| Ok(process.try_wait()?.is_some()))
    }

    fn signal_and_wait(&self, signal: &str) -> io::Result<()> {
        let mut process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut process) = process.take() {
            if let Some(pipe) = &mut process.stdin {
                pipe.write_all(format!("{signal}\n").as_bytes())?;
            }
            process.wait()?;
        }
        Ok(())
    }

    /// Runs SQL through the server's command-line client and returns its output.
    ///
    /// # Errors
    ///
    /// Returns the server's error.
    pub fn sql(&self, sql: &str, database: Option<&str>) -> io::Result<String> {
        run(self
            .environment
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

fn search_path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).collect::<Vec<_>>().into_iter()
}

/// Returns the `bin` directories of the versions that are installed in `parent`, newest first. Some may have only the client.
fn versioned_directories(parent: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut versions = Vec::new();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if let Some(version) = entry.file_name().to_string_lossy().strip_prefix(prefix) {
            versions.push((version.parse::<u32>().ok(), entry.path().join("bin")));
        }
    }
    versions.sort();
    versions
        .into_iter()
        .rev()
        .map(|(_, directory)| directory)
        .collect()
}

fn find_binary(
    program: &str,
    directories: impl IntoIterator<Item = PathBuf>,
    packages: &Packages,
) -> io::Result<PathBuf> {
    let mut files = directories.into_iter().map(|directory| directory.join(program));
    let is_program =
        |file: &PathBuf| fs::metadata(file).is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
    files.find(is_program).ok_or_else(|| {
        let Packages { debian, homebrew } = packages;
        let missing = format!(
            "`{program}` is not installed; put its directory in PATH, or on Debian and Ubuntu run \
             `apt-get install {debian}`, or on macOS `brew install {homebrew}`"
        );
        io::Error::new(io::ErrorKind::NotFound, missing)
    })
}

/// Returns a free port on a loopback address unique to this process, so that no other process takes the port
/// while the server is down. The kernel would also assign such a port a second time, so the ports are counted
/// here, below its ephemeral range.
fn free_address() -> io::Result<SocketAddr> {
    // A process id has at most 22 bits.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    free_address_on(Ipv4Addr::new(127, 64 | high, middle, low))
}

/// Falls back to any free port of 127.0.0.1 if `host` is not local. macOS has no other loopback address by default.
fn free_address_on(host: Ipv4Addr) -> io::Result<SocketAddr> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    loop {
        match TcpListener::bind((host, NEXT_PORT.fetch_add(1, Ordering::Relaxed))) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                return TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr();
            }
            bound => return bound?.local_addr(),
        }
    }
}
