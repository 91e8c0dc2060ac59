//! Runs the conformance kit on this repository's stores: redb in a file (default options, without quick
//! repair, and without its own thread), redb on a disk that loses power, and the example store from the
//! `ResourceManager` documentation.

/// The example from the documentation, unmodified.
#[allow(
    missing_docs,
    unreachable_pub,
    dead_code,
    clippy::cast_possible_truncation,
    clippy::default_trait_access
)]
#[path = "../examples/support/file_store.rs"]
mod example;

use crate::redb_support::conformance::{RedbDiskHarness, RedbFileHarness};
use crate::redb_support::{NOW, branch, prepare_put, store};
use example::{FileStore, FileTransaction};
use synod::resource::{ResourceError, ResourceManager, Watermark};
use synod::stores::redb::RedbOptions;
use synod::{BoxError, UnixMillis};
use synod_conformance::{Check, Claims, Harness, ImageDirectory, InstanceSupport};

struct FileStoreHarness;

impl Harness for FileStoreHarness {
    type Store = FileStore;
    type Database = ImageDirectory;

    fn claims(&self) -> Claims {
        Claims {
            items_are_independent: false,
            repeatable_reads: true,
            plain_reads_vote_read_only: false,
            remembers_outcomes: true,
            instances: InstanceSupport::One,
        }
    }

    async fn create(&self, _check: &str) -> Result<ImageDirectory, BoxError> {
        Ok(ImageDirectory::new()?)
    }

    async fn open(&self, database: &ImageDirectory) -> Result<FileStore, ResourceError> {
        FileStore::open(&database.path())
    }

    async fn crash(&self, database: &ImageDirectory) -> Result<(), BoxError> {
        Ok(database.crash()?)
    }

    async fn work(&self, tx: &mut FileTransaction, item: &str) -> Result<(), ResourceError> {
        let count = self.read(tx, item).await?;
        tx.put(item, Some(&(count + 1).to_string()))
    }

    async fn read(&self, tx: &mut FileTransaction, item: &str) -> Result<u64, ResourceError> {
        Ok(tx.get(item).map_or(0, |count| count.parse().unwrap()))
    }

    /// The transaction stays usable after this error, so its earlier writes must be preserved.
    async fn fail(&self, tx: &mut FileTransaction) -> Option<Result<(), ResourceError>> {
        Some(tx.put("", None))
    }

    async fn effect(&self, store: &FileStore, item: &str) -> Result<u64, BoxError> {
        Ok(store.rows().get(item).map_or(Ok(0), |count| count.parse())?)
    }
}

macro_rules! contract_tests {
    ($($test:ident),* $(,)?) => {
        #[test]
        fn the_tests_are_the_kits_checks() {
            assert_eq!(Check::ALL.map(Check::name), [$(stringify!($test)),*]);
        }

        mod of_redb_in_a_file {
            use super::*;
            $(#[tokio::test]
            async fn $test() {
                let variants: [fn(RedbOptions) -> RedbOptions; 3] =
                    [|plain| plain, |plain| plain.quick_repair(false), RedbOptions::inline];
                for adapt in variants {
                    let check = Check::from_name(stringify!($test)).unwrap();
                    synod_conformance::run_check(&RedbFileHarness { adapt }, check).await.assert_passed();
                }
            })*
        }

        mod of_redb_on_a_disk_that_loses_power {
            use super::*;
            $(#[tokio::test]
            async fn $test() {
                let check = Check::from_name(stringify!($test)).unwrap();
                synod_conformance::run_check(&RedbDiskHarness::default(), check).await.assert_passed();
            })*
        }

        mod of_the_documented_example {
            use super::*;
            $(#[tokio::test]
            async fn $test() {
                let check = Check::from_name(stringify!($test)).unwrap();
                synod_conformance::run_check(&FileStoreHarness, check).await.assert_passed();
            })*
        }
    };
}

contract_tests!(
    identity_is_durable,
    binding_is_permanent,
    work_is_invisible_until_commit,
    dropped_work_leaves_nothing,
    foreign_and_expired_work_is_rejected,
    lock_waits_time_out,
    conflicts_wait_or_are_rejected,
    different_items_do_not_wait,
    no_update_is_lost,
    reads_are_repeatable,
    read_only_votes_are_accurate,
    prepare_after_an_error_is_atomic,
    late_work_is_rejected,
    an_execution_runs_once,
    in_doubt_lists_every_branch,
    no_heuristic_decisions,
    outcomes_are_idempotent,
    commit_without_proof_is_unknown,
    commit_waits_for_its_prepare,
    outcomes_are_not_blocked_by_work,
    calls_are_cancel_safe,
    crash_at_every_step,
    crash_within_every_step,
    locks_survive_a_crash,
    another_instance_finishes,
    instances_are_consistent,
    proof_is_kept_until_forgotten,
    work_below_the_watermark_is_rejected,
    forget_keeps_prepared_branches,
    proves_only_commits,
    restore_count_is_durable,
    unusual_and_large_input,
    many_branches,
);

/// T13: checks the count that `forget` returns, which the contract largely leaves to the store.
#[tokio::test]
async fn forget_counts_the_proofs_that_it_deletes() {
    let store = store().await;
    for number in 1..=4 {
        prepare_put(&store, branch(number), "rows", "row", "value").await;
        store.commit(&branch(number)).await.unwrap();
    }
    let forget = async |up_to: u64, unfinished: &[u64]| {
        let watermark = Watermark {
            up_to: UnixMillis(up_to),
            unfinished: unfinished.iter().map(|number| branch(*number).gtid).collect(),
        };
        store.forget(&watermark).await.unwrap()
    };
    assert_eq!(forget(NOW.0 + 4, &[2]).await, 2);
    assert_eq!(forget(NOW.0 + 4, &[2]).await, 0);
    assert_eq!(forget(0, &[]).await, 0);
    assert_eq!(forget(NOW.0 + 4, &[]).await, 1);
}
