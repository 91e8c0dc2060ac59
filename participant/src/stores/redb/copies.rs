//! Detects that a file is a copy, and gives a copy its own identity. A file records its own path. Opened elsewhere, it
//! is a copy while that path exists, and has moved otherwise.

use super::RedbDatabase;
use super::rows::RedbWriteBatch;
use super::state::{FileOrigin, RedbState};
use crate::resource::ResourceError;
use crate::stores::copies::copy_error;
use crate::stores::{Identify, Provenance};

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
