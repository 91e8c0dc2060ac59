//! Runs a server's programs in its temporary directory, and under its user account.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use tempfile::TempDir;

/// The directory and user account of a server.
#[derive(Debug)]
pub(super) struct ServerEnvironment {
    pub(super) directory: TempDir,
    /// The server's uid and gid, if they differ from the test's.
    account: Option<(u32, u32)>,
    /// The superuser's password, which `psql` reads from its environment.
    pub(super) postgres_password: Option<String>,
}

impl ServerEnvironment {
    /// `account` is for a server that does not run as root. Under root, uses that account, which the server's
    /// package creates, or else `nobody`.
    pub(super) fn new(account: Option<&str>) -> io::Result<Self> {
        let mut directory = tempfile::Builder::new();
        directory
            .prefix("synod-")
            .permissions(Permissions::from_mode(0o700));
        let directory = directory.tempdir()?;
        let is_root = fs::metadata(&directory)?.uid() == 0;
        let accounts = fs::read_to_string("/etc/passwd")?;
        let ids_of = |name: &str| {
            let line = accounts
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
            let mut ids = line.split(':').skip(1).map(|id| id.parse().ok());
            Some((ids.next()??, ids.next()??))
        };
        let account = account.filter(|_| is_root);
        let account = account.and_then(|account| ids_of(account).or_else(|| ids_of("nobody")));
        if let Some((user, group)) = account {
            chown(&directory, Some(user), Some(group)).map_err(|error| {
                let message =
                    format!("the server does not run as root, and cannot run as user {user}: {error}");
                io::Error::new(error.kind(), message)
            })?;
        }
        Ok(Self {
            directory,
            account,
            postgres_password: None,
        })
    }

    /// Creates or replaces a file that belongs to the server's account. That account may have put a link in its place,
    /// which root must not follow.
    pub(super) fn create_file(&self, name: &str) -> io::Result<File> {
        let path = self.directory.path().join(name);
        let _is_new = fs::remove_file(&path);
        let file = File::create_new(path)?;
        if let Some((user, group)) = self.account {
            fchown(&file, Some(user), Some(group))?;
        }
        Ok(file)
    }

    /// Returns the path of the new file.
    pub(super) fn write_file(&self, name: &str, contents: &str) -> io::Result<PathBuf> {
        self.create_file(name)?.write_all(contents.as_bytes())?;
        Ok(self.directory.path().join(name))
    }

    pub(super) fn data(&self) -> String {
        self.directory.path().join("data").display().to_string()
    }

    /// Creates the data directory. An installer takes seconds, so each runs once per process, and later servers get a
    /// copy of its result. An installer's arguments must therefore differ only in paths.
    pub(super) fn install(&self, installer: &mut Command) -> io::Result<()> {
        // The archives have no name, so they disappear with the process.
        static ARCHIVES: Mutex<BTreeMap<OsString, File>> = Mutex::new(BTreeMap::new());
        let mut archives = ARCHIVES.lock().unwrap_or_else(PoisonError::into_inner);
        let mut tar = self.command("tar");
        if let Some(archive) = archives.get_mut(installer.get_program()) {
            archive.rewind()?;
            return run(tar.arg("-xf-").stdin(archive.try_clone()?)).map(drop);
        }
        run(installer)?;
        let archive = tempfile::tempfile()?;
        // Without `auto.cnf`, MySQL generates another server UUID.
        tar.args(["-cf-", "--exclude=auto.cnf", "data"]);
        run(tar.stdout(archive.try_clone()?))?;
        archives.insert(installer.get_program().to_owned(), archive);
        Ok(())
    }

    /// Makes a copy of a PostgreSQL data directory a server of its own. The identifier is the first field of `pg_control`,
    /// and `pg_resetwal` brings that file's checksum and the write-ahead log into line with it.
    pub(super) fn renew_system_identifier(&self, pg_resetwal: &Path) -> io::Result<()> {
        let overwrite = "if=/dev/urandom of=data/global/pg_control bs=8 count=1 conv=notrunc";
        run(self.command("dd").args(overwrite.split(' ')))?;
        run(self
            .command(pg_resetwal)
            .args(["--force", "--pgdata", &self.data()]))
        .map(drop)
    }

    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        // At startup, MariaDB deletes the temporary tables of all other servers in the same directory.
        command
            .current_dir(&self.directory)
            .env("TMPDIR", self.directory.path());
        // Variables such as PGDATABASE and PGSSLMODE are meant for the user's own server.
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"PG") {
                command.env_remove(name);
            }
        }
        if let Some(password) = &self.postgres_password {
            command.env("PGPASSWORD", password);
        }
        if let Some((user, group)) = self.account {
            command.uid(user).gid(group);
        }
        command
    }
}

/// Runs a command to completion and returns its standard output.
pub(super) fn run(command: &mut Command) -> io::Result<String> {
    let output = command.output().map_err(|error| cannot_run(command, &error))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(printed);
    }
    let program = command.get_program().display();
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program} failed: {printed}{errors}")))
}

pub(super) fn cannot_run(command: &Command, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "; under root, a server runs as another user, who needs access to this program and to TMPDIR"
        }
        _ => "",
    };
    let program = command.get_program().display();
    io::Error::new(error.kind(), format!("cannot run {program}: {error}{advice}"))
}
