//! The TLS flags, which are the same for a replica and for its clients.

use crate::exit::{CliError, ExitKind};
use std::cell::OnceCell;
use std::env;
use std::path::PathBuf;
use synod_console::text::shell_word;
use synod_proto::environment::TLS_VARIABLES;
use synod_proto::net::Connector;
use synod_tls::{Tls, TlsFiles};

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct TlsArgs {
    /// Use mutual TLS, with tls.crt, tls.key and ca.crt in this directory.
    #[arg(long, env = TLS_VARIABLES[0], value_name = "DIR", help_heading = "TLS")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// The certificate, instead of tls.crt.
    #[arg(long, env = TLS_VARIABLES[1], value_name = "FILE", help_heading = "TLS")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Its private key, instead of tls.key.
    #[arg(long, env = TLS_VARIABLES[2], value_name = "FILE", help_heading = "TLS")]
    pub(crate) tls_key: Option<PathBuf>,
    /// The trusted CAs, instead of ca.crt.
    #[arg(long, env = TLS_VARIABLES[3], value_name = "FILE", help_heading = "TLS")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Loaded once, since each instance has a thread that reloads its files.
    #[arg(skip)]
    pub(crate) loaded: OnceCell<Result<Option<Tls>, CliError>>,
}

impl TlsArgs {
    /// Returns the locations of the files, or `None` without TLS.
    pub(crate) fn files(&self) -> Result<Option<TlsFiles>, CliError> {
        let [dir, cert, key, ca] = self.paths().map(Clone::clone);
        if dir
            .as_ref()
            .is_some_and(|dir| dir.as_os_str() == "DIR" && !dir.exists())
        {
            let text = "replace the placeholder DIR with the directory of your certificate";
            return Err(CliError::new(ExitKind::Usage, text));
        }
        TlsFiles::from_options(dir, cert, key, ca)
            .map_err(|error| CliError::new(ExitKind::Usage, error.to_string()))
    }

    /// Returns the credentials, or `None` without TLS. The first call logs a warning if they expire soon.
    pub(crate) fn load(&self) -> Result<Option<Tls>, CliError> {
        let load = || Ok(self.files()?.map(Tls::load).transpose()?);
        self.loaded.get_or_init(load).clone()
    }

    pub(crate) fn connector(&self) -> Result<Connector, CliError> {
        Ok(self.load()?.map_or_else(Connector::tcp, |tls| tls.connector()))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.paths().iter().any(|path| path.is_some())
    }

    /// Returns the flags that another command in the same environment needs, each preceded by a space.
    pub(crate) fn flags(&self) -> String {
        let options = ["dir", "cert", "key", "ca"].into_iter().zip(TLS_VARIABLES);
        let flags = options.zip(self.paths()).filter_map(|((name, variable), path)| {
            let inherited = env::var_os(variable).map(PathBuf::from);
            let path = path.as_ref().filter(|_| *path != inherited)?;
            Some(format!(" --tls-{name} {}", shell_word(&path.to_string_lossy())))
        });
        flags.collect()
    }

    fn paths(&self) -> [&Option<PathBuf>; 4] {
        [&self.tls_dir, &self.tls_cert, &self.tls_key, &self.tls_ca]
    }
}
