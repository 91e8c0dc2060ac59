//! Consistency check for messages: each placed order must have exactly one notification and one invoice, in
//! the order in which the customer's orders were placed.

use std::collections::{BTreeMap, BTreeSet};

use super::DatabaseContents;
use crate::services::billing::PRICE_CENTS;

impl DatabaseContents {
    /// Reports each notification, invoice and account that does not match the orders database.
    pub(super) fn check_messages(&self, problems: &mut Vec<String>) {
        let placed = self.placed(problems);
        let none = Vec::new();
        let customers: BTreeSet<_> = placed
            .keys()
            .copied()
            .chain(self.notifications.keys().map(String::as_str))
            .chain(self.invoices.keys().map(String::as_str))
            .chain(self.accounts.keys().map(String::as_str))
            .collect();
        for customer in customers {
            let placed = placed.get(customer).unwrap_or(&none);
            let rows = self.notifications.get(customer).into_iter().flatten();
            let notified = rows.map(|(number, row)| (*number, row.order_id.as_str()));
            compare("notification", customer, placed, notified, problems);
            let rows = self.invoices.get(customer).into_iter().flatten();
            let invoiced = rows.map(|(number, row)| (*number, row.order_id.as_str()));
            compare("invoice", customer, placed, invoiced, problems);
            self.check_account(customer, problems);
        }
    }

    /// Returns each customer's order ids, in the order in which they were placed.
    fn placed(&self, problems: &mut Vec<String>) -> BTreeMap<&str, Vec<&str>> {
        let mut numbered: BTreeMap<&str, BTreeMap<u64, &str>> = BTreeMap::new();
        for (id, row) in &self.orders {
            let customer = row.order.as_ref().map_or("", |order| &order.customer);
            if let Some(other) = numbered.entry(customer).or_default().insert(row.number, id) {
                let number = row.number;
                problems.push(format!(
                    "{customer}: orders {other} and {id} both have sequence number {number} in the \
                     orders database"
                ));
            }
        }
        let in_order = |(customer, ids): (_, BTreeMap<_, _>)| (customer, ids.into_values().collect());
        numbered.into_iter().map(in_order).collect()
    }

    /// Checks that each invoice carries the customer's running balance, and that the account holds the final
    /// balance.
    fn check_account(&self, customer: &str, problems: &mut Vec<String>) {
        let invoices = self.invoices.get(customer).map_or(&[][..], Vec::as_slice);
        let mut owed = 0;
        for (_, invoice) in invoices {
            let order = self.orders.get(&invoice.order_id);
            let quantity = order
                .and_then(|row| row.order.as_ref())
                .map_or(0, |order| order.quantity);
            let amount = u64::from(quantity) * PRICE_CENTS;
            owed += amount;
            if (invoice.amount_cents, invoice.balance_cents) != (amount, owed) {
                problems.push(format!(
                    "{customer}: the invoice for order {} has amount {} and balance {}, expected \
                     {amount} and {owed}",
                    invoice.order_id, invoice.amount_cents, invoice.balance_cents
                ));
            }
        }
        let account = self.accounts.get(customer).copied().unwrap_or_default();
        if (account.invoice_count, account.balance_cents) != (invoices.len() as u64, owed) {
            problems.push(format!(
                "{customer}: the account shows {} cents on {} invoice(s), but the invoices total \
                 {owed} on {}",
                account.balance_cents,
                account.invoice_count,
                invoices.len()
            ));
        }
    }
}

/// Checks that `effects` matches the placed orders: exactly one effect each, in the same sequence.
fn compare<'a>(
    what: &str,
    customer: &str,
    placed: &[&str],
    effects: impl Iterator<Item = (u64, &'a str)>,
    problems: &mut Vec<String>,
) {
    let mut found = Vec::new();
    let before = problems.len();
    for (expected, (number, id)) in (1..).zip(effects) {
        if number != expected {
            problems.push(format!(
                "{customer}: the {what} for order {id} has sequence number {number}, expected \
                 {expected}"
            ));
        }
        if found.contains(&id) {
            problems.push(format!("order {id} has more than one {what}"));
        } else if !placed.contains(&id) {
            problems.push(format!(
                "unexpected {what} for order {id}: {customer} has no such order"
            ));
        }
        found.push(id);
    }
    for id in placed.iter().filter(|id| !found.contains(id)) {
        problems.push(format!("order {id} was placed, but has no {what}"));
    }
    // Compare the sequences only if both contain the same orders.
    if problems.len() == before && found != placed {
        problems.push(format!(
            "{customer}: placed {placed:?}, but the {what}s came as {found:?}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{consistent_run, problems};
    use crate::services::shop::billing::Account;

    #[test]
    fn lost_message_is_detected() {
        let found = problems(|_, contents| contents.notifications.clear());
        assert_eq!(
            found,
            [
                "order A was placed, but has no notification",
                "order C was placed, but has no notification"
            ]
        );
        let found = problems(|_, contents| drop(contents.invoices.get_mut("Ada").expect("rows").pop()));
        assert_eq!(
            found,
            [
                "order C was placed, but has no invoice",
                "Ada: the account shows 2250 cents on 2 invoice(s), but the invoices total 900 on 1"
            ]
        );
    }

    #[test]
    fn duplicate_message_is_detected() {
        let found = problems(|_, contents| {
            let rows = contents.notifications.get_mut("Ada").expect("rows");
            rows.push((3, rows[1].1.clone()));
        });
        assert_eq!(found, ["order C has more than one notification"]);
        let found = problems(|_, contents| {
            let account = contents.accounts.get_mut("Ada").expect("a row");
            account.balance_cents += 450;
        });
        assert_eq!(
            found,
            ["Ada: the account shows 2700 cents on 2 invoice(s), but the invoices total 2250 on 2"]
        );
    }

    /// The order was rejected or never existed.
    #[test]
    fn message_without_order_is_detected() {
        let found = problems(|_, contents| {
            let rows = contents.notifications.get_mut("Ada").expect("rows");
            let mut row = rows[1].1.clone();
            row.order_id = "B".into();
            rows.push((3, row));
        });
        assert_eq!(
            found,
            ["unexpected notification for order B: Ada has no such order"]
        );
        let found = problems(|_, contents| {
            let account = Account {
                invoice_count: 1,
                balance_cents: 5,
            };
            contents.accounts.insert("Eve".into(), account);
        });
        assert_eq!(
            found,
            ["Eve: the account shows 5 cents on 1 invoice(s), but the invoices total 0 on 0"]
        );
    }

    #[test]
    fn reordered_messages_are_detected() {
        let found = problems(|_, contents| {
            let rows = contents.notifications.get_mut("Ada").expect("rows");
            let (first, second) = (rows[0].1.clone(), rows[1].1.clone());
            *rows = vec![(1, second), (2, first)];
        });
        assert_eq!(
            found,
            [r#"Ada: placed ["A", "C"], but the notifications came as ["C", "A"]"#]
        );
    }

    #[test]
    fn sequence_gap_is_detected() {
        let found = problems(|_, contents| {
            let rows = contents.notifications.get_mut("Ada").expect("rows");
            rows[1].0 = 3;
        });
        assert_eq!(
            found,
            ["Ada: the notification for order C has sequence number 3, expected 2"]
        );
    }

    #[test]
    fn wrong_invoice_amount_is_detected() {
        let (.., contents) = consistent_run();
        assert_eq!(contents.accounts["Ada"].balance_cents, 2250);
        let found = problems(|_, contents| {
            let rows = contents.invoices.get_mut("Ada").expect("rows");
            rows[0].1.amount_cents = 1;
        });
        assert_eq!(
            found,
            ["Ada: the invoice for order A has amount 1 and balance 900, expected 900 and 900"]
        );
    }
}
