//! Searches of the history, by label, error, filter and time.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use synod_proto::history::{HistoryFilter, HistoryRecord, Label};
use synod_proto::ids::{Gtid, UnixMillis};

use super::{ABORTED_TERM, HistoryReader, StoreResult, Term, filter_term, gtid_of, key_of, terms_of};
use crate::causes::ErrorPattern;

/// Maximum number of keys under which a bare value is searched.
const MAX_KEYS: usize = 16;

/// Errors have no index. A search reads this many of the newest aborts in its time range, and as many transactions of any
/// outcome.
pub(crate) const MAX_ERROR_SCAN: usize = 10_000;

/// A gtid has 48 bits for its time.
const MAX_GTID_TIME: UnixMillis = UnixMillis((1 << 48) - 1);

/// Selects the requests that have an attempt which meets all of these conditions.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(crate) text: Option<TextPattern>,
    /// The transactions that match a [`TextPattern::Partial`] by the error of a message, which the history does not have.
    pub(crate) with_message_error: BTreeSet<Gtid>,
    /// A request is aborted only if its last attempt is.
    pub(crate) filter: HistoryFilter,
    /// `None` selects all.
    pub(crate) among: Option<BTreeSet<Gtid>>,
    pub(crate) began_in: RangeInclusive<UnixMillis>,
    /// Pagination cursor: the matching attempt of the previous page's last request.
    pub(crate) after: Option<Gtid>,
}

/// What a search text stands for.
#[derive(Clone, Debug)]
pub(crate) enum TextPattern {
    Exact(Vec<Term>),
    /// Labels that were truncated, and that equal the text up to there. Their whole values are unknown.
    Truncated(Vec<Term>),
    /// The beginning of a value or of `KEY=VALUE`, or any part of an error.
    Partial(String),
}

/// A request that a search has found.
pub(crate) struct FoundRequest {
    /// Its last attempt that matches.
    pub(crate) matched: HistoryRecord,
    /// The records of its last attempt, which has its outcome. There is one for each reporter.
    pub(crate) last: Vec<HistoryRecord>,
}

/// A label that a search text may stand for.
struct LabelReading {
    /// `None` for a bare value.
    key: Option<String>,
    value: String,
    is_truncated: bool,
}

/// One condition of a search.
enum Clause {
    AnyTerm(Vec<Term>),
    /// Sorted.
    AnyKey(Vec<u128>),
}

impl HistoryReader {
    /// Interprets `KEY=VALUE` or a bare value. It is partial only if no label equals it, because `o-1` would otherwise be
    /// lost among the later `o-10` to `o-19999`. A final `*` is not part of a partial text.
    pub(crate) fn text_pattern(&self, text: &str) -> StoreResult<TextPattern> {
        for reading in readings(text) {
            let terms = match reading.key {
                Some(key) => vec![(reading.value, key)],
                None => self.terms_with_value(&reading.value)?,
            };
            if self.last_with_any(&terms, u128::MAX)?.is_some() {
                return Ok(match reading.is_truncated {
                    true => TextPattern::Truncated(terms),
                    false => TextPattern::Exact(terms),
                });
            }
        }
        Ok(TextPattern::Partial(
            text.strip_suffix('*').unwrap_or(text).to_owned(),
        ))
    }

    /// Returns the newest matching requests, each once.
    pub(crate) fn search(&self, search: &Search, max_count: usize) -> StoreResult<Vec<FoundRequest>> {
        let key_at = |time: &UnixMillis, random| key_of(Gtid::new(MAX_GTID_TIME.min(*time), [random; 10]));
        let keys = key_at(search.began_in.start(), 0)..=key_at(search.began_in.end(), 0xff);
        let clauses = self.clauses(search, &keys)?;
        let matches = |records: &Vec<HistoryRecord>| {
            let (key, terms) = (key_of(records[0].gtid), terms_of(records));
            keys.contains(&key) && clauses.iter().all(|clause| clause.matches(key, &terms))
        };
        let mut below = search.after.map_or(u128::MAX, key_of).min(keys.end() + 1);
        let mut found = Vec::new();
        while found.len() < max_count
            && let Some(key) = self.last_match(&clauses, below)?.filter(|key| keys.contains(key))
        {
            below = key;
            let records = self.get(gtid_of(key)?)?;
            // A row may have only events.
            let Some(matched) = records.first().cloned() else {
                continue;
            };
            let mut retries = self.retries(matched.gtid)?;
            if retries.iter().any(matches) {
                continue;
            }
            let last = retries.pop().unwrap_or(records);
            if search.filter != HistoryFilter::Aborted || last[0].cause.is_some() {
                found.push(FoundRequest { matched, last });
            }
        }
        Ok(found)
    }

    fn clauses(&self, search: &Search, keys: &RangeInclusive<u128>) -> StoreResult<Vec<Clause>> {
        let mut clauses = Vec::from_iter(filter_term(search.filter).map(|term| Clause::AnyTerm(vec![term])));
        match &search.text {
            Some(TextPattern::Exact(terms) | TextPattern::Truncated(terms)) => {
                clauses.push(Clause::AnyTerm(terms.clone()));
            }
            Some(TextPattern::Partial(text)) => {
                let mut found = self.keys_with_prefix(text, keys)?;
                found.extend(self.keys_with_error(text, keys)?);
                found.extend(search.with_message_error.iter().copied().map(key_of));
                found.sort_unstable();
                clauses.push(Clause::AnyKey(found));
            }
            None => {}
        }
        if let Some(gtids) = &search.among {
            clauses.push(Clause::AnyKey(gtids.iter().copied().map(key_of).collect()));
        }
        Ok(clauses)
    }

    /// Returns the greatest key below `below` that matches. Each clause in turn skips to its own next key, so a
    /// common term costs no more than the rare one.
    fn last_match(&self, clauses: &[Clause], mut below: u128) -> StoreResult<Option<u128>> {
        if clauses.is_empty() {
            let last = self.transactions.range(..below)?.next_back().transpose()?;
            return Ok(last.map(|(key, _)| key.value()));
        }
        let (mut candidate, mut agreed_count) = (None, 0);
        for clause in clauses.iter().cycle() {
            let last = match clause {
                Clause::AnyTerm(terms) => self.last_with_any(terms, below)?,
                Clause::AnyKey(keys) => keys[..keys.partition_point(|key| *key < below)].last().copied(),
            };
            agreed_count = if last == candidate { agreed_count + 1 } else { 1 };
            candidate = last;
            match candidate {
                Some(key) if agreed_count < clauses.len() => below = key + 1,
                _ => break,
            }
        }
        Ok(candidate)
    }

    fn last_with_any(&self, terms: &[Term], below: u128) -> StoreResult<Option<u128>> {
        let mut last = None;
        for (value, name) in terms {
            let mut entries = self
                .index
                .range((&**value, &**name, 0)..(&**value, &**name, below))?;
            last = last.max(entries.next_back().transpose()?.map(|(key, _)| key.value().2));
        }
        Ok(last)
    }

    fn terms_with_value(&self, value: &str) -> StoreResult<Vec<Term>> {
        let mut terms: Vec<Term> = Vec::new();
        while terms.len() < MAX_KEYS {
            let after = (value, terms.last().map_or("", |(_, key)| key), u128::MAX);
            match self.index.range(after..)?.next().transpose()? {
                Some((entry, _)) if entry.value().0 == value => {
                    terms.push((value.to_owned(), entry.value().1.to_owned()));
                }
                _ => break,
            }
        }
        Ok(terms)
    }

    /// Reads every index entry with this prefix, because they are not in the order of time.
    fn keys_with_prefix(&self, text: &str, keys: &RangeInclusive<u128>) -> StoreResult<Vec<u128>> {
        let mut found = Vec::new();
        for LabelReading {
            key: wanted_name,
            value: prefix,
            ..
        } in readings(text)
        {
            for entry in self.index.range((&*prefix, "", 0)..)? {
                let (entry, _) = entry?;
                let (value, name, key) = entry.value();
                if !value.starts_with(&prefix) {
                    break;
                }
                let is_wanted_label =
                    !name.is_empty() && wanted_name.as_ref().is_none_or(|wanted| wanted == name);
                if is_wanted_label && keys.contains(&key) {
                    found.push(key);
                }
            }
        }
        Ok(found)
    }

    /// Reads the newest transactions and the newest aborts, up to [`MAX_ERROR_SCAN`] of each.
    fn keys_with_error(&self, text: &str, keys: &RangeInclusive<u128>) -> StoreResult<Vec<u128>> {
        let mut candidates = BTreeSet::new();
        for entry in self.transactions.range(keys.clone())?.rev().take(MAX_ERROR_SCAN) {
            candidates.insert(entry?.0.value());
        }
        let aborts = self
            .index
            .range((ABORTED_TERM, "", *keys.start())..=(ABORTED_TERM, "", *keys.end()))?;
        for entry in aborts.rev().take(MAX_ERROR_SCAN) {
            candidates.insert(entry?.0.value().2);
        }
        let (pattern, mut found) = (ErrorPattern::new(text), Vec::new());
        for key in candidates {
            if self
                .row(key)?
                .records
                .iter()
                .any(|record| pattern.is_in_record(record))
            {
                found.push(key);
            }
        }
        Ok(found)
    }
}

impl Clause {
    fn matches(&self, key: u128, terms: &BTreeSet<Term>) -> bool {
        match self {
            Self::AnyTerm(any) => any.iter().any(|term| terms.contains(term)),
            Self::AnyKey(keys) => keys.binary_search(&key).is_ok(),
        }
    }
}

/// Reads a text as `KEY=VALUE` and as a bare value, which may contain `=` too. Each value is truncated as in a label.
fn readings(text: &str) -> impl Iterator<Item = LabelReading> {
    let reading = |label: Label, has_key: bool| LabelReading {
        key: has_key.then(|| label.key().to_owned()),
        value: label.value().trim().to_owned(),
        is_truncated: label.is_truncated(),
    };
    let with_key = text.parse().map(|label| reading(label, true));
    let bare = Label::new("any", text).map(|label| reading(label, false));
    with_key.into_iter().chain(bare)
}
