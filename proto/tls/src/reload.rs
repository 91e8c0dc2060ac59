//! Values that are parsed from files, and parsed again when the files change.

use crate::error::TlsError;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};
use tokio::sync::watch;

/// Interval at which the files are read. Unlike file notifications, comparing their contents works on every
/// file system, and with the symbolic links that Kubernetes swaps.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which warnings are repeated in the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// A value that is stored in `N` files.
pub(crate) trait FromFiles<const N: usize>: Sized + Send + Sync + 'static {
    /// Describes the files in messages.
    const NAME: &'static str;

    fn parse(files: &[PathBuf; N], contents: &[Vec<u8>; N]) -> Result<Self, TlsError>;

    /// Returns the problems of a valid value that need an operator.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The last valid value of some files. A thread reloads it until all clones are dropped.
pub(crate) struct WatchedFiles<T>(watch::Receiver<Snapshot<T>>);

struct Snapshot<T> {
    value: Arc<T>,
    /// The reason why the files' current contents are not in use.
    failure: Option<String>,
}

impl<T> WatchedFiles<T> {
    pub(crate) fn load<const N: usize>(files: [PathBuf; N]) -> Result<Self, TlsError>
    where
        T: FromFiles<N>,
    {
        let contents = read(&files)?;
        let value = Arc::new(T::parse(&files, &contents)?);
        let (sender, receiver) = watch::channel(Snapshot { value, failure: None });
        // Not left to the thread, which may never run in a short-lived process.
        let warned_at = log_warnings(&sender.borrow());
        thread::Builder::new()
            .name("synod-reload".to_owned())
            .spawn(move || poll(&files, contents, &sender, warned_at))
            .map_err(|error| {
                TlsError(format!(
                    "cannot start a thread to reload the {}: {error}",
                    T::NAME
                ))
            })?;
        Ok(Self(receiver))
    }

    pub(crate) fn get(&self) -> Arc<T> {
        self.0.borrow().value.clone()
    }

    pub(crate) fn warnings<const N: usize>(&self) -> Vec<String>
    where
        T: FromFiles<N>,
    {
        warnings(&self.0.borrow())
    }

    /// Resolves once the value satisfies `condition`.
    pub(crate) async fn wait_for(mut self, condition: impl Fn(&T) -> bool) {
        // The sender is dropped only after the last receiver.
        let _ = self.0.wait_for(|snapshot| condition(&snapshot.value)).await;
    }
}

impl<T> Clone for WatchedFiles<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

fn poll<T: FromFiles<N>, const N: usize>(
    files: &[PathBuf; N],
    contents: [Vec<u8>; N],
    sender: &watch::Sender<Snapshot<T>>,
    mut warned_at: Option<Instant>,
) {
    let mut handled = Ok(contents);
    let mut previous = handled.clone();
    while !sender.is_closed() {
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            warned_at = log_warnings(&sender.borrow());
        }
        thread::sleep(POLL_INTERVAL);
        let current = read(files);
        // Contents must be the same twice in a row, because a half-written file may be valid too.
        if current == previous && current != handled {
            let parsed = current.clone().and_then(|contents| T::parse(files, &contents));
            sender.send_modify(|snapshot| update(snapshot, parsed));
            (handled, warned_at) = (current.clone(), None);
        }
        previous = current;
    }
}

fn update<T: FromFiles<N>, const N: usize>(snapshot: &mut Snapshot<T>, parsed: Result<T, TlsError>) {
    match parsed {
        Ok(value) => {
            tracing::info!("reloaded the {}", T::NAME);
            (snapshot.value, snapshot.failure) = (Arc::new(value), None);
        }
        Err(error) => {
            let name = T::NAME;
            snapshot.failure = Some(format!(
                "cannot reload the {name}, so the previous contents stay in use: {error}"
            ));
        }
    }
}

/// Returns the current time if there was anything to log.
fn log_warnings<T: FromFiles<N>, const N: usize>(snapshot: &Snapshot<T>) -> Option<Instant> {
    let warnings = warnings(snapshot);
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    (!warnings.is_empty()).then(Instant::now)
}

fn warnings<T: FromFiles<N>, const N: usize>(snapshot: &Snapshot<T>) -> Vec<String> {
    let failure = snapshot.failure.iter().cloned();
    failure.chain(snapshot.value.warnings()).collect()
}

fn read<const N: usize>(files: &[PathBuf; N]) -> Result<[Vec<u8>; N], TlsError> {
    let mut contents = [const { Vec::new() }; N];
    for (file, bytes) in files.iter().zip(&mut contents) {
        *bytes = fs::read(file)
            .map_err(|error| TlsError::in_file(file, format_args!("cannot read the file: {error}")))?;
    }
    Ok(contents)
}
