//! Searches of the history, by label, filter and time.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use synod_proto::history::{HistoryFilter, HistoryRecord, Label};
use synod_proto::ids::{Gtid, UnixMillis};

use super::{HistoryReader, StoreResult, Term, filter_term, gtid_of, key_of, terms_of};

/// Maximum number of keys under which a bare value is searched.
const MAX_KEYS: usize = 16;

/// A gtid has 48 bits for its time.
const MAX_GTID_TIME: UnixMillis = UnixMillis((1 << 48) - 1);

/// Selects the transactions that meet all of these conditions.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(crate) label: Option<LabelPattern>,
    pub(crate) filter: HistoryFilter,
    /// `None` selects all.
    pub(crate) among: Option<BTreeSet<Gtid>>,
    pub(crate) began_in: RangeInclusive<UnixMillis>,
    /// Pagination cursor: the last gtid of the previous page.
    pub(crate) after: Option<Gtid>,
}

/// The labels that a search text stands for.
#[derive(Clone, Debug)]
pub(crate) enum LabelPattern {
    Exact(Vec<Term>),
    /// The beginning of a value, or of `KEY=VALUE`.
    Prefix(String),
}

/// One condition of a search.
enum Clause {
    AnyTerm(Vec<Term>),
    /// Sorted.
    AnyKey(Vec<u128>),
}

impl HistoryReader {
    /// Interprets `KEY=VALUE` or a bare value. It is a prefix only if no label equals it, because `o-1` would otherwise be
    /// lost among the later `o-10` to `o-19999`. A final `*` is not part of a prefix.
    pub(crate) fn label_pattern(&self, text: &str) -> StoreResult<LabelPattern> {
        for (value, key) in readings(text) {
            let terms = match key {
                Some(key) => vec![(value, key)],
                None => self.terms_with_value(&value)?,
            };
            if self.last_with_any(&terms, u128::MAX)?.is_some() {
                return Ok(LabelPattern::Exact(terms));
            }
        }
        Ok(LabelPattern::Prefix(
            text.strip_suffix('*').unwrap_or(text).to_owned(),
        ))
    }

    /// Returns the records of the newest matching transactions. Of a request's attempts that match, it has only the last.
    pub(crate) fn search(&self, search: &Search, max_count: usize) -> StoreResult<Vec<Vec<HistoryRecord>>> {
        let key_at = |time: &UnixMillis, random| key_of(Gtid::new(MAX_GTID_TIME.min(*time), [random; 10]));
        let keys = key_at(search.began_in.start(), 0)..=key_at(search.began_in.end(), 0xff);
        let clauses = self.clauses(search, &keys)?;
        let matches = |gtid| -> StoreResult<bool> {
            let key = key_of(gtid);
            let terms = terms_of(&self.row(key)?.records);
            Ok(keys.contains(&key) && clauses.iter().all(|clause| clause.matches(key, &terms)))
        };
        let mut below = search.after.map_or(u128::MAX, key_of).min(keys.end() + 1);
        let mut found = Vec::new();
        while found.len() < max_count
            && let Some(key) = self.last_match(&clauses, below)?.filter(|key| keys.contains(key))
        {
            below = key;
            let records = self.get(gtid_of(key)?)?;
            let mut is_shown = false;
            for record in &records {
                is_shown |= !record.next.map_or(Ok(false), matches)?;
            }
            if is_shown {
                found.push(records);
            }
        }
        Ok(found)
    }

    fn clauses(&self, search: &Search, keys: &RangeInclusive<u128>) -> StoreResult<Vec<Clause>> {
        let mut clauses = Vec::from_iter(filter_term(search.filter).map(|term| Clause::AnyTerm(vec![term])));
        match &search.label {
            Some(LabelPattern::Exact(terms)) => clauses.push(Clause::AnyTerm(terms.clone())),
            Some(LabelPattern::Prefix(prefix)) => {
                clauses.push(Clause::AnyKey(self.keys_with_prefix(prefix, keys)?));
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
        for (prefix, wanted_name) in readings(text) {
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
        found.sort_unstable();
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

/// Returns the value and the key that a text may stand for, truncated as in a label. A bare value may contain `=` too.
fn readings(text: &str) -> impl Iterator<Item = (String, Option<String>)> {
    let value = |label: &Label| label.value().trim().to_owned();
    let with_key = text
        .parse::<Label>()
        .map(|label| (value(&label), Some(label.key().to_owned())));
    let bare = Label::new("any", text).map(|label| (value(&label), None));
    with_key.into_iter().chain(bare)
}
