//! Values that are parsed from files, and parsed again when the files change.

use crate::error::TlsError;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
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

    /// Returns a problem with replacing `previous` by this value, which is logged once.
    fn reload_warning(&self, _previous: &Self) -> Option<String> {
        None
    }

    /// Returns the problems of a valid value that need an operator.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The last valid value of some files. A thread reloads it until all clones are dropped.
pub(crate) struct WatchedFiles<T> {
    snapshot: watch::Receiver<Snapshot<T>>,
    requirements: Arc<Mutex<Vec<Requirement<T>>>>,
}

/// Checks that a value may replace the second, which is in use.
type Requirement<T> = Box<dyn Fn(&T, &T) -> Result<(), TlsError> + Send>;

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
        let requirements = Arc::<Mutex<_>>::default();
        let shared = requirements.clone();
        thread::Builder::new()
            .name("synod-reload".to_owned())
            .spawn(move || poll(&files, contents, &sender, &shared, warned_at))
            .map_err(|error| {
                TlsError(format!(
                    "cannot start a thread to reload the {}: {error}",
                    T::NAME
                ))
            })?;
        Ok(Self {
            snapshot: receiver,
            requirements,
        })
    }

    /// Applies a requirement to the current value and, if that meets it, to every later one.
    pub(crate) fn require(
        &self,
        requirement: impl Fn(&T, &T) -> Result<(), TlsError> + Send + 'static,
    ) -> Result<(), TlsError> {
        let mut requirements = self.requirements.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.get();
        requirement(&current, &current)?;
        requirements.push(Box::new(requirement));
        Ok(())
    }

    pub(crate) fn get(&self) -> Arc<T> {
        self.snapshot.borrow().value.clone()
    }

    pub(crate) fn warnings<const N: usize>(&self) -> Vec<String>
    where
        T: FromFiles<N>,
    {
        warnings(&self.snapshot.borrow())
    }

    /// Resolves once the value satisfies `condition`.
    pub(crate) async fn wait_for(mut self, condition: impl Fn(&T) -> bool) {
        // The sender is dropped only after the last receiver.
        let _ = self
            .snapshot
            .wait_for(|snapshot| condition(&snapshot.value))
            .await;
    }
}

impl<T> Clone for WatchedFiles<T> {
    fn clone(&self) -> Self {
        Self {
            snapshot: self.snapshot.clone(),
            requirements: self.requirements.clone(),
        }
    }
}

fn poll<T: FromFiles<N>, const N: usize>(
    files: &[PathBuf; N],
    contents: [Vec<u8>; N],
    sender: &watch::Sender<Snapshot<T>>,
    requirements: &Mutex<Vec<Requirement<T>>>,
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
        let is_new = current != handled;
        // Contents must be the same twice in a row, because a half-written file may be valid too. Rejected ones
        // are tried again, since a requirement may depend on the time or on another file.
        if current == previous && (is_new || sender.borrow().failure.is_some()) {
            let requirements = requirements.lock().unwrap_or_else(PoisonError::into_inner);
            let in_use = sender.borrow().value.clone();
            let checked = current.clone().and_then(|contents| {
                let value = T::parse(files, &contents)?;
                requirements.iter().try_for_each(|check| check(&value, &in_use))?;
                Ok(value)
            });
            if is_new || checked.is_ok() {
                sender.send_modify(|snapshot| update(snapshot, checked));
                (handled, warned_at) = (current.clone(), None);
            }
        }
        previous = current;
    }
}

fn update<T: FromFiles<N>, const N: usize>(snapshot: &mut Snapshot<T>, parsed: Result<T, TlsError>) {
    match parsed {
        Ok(value) => {
            if let Some(warning) = value.reload_warning(&snapshot.value) {
                tracing::warn!("{warning}");
            }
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
