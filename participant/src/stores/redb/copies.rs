//! Detects that a file is a copy, and gives a copy its own identity. A file records its own path. Opened elsewhere, it
//! is a copy while that path exists, and has moved otherwise.

use std::path::Path;

use ::redb::{Database, ReadableDatabase as _};

use super::format::{AccessError, IDENTITY, NAME_HOME};
use super::rows::RedbWriteBatch;
use super::{RedbOptions, RedbResource};
use crate::resource::ResourceError;
use crate::stores::{Identify, Provenance};

/// Returns the path of the original if the file is a copy. Records the file's own path if it is new or has moved.
pub(super) fn find_original(
    database: &Database,
    options: &RedbOptions,
) -> Result<Option<String>, AccessError> {
    let Some(here) = options.home() else {
        return Ok(None);
    };
    let home = database.begin_read()?.open_table(IDENTITY)?.get(NAME_HOME)?;
    match home.map(|home| String::from_utf8_lossy(home.value()).into_owned()) {
        Some(home) if home == here => Ok(None),
        // A link may have been left at the previous path.
        Some(home)
            if Path::new(&home)
                .canonicalize()
                .is_ok_and(|file| file != Path::new(&here)) =>
        {
            Ok(Some(home))
        }
        _ => {
            let tx = options.begin_write(database)?;
            tx.open_table(IDENTITY)?.insert(NAME_HOME, here.as_bytes())?;
            tx.commit()?;
            Ok(None)
        }
    }
}

impl RedbOptions {
    /// Returns the canonical path of the open file, or `None` for a custom backend.
    pub(super) fn home(&self) -> Option<String> {
        let path = self.path.as_ref()?.canonicalize().ok()?;
        Some(path.to_string_lossy().into_owned())
    }
}

impl RedbResource {
    /// Gives a copy its own identity, or declares the database to be the original. Open it again afterwards.
    ///
    /// # Errors
    /// Returns [`ResourceError::Invalid`] and modifies nothing if a copy is neither recognized nor forced.
    pub async fn identify(self, identify: Identify) -> Result<(), ResourceError> {
        let audit = identify.check(self.inner.core.state().original.is_some())?;
        let new_id = match identify.provenance {
            Provenance::Original => None,
            Provenance::Copy { .. } => Some(crate::random::random_id()),
        };
        let work = move |rows: &mut RedbWriteBatch<'_>| rows.identify(new_id, &audit).map(Ok);
        self.inner.change(0, work, |_, _| {}).await?;
        self.close().await
    }
}
