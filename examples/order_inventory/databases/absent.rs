//! Stub for [`databases`](self) in builds without the database drivers. The type is uninhabited.

use std::io;

use synod::BoxError;
use synod::outbox::Admin;
use synod::resource::ResourceError;

use crate::audit::DatabaseContents;
use crate::cli::{KillTarget, RunOptions};

#[derive(Debug)]
pub(crate) enum Databases {}

impl Databases {
    /// Returns `None`: [`RunOptions::check`] has already rejected options that need a database server.
    pub(crate) async fn open(_run: &RunOptions) -> Result<Option<Self>, BoxError> {
        Ok(None)
    }

    pub(crate) fn url(&self, _service: &str) -> Option<&str> {
        match *self {}
    }

    pub(crate) async fn kill(&self, _victim: KillTarget) -> io::Result<()> {
        match *self {}
    }

    pub(crate) async fn restart(&self, _victim: KillTarget) -> io::Result<()> {
        match *self {}
    }

    pub(crate) async fn outbox_admin(&self) -> Result<Admin, ResourceError> {
        match *self {}
    }

    pub(crate) async fn read(&self, _ledger: &mut DatabaseContents) -> Result<(), ResourceError> {
        match *self {}
    }
}
