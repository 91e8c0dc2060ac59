//! Detects that a file is a copy, and gives a copy its own identity. A file records its own path. Opened elsewhere, it
//! is a copy while that path exists, and has moved otherwise.

use ::redb::{Database, ReadableDatabase as _};

use super::format::{AccessError, IDENTITY, NAME_HOME};
use super::rows::RedbWriteBatch;
use super::state::RedbState;
use super::{RedbDatabase, RedbOptions};
use crate::resource::ResourceError;
use crate::stores::copies::copy_error;
use crate::stores::{Identify, Provenance};

/// What a file's recorded path says about it.
#[derive(Clone, Debug, Default)]
pub(super) enum FileOrigin {
    #[default]
    Here,
    /// Recorded only when the file is attached, because a tool may be inspecting a backup on another machine.
    Moved,
    CopyOf(String),
}

impl FileOrigin {
    /// Reads the recorded path, or records it if the file is new.
    pub(super) fn load(database: &Database, options: &RedbOptions) -> Result<Self, AccessError> {
        let Some(here) = options.home() else {
            return Ok(Self::Here);
        };
        let Some(home) = database.begin_read()?.open_table(IDENTITY)?.get(NAME_HOME)? else {
            let tx = options.begin_write(database)?;
            tx.open_table(IDENTITY)?.insert(NAME_HOME, here.as_bytes())?;
            tx.commit()?;
            return Ok(Self::Here);
        };
        let home = String::from_utf8_lossy(home.value()).into_owned();
        if home == here {
            return Ok(Self::Here);
        }
        Ok(match file_id(&home) {
            // A link may have been left at the previous path.
            Ok(id) if file_id(&here).is_ok_and(|own| own != id) => Self::CopyOf(home),
            _ => Self::Moved,
        })
    }
}

/// Returns a value that is equal for all links to a file.
fn file_id(path: &str) -> std::io::Result<impl PartialEq + use<>> {
    #[cfg(unix)]
    use std::os::unix::fs::MetadataExt as _;
    #[cfg(unix)]
    return std::fs::metadata(path).map(|file| (file.dev(), file.ino()));
    #[cfg(not(unix))]
    std::fs::canonicalize(path)
}

impl RedbOptions {
    /// Returns the canonical path of the open file, or `None` for a custom backend.
    pub(super) fn home(&self) -> Option<String> {
        let path = self.path.as_ref()?.canonicalize().ok()?;
        Some(path.to_string_lossy().into_owned())
    }
}

impl RedbDatabase {
    /// Rejects a copy, and records the path of a file that has moved.
    pub(super) async fn claim_path(&self) -> Result<(), ResourceError> {
        let origin = {
            let state = self.inner.core.state();
            state.database()?;
            state.origin.clone()
        };
        match origin {
            FileOrigin::Here => Ok(()),
            FileOrigin::CopyOf(original) => Err(copy_error(&original)),
            FileOrigin::Moved => {
                let work = |rows: &mut RedbWriteBatch<'_>| rows.record_path().map(Ok);
                let update_state = |state: &mut RedbState, result: &Result<(), _>| {
                    if result.is_ok() {
                        state.origin = FileOrigin::Here;
                    }
                };
                self.inner.change(0, work, update_state).await
            }
        }
    }

    /// Gives a copy its own identity, or declares the database to be the original. Open it again afterwards.
    ///
    /// # Errors
    /// Returns [`ResourceError::Invalid`] and modifies nothing if a copy is neither recognized nor forced.
    pub async fn identify(self, identify: Identify) -> Result<(), ResourceError> {
        let is_known_copy = matches!(self.inner.core.state().origin, FileOrigin::CopyOf(_));
        let audit = identify.check(is_known_copy)?;
        let new_id = match identify.provenance {
            Provenance::Original => None,
            Provenance::Copy { .. } => Some(crate::random::random_id()),
        };
        let work = move |rows: &mut RedbWriteBatch<'_>| rows.identify(new_id, &audit).map(Ok);
        self.inner.change(0, work, |_, _| {}).await?;
        self.close().await
    }
}
