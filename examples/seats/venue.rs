//! A venue's seat map as a resource manager: an example for data that no ready-made store fits.
//!
//! The state is in memory, and is rebuilt from a [journal](super::journal). Every change follows one rule: *append,
//! sync, change the memory, answer*. A branch locks each row of seats in which it books, until its outcome. The journal
//! records that, too: after a restart, prepared branches have their locks again before new work begins.
//!
//! The numbers in comments are those of the contract in the documentation of `ResourceManager`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use synod::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, ResourceError, ResourceManager,
    Watermark,
};
use synod::{BranchId, Lineage, ResourceId, UnixMillis};
use tokio::sync::Notify;

use crate::journal::{self, Bookings, Journal, PreparedBranch, Record};

/// The longest name of a row or of a guest, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// The journal is written anew when it has this number of records that nobody needs any more.
const DEAD_RECORD_COUNT_MAX: usize = 1_000;

/// The seat map. Cheap to clone: all clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SeatMap(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    seats_per_row: u32,
    state: Mutex<State>,
    /// Notifies when a row may have become free.
    freed: Notify,
    /// The lock that keeps a second process out, which would not see this process's records.
    _owned: File,
}

#[derive(Debug)]
struct State {
    journal: Journal,
    /// A write failed: what the journal holds is unknown until it is read again.
    has_failed: bool,
    content: Content,
    /// Rows that are locked, and the branches that hold them.
    locks: BTreeMap<String, BranchId>,
    /// Branches with an open local transaction.
    working: BTreeSet<BranchId>,
    record_count: usize,
}

/// What the journal says.
#[derive(Debug, Default)]
struct Content {
    resource: Option<ResourceId>,
    lineage: Option<Lineage>,
    watermark: UnixMillis,
    taken: Bookings,
    prepared: BTreeMap<BranchId, PreparedBranch>,
    /// The proof of each finished branch: whether it committed.
    markers: BTreeMap<BranchId, bool>,
}

/// A branch's local transaction. The seat map shows its bookings only after the commit.
#[derive(Debug)]
pub(crate) struct SeatTransaction {
    map: SeatMap,
    context: BranchContext,
    bookings: Bookings,
    locked: BTreeSet<String>,
}

fn now() -> UnixMillis {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

fn failed(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ResourceError {
    ResourceError::Failed(Arc::from(error.into()))
}

fn damaged() -> ResourceError {
    failed("the journal holds a record that cannot follow the ones before it: restore the file from a copy")
}

impl SeatTransaction {
    /// Books the first free seat of a row for a guest. `None`: the row is sold out.
    ///
    /// Waits while another branch books in that row, until this branch's deadline at the latest.
    pub(crate) async fn book(&mut self, row: &str, guest: &str) -> Result<Option<u32>, ResourceError> {
        check_name("a guest's name", guest)?;
        self.lock(row).await?;
        let own = self.bookings.entry(row.to_owned()).or_default();
        let state = self.map.state();
        let taken = state.content.taken.get(row);
        let is_free =
            |seat: &u32| !own.contains_key(seat) && taken.is_none_or(|taken| !taken.contains_key(seat));
        let free = (1..=self.map.0.seats_per_row).find(is_free);
        if let Some(seat) = free {
            own.insert(seat, guest.to_owned());
        }
        Ok(free)
    }

    /// How many seats of a row are taken, this branch's included. Locks nothing: it may be different a moment later.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "the program has nothing to read; its tests have")
    )]
    pub(crate) fn taken_count(&self, row: &str) -> usize {
        let own = self.bookings.get(row).map_or(0, BTreeMap::len);
        own + self.map.state().content.taken.get(row).map_or(0, BTreeMap::len)
    }

    /// Locks a row until the outcome: no other branch books in it.
    pub(crate) async fn lock(&mut self, row: &str) -> Result<(), ResourceError> {
        check_name("a row's name", row)?;
        if self.locked.contains(row) {
            return Ok(());
        }
        loop {
            // Subscribe before looking, so that no row that becomes free in between is missed.
            let freed = self.map.0.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            {
                let mut state = self.map.state();
                match state.locks.get(row) {
                    None => {
                        state.locks.insert(row.to_owned(), self.context.branch);
                        self.locked.insert(row.to_owned());
                        return Ok(());
                    }
                    // The holder is an earlier execution of the same call: the request came twice.
                    Some(holder)
                        if holder.gtid == self.context.branch.gtid
                            && holder.call == self.context.branch.call =>
                    {
                        return Err(ResourceError::RepeatedCall {
                            table: "rows".to_owned(),
                            key: row.to_owned(),
                        });
                    }
                    // The holder keeps the row until the outcome, which waits for this branch: a deadlock.
                    Some(holder) if holder.gtid == self.context.branch.gtid => {
                        return Err(ResourceError::OwnBranch {
                            table: "rows".to_owned(),
                            key: row.to_owned(),
                            holder: *holder,
                        });
                    }
                    Some(_) => {}
                }
            }
            // Contract 3: waiting ends. This also ends a deadlock of two branches that want each other's rows.
            let patience = Duration::from_millis(self.context.deadline.0.saturating_sub(now().0));
            if tokio::time::timeout(patience, freed).await.is_err() {
                return Err(ResourceError::DeadlineExceeded);
            }
        }
    }
}

impl Drop for SeatTransaction {
    // Contract 1: the bookings are dropped. A branch that is prepared by now keeps its locks.
    fn drop(&mut self) {
        let mut state = self.map.state();
        let branch = self.context.branch;
        state.working.remove(&branch);
        if !state.content.prepared.contains_key(&branch) {
            for row in &self.locked {
                if state.locks.get(row) == Some(&branch) {
                    state.locks.remove(row);
                }
            }
        }
        drop(state);
        self.map.0.freed.notify_waiters();
    }
}

fn check_name(what: &'static str, name: &str) -> Result<(), ResourceError> {
    match name.len() {
        0 => Err(ResourceError::Invalid(format!("{what} is empty"))),
        1..=NAME_BYTES_MAX => Ok(()),
        bytes => Err(ResourceError::TooLarge {
            what,
            bytes,
            bytes_max: NAME_BYTES_MAX,
        }),
    }
}

impl SeatMap {
    /// Opens the journal at `path`, or makes one. Blocks while it reads it.
    pub(crate) fn open(path: &Path, seats_per_row: u32) -> Result<Self, ResourceError> {
        let what = path.display().to_string();
        let open_error = |error: std::io::Error| ResourceError::Open {
            what: what.clone(),
            source: Box::new(error),
        };
        let owned = File::create(path.with_extension("lock")).map_err(open_error)?;
        if owned.try_lock().is_err() {
            return Err(ResourceError::AlreadyOpen { what });
        }
        let (mut journal, records) = Journal::open(path).map_err(open_error)?;
        let mut content = Content::default();
        for record in &records {
            content.apply(record);
        }
        if content.resource.is_none() {
            // Contract 13: random, and in the database itself.
            let mut id = [0; 16];
            getrandom::fill(&mut id).map_err(|error| failed(error.to_string()))?;
            let record = Record::Made(ResourceId(id));
            journal.append(&record).map_err(failed)?;
            content.apply(&record);
        }
        // Contract 4: prepared branches have their locks before new work begins.
        let mut locks = BTreeMap::new();
        for (branch, prepared) in &content.prepared {
            for row in prepared.rows() {
                locks.insert(row.clone(), *branch);
            }
        }
        let state = Mutex::new(State {
            journal,
            has_failed: false,
            content,
            locks,
            working: BTreeSet::new(),
            record_count: records.len() + 1,
        });
        Ok(Self(Arc::new(Shared {
            path: path.to_owned(),
            seats_per_row,
            state,
            freed: Notify::new(),
            _owned: owned,
        })))
    }

    /// Every seat that is taken, and by whom.
    pub(crate) fn taken(&self) -> Bookings {
        self.state().content.taken.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0
            .state
            .lock()
            .expect("no code panics while it holds the state")
    }

    /// Locks the state, lets `decide` say what to record, makes the record durable, and changes the memory: in a task
    /// that runs to its end even if the caller goes away (contract 14).
    ///
    /// `kept` is dropped only after the state is unlocked, because a dropped local transaction locks the state.
    async fn step<T: Send + 'static, K: Send + 'static>(
        &self,
        kept: K,
        decide: impl FnOnce(&State, &K) -> Result<(T, Option<Record>), ResourceError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let map = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let kept = kept;
            let mut guard = map.state();
            let state = &mut *guard;
            if state.has_failed {
                return Err(failed("an earlier write failed; restart the process"));
            }
            let (answer, record) = decide(state, &kept)?;
            if let Some(record) = record {
                state.has_failed = true;
                state.journal.append(&record).map_err(failed)?;
                state.has_failed = false;
                state.record_count += 1;
                state.content.apply(&record);
                state.release();
                state.compact(&map.0.path)?;
            }
            drop(guard);
            map.0.freed.notify_waiters();
            Ok(answer)
        });
        done.await
            .map_err(|error| ResourceError::Unavailable(Box::new(error)))?
    }
}

impl State {
    /// Frees the locks of branches that are over.
    fn release(&mut self) {
        let Self {
            locks,
            working,
            content,
            ..
        } = self;
        locks.retain(|_, branch| working.contains(branch) || content.prepared.contains_key(branch));
    }

    /// Writes the journal anew when it has too many records that nobody needs.
    fn compact(&mut self, path: &Path) -> Result<(), ResourceError> {
        let live = self.content.records();
        if self.record_count > live.len() + DEAD_RECORD_COUNT_MAX {
            self.has_failed = true;
            self.journal = journal::replace(path, &live).map_err(failed)?;
            self.has_failed = false;
            self.record_count = live.len();
        }
        Ok(())
    }
}

impl PreparedBranch {
    fn rows(&self) -> impl Iterator<Item = &String> {
        self.bookings.keys().chain(&self.locked)
    }
}

impl Content {
    fn apply(&mut self, record: &Record) {
        match record {
            Record::Made(resource) => self.resource = Some(*resource),
            Record::Bound(lineage) => self.lineage = Some(*lineage),
            Record::Prepared(prepared) => {
                self.prepared.insert(prepared.context.branch, prepared.clone());
            }
            Record::Committed(branch) => {
                // Contract 8: this record is effect and proof at once. After the journal was written anew it is only
                // the proof, and [`Record::Taken`] has the effect.
                if let Some(prepared) = self.prepared.remove(branch) {
                    for (row, seats) in prepared.bookings {
                        self.taken.entry(row).or_default().extend(seats);
                    }
                }
                self.markers.insert(*branch, true);
            }
            Record::Aborted(branch) => {
                self.prepared.remove(branch);
                self.markers.insert(*branch, false);
            }
            Record::Taken(bookings) => self.taken.clone_from(bookings),
            Record::Forgot {
                watermark,
                unfinished,
            } => {
                self.watermark = self.watermark.max(*watermark);
                self.markers.retain(|branch, _| {
                    branch.gtid.began_at() >= *watermark || unfinished.contains(&branch.gtid)
                });
            }
        }
    }

    /// The shortest journal with the same content.
    fn records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        records.extend(self.resource.map(Record::Made));
        records.extend(self.lineage.map(Record::Bound));
        records.push(Record::Forgot {
            watermark: self.watermark,
            unfinished: Vec::new(),
        });
        records.push(Record::Taken(self.taken.clone()));
        records.extend(self.prepared.values().cloned().map(Record::Prepared));
        records.extend(
            self.markers
                .iter()
                .map(|(branch, is_committed)| match is_committed {
                    true => Record::Committed(*branch),
                    false => Record::Aborted(*branch),
                }),
        );
        records
    }

    /// Contract 2, and 7: whether this branch may still work and vote.
    fn check(&self, context: &BranchContext) -> Result<(), ResourceError> {
        let branch = context.branch;
        match self.lineage {
            Some(found) if found == context.lineage => {}
            Some(found) => {
                return Err(ResourceError::ForeignLineage {
                    expected: context.lineage,
                    found,
                });
            }
            None => {
                return Err(ResourceError::Invalid(
                    "the seat map is not bound to a coordinator yet".into(),
                ));
            }
        }
        match self.markers.get(&branch) {
            Some(false) => return Err(ResourceError::Aborted { branch }),
            Some(true) => return Err(runs_once(branch)),
            None if self.prepared.contains_key(&branch) => return Err(runs_once(branch)),
            None => {}
        }
        if branch.gtid.began_at() < self.watermark {
            return Err(ResourceError::BelowWatermark {
                watermark: self.watermark,
            });
        }
        if context.deadline <= now() {
            return Err(ResourceError::DeadlineExceeded);
        }
        Ok(())
    }
}

fn runs_once(branch: BranchId) -> ResourceError {
    ResourceError::Invalid(format!(
        "branch {branch} was here already: an execution runs once"
    ))
}

impl ResourceManager for SeatMap {
    type Transaction = Box<SeatTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<SeatTransaction>, ResourceError> {
        let mut state = self.state();
        if state.has_failed {
            return Err(failed("an earlier write failed; restart the process"));
        }
        state.content.check(context)?;
        if !state.working.insert(context.branch) {
            return Err(runs_once(context.branch));
        }
        drop(state);
        Ok(Box::new(SeatTransaction {
            map: self.clone(),
            context: context.clone(),
            bookings: BTreeMap::new(),
            locked: BTreeSet::new(),
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<SeatTransaction>,
    ) -> Result<Prepared, ResourceError> {
        if !Arc::ptr_eq(&self.0, &tx.map.0) || tx.context != *context {
            return Err(ResourceError::Invalid(
                "the local transaction is not this branch's".into(),
            ));
        }
        // Contract 6: a branch that has locked a row is not read-only.
        if tx.locked.is_empty() {
            return Ok(Prepared::ReadOnly);
        }
        // The transaction goes into the task, and counts as working until the record is on disk (contract 10).
        self.step(tx, move |state, tx| {
            state.content.check(&tx.context)?;
            let prepared = PreparedBranch {
                context: tx.context.clone(),
                prepared_at: now(),
                bookings: tx.bookings.clone(),
                locked: tx.locked.iter().cloned().collect(),
            };
            Ok((Prepared::Durable { proof: 0 }, Some(Record::Prepared(prepared))))
        })
        .await
    }

    async fn commit(&self, branch: &BranchId, _proof: u64) -> Result<Effect, ResourceError> {
        let branch = *branch;
        self.step((), move |state, ()| {
            // Contract 9: proof, or `Unknown`.
            let unknown = |detail: &str| Effect::Unknown(detail.into());
            match state.content.markers.get(&branch) {
                Some(true) => Ok((Effect::AlreadyApplied, None)),
                Some(false) => Ok((unknown("the branch was rolled back"), None)),
                None if state.content.prepared.contains_key(&branch) => {
                    Ok((Effect::Applied, Some(Record::Committed(branch))))
                }
                None if state.working.contains(&branch) => Err(ResourceError::Busy { branch }),
                None => Ok((unknown("neither prepared nor recorded as committed"), None)),
            }
        })
        .await
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        let branch = *branch;
        self.step((), move |state, ()| match state.content.markers.get(&branch) {
            Some(false) => Ok((Effect::AlreadyApplied, None)),
            Some(true) => {
                let detail = "the branch was committed".into();
                Ok((Effect::Unknown(detail), None))
            }
            // Contract 7: recorded even if the branch is unknown, so that its late work is refused.
            None => Ok((Effect::Applied, Some(Record::Aborted(branch)))),
        })
        .await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let state = self.state();
        Ok(match state.content.markers.get(branch) {
            Some(true) => BranchState::Committed,
            Some(false) => BranchState::Aborted,
            None if state.content.prepared.contains_key(branch) => BranchState::Prepared,
            None if state.working.contains(branch) => BranchState::Working,
            None => BranchState::Unknown,
        })
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let state = self.state();
        let prepared = state.content.prepared.values().map(|prepared| InDoubtBranch {
            context: prepared.context.clone(),
            prepared_at: Some(prepared.prepared_at),
            proof: 0,
        });
        Ok(prepared.collect())
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        self.step((), move |state, ()| {
            let (resource, lineage) = (state.content.resource.ok_or_else(damaged)?, state.content.lineage);
            match (bind, lineage) {
                (Some(expected), Some(found)) if expected != found => {
                    Err(ResourceError::ForeignLineage { expected, found })
                }
                (Some(bound), None) => {
                    let lineage = Some(bound);
                    Ok((Identity { resource, lineage }, Some(Record::Bound(bound))))
                }
                _ => Ok((Identity { resource, lineage }, None)),
            }
        })
        .await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        let watermark = watermark.clone();
        self.step((), move |state, ()| {
            let is_forgotten = |branch: &&BranchId| {
                branch.gtid.began_at() < watermark.up_to && !watermark.unfinished.contains(&branch.gtid)
            };
            let count = state.content.markers.keys().filter(is_forgotten).count() as u64;
            let is_news = count > 0 || watermark.up_to > state.content.watermark;
            let record = is_news.then_some(Record::Forgot {
                watermark: watermark.up_to,
                unfinished: watermark.unfinished.clone(),
            });
            Ok((count, record))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use synod::BoxError;
    use synod::resource::ResourceError;
    use synod_conformance::{Claims, Harness, ImageDirectory, Instances};

    use super::{SeatMap, SeatTransaction};

    /// Work is one more seat of a row.
    struct Venue;

    fn path(directory: &ImageDirectory) -> PathBuf {
        directory.path().join("venue.journal")
    }

    impl Harness for Venue {
        type Store = SeatMap;
        type Database = ImageDirectory;

        fn claims(&self) -> Claims {
            Claims {
                items_are_independent: true,
                reads_repeat: false,
                looking_is_read_only: true,
                remembers_outcomes: true,
                instances: Instances::One,
            }
        }

        async fn create(&self, _check: &str) -> Result<ImageDirectory, BoxError> {
            Ok(ImageDirectory::new()?)
        }

        async fn open(&self, directory: &ImageDirectory) -> Result<SeatMap, ResourceError> {
            SeatMap::open(&path(directory), 1_000)
        }

        async fn crash(&self, directory: &ImageDirectory) -> Result<(), BoxError> {
            Ok(directory.crash()?)
        }

        async fn work(&self, tx: &mut SeatTransaction, row: &str) -> Result<(), ResourceError> {
            tx.book(row, "a guest").await?;
            Ok(())
        }

        async fn look(&self, tx: &mut SeatTransaction, row: &str) -> Result<u64, ResourceError> {
            Ok(tx.taken_count(row) as u64)
        }

        async fn lock(&self, tx: &mut SeatTransaction, row: &str) -> Result<Option<u64>, ResourceError> {
            tx.lock(row).await?;
            Ok(Some(tx.taken_count(row) as u64))
        }

        async fn fail(&self, tx: &mut SeatTransaction) -> Option<Result<(), ResourceError>> {
            let nobody = "";
            Some(tx.book("A", nobody).await.map(drop))
        }

        async fn effect(&self, store: &SeatMap, row: &str) -> Result<u64, BoxError> {
            Ok(store.taken().get(row).map_or(0, |seats| seats.len() as u64))
        }
    }

    #[tokio::test]
    async fn the_seat_map_keeps_the_contract_of_resource_managers() {
        let report = synod_conformance::run(&Venue).await;
        println!("{report}");
        report.assert_passed();
    }
}
