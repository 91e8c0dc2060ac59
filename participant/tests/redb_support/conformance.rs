//! Conformance harnesses for redb: a file whose process is killed, and a disk that loses power.

use std::sync::atomic::{AtomicU64, Ordering};

use synod::BoxError;
use synod::resource::ResourceError;
use synod::stores::redb::{RedbDatabase, RedbOptions, RedbTransaction};
use synod_conformance::{
    Claims, CrashTrigger, Harness, ImageDirectory, InstanceSupport, MemoryDisk, PowerLoss,
};

const TABLE: &str = "items";

pub const CLAIMS: Claims = Claims {
    items_are_independent: true,
    repeatable_reads: true,
    plain_reads_vote_read_only: true,
    remembers_outcomes: true,
    instances: InstanceSupport::One,
};

pub async fn work(tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
    let count = tx.get_u64_for_update(TABLE, item).await?.unwrap_or(0);
    tx.put_u64(TABLE, item, count + 1).await
}

pub async fn read_item(tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
    Ok(tx.get_u64(TABLE, item).await?.unwrap_or(0))
}

pub async fn lock(tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
    Ok(Some(tx.get_u64_for_update(TABLE, item).await?.unwrap_or(0)))
}

/// Fails because a table name must not be empty.
pub async fn fail(tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
    Some(tx.put("", "key", "value").await)
}

pub fn effect(store: &RedbDatabase, item: &str) -> Result<u64, BoxError> {
    let row = store.snapshot()?.get(TABLE, item)?;
    Ok(row
        .map_or(Ok([0; 8]), |row| row[..].try_into())
        .map(u64::from_be_bytes)?)
}

/// Harness for redb in a file. A kill preserves everything that redb wrote, synced or not.
pub struct RedbFileHarness {
    pub adapt: fn(RedbOptions) -> RedbOptions,
}

impl Harness for RedbFileHarness {
    type Store = RedbDatabase;
    type Database = ImageDirectory;

    fn claims(&self) -> Claims {
        CLAIMS
    }

    async fn create(&self, _check: &str) -> Result<ImageDirectory, BoxError> {
        Ok(ImageDirectory::new()?)
    }

    async fn open(&self, database: &ImageDirectory) -> Result<RedbDatabase, ResourceError> {
        let options = (self.adapt)(RedbOptions::default());
        options.open(database.path().join("store.redb"))
    }

    async fn crash(&self, database: &ImageDirectory) -> Result<(), BoxError> {
        Ok(database.crash()?)
    }

    async fn work(&self, tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
        work(tx, item).await
    }

    async fn read(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
        read_item(tx, item).await
    }

    async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
        lock(tx, item).await
    }

    async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
        fail(tx).await
    }

    async fn effect(&self, store: &RedbDatabase, item: &str) -> Result<u64, BoxError> {
        effect(store, item)
    }
}

/// Harness for redb on an in-memory disk. A crash is a power loss, which can occur at any disk operation. A
/// different subset of the unsynced writes survives each crash.
#[derive(Default)]
pub struct RedbDiskHarness {
    crash_count: AtomicU64,
}

impl Harness for RedbDiskHarness {
    type Store = RedbDatabase;
    type Database = MemoryDisk;

    fn claims(&self) -> Claims {
        Claims {
            // Only the file lock excludes a second process, and this disk has no file.
            instances: InstanceSupport::NotTested,
            ..CLAIMS
        }
    }

    async fn create(&self, _check: &str) -> Result<MemoryDisk, BoxError> {
        Ok(MemoryDisk::default())
    }

    async fn open(&self, disk: &MemoryDisk) -> Result<RedbDatabase, ResourceError> {
        let disk = disk.clone();
        RedbOptions::default().open_backend(move || disk.backend())
    }

    async fn crash(&self, disk: &MemoryDisk) -> Result<(), BoxError> {
        let count = self.crash_count.fetch_add(1, Ordering::Relaxed);
        disk.lose_power(match count % 4 {
            0 => PowerLoss::Lost,
            1 => PowerLoss::Kept,
            2 => PowerLoss::Subset(count),
            _ => PowerLoss::Torn(count),
        });
        Ok(())
    }

    fn crash_after_writes(&self, disk: &MemoryDisk, write_count: u64) -> Option<CrashTrigger> {
        // All later writes fail, and power is lost at the next `crash`.
        disk.fail_from(
            disk.operation_count()
                .saturating_add(write_count)
                .saturating_add(1),
        );
        let disk = disk.clone();
        Some(CrashTrigger::new(move || disk.has_failed()))
    }

    async fn work(&self, tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
        work(tx, item).await
    }

    async fn read(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
        read_item(tx, item).await
    }

    async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
        lock(tx, item).await
    }

    async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
        fail(tx).await
    }

    async fn effect(&self, store: &RedbDatabase, item: &str) -> Result<u64, BoxError> {
        effect(store, item)
    }
}
