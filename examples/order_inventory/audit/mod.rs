//! Final consistency check: compares the services' databases, read after the services have exited, with the
//! outcomes that the initiator observed. [`DatabaseContents::check`] is a pure function, and a test covers each
//! violation that it can report.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::input::{Order, ShopInput, Stock};
use crate::services::shop;

mod messages;

/// Totals computed from the databases, whether or not they are consistent.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct AuditTotals {
    pub(crate) order_rows: usize,
    pub(crate) stock_before: u64,
    pub(crate) stock_after: u64,
    pub(crate) items_ordered: u64,
    pub(crate) notifications: usize,
    pub(crate) invoices: usize,
    pub(crate) owed_cents: u64,
    pub(crate) in_doubt: usize,
}

/// Committed contents of all databases.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DatabaseContents {
    /// Rows of the `orders` table, by order id.
    pub(crate) orders: BTreeMap<String, shop::orders::OrderRow>,
    /// Rows of the `stock` table.
    pub(crate) stock: Stock,
    /// Rows of the `notifications` table, by customer, in sequence order.
    pub(crate) notifications: BTreeMap<String, Vec<(u64, shop::notifications::Notification)>>,
    /// Rows of the `invoices` table, by customer, in sequence order.
    pub(crate) invoices: BTreeMap<String, Vec<(u64, shop::billing::Invoice)>>,
    /// Rows of the `accounts` table, by customer.
    pub(crate) accounts: BTreeMap<String, shop::billing::Account>,
    /// Number of in-doubt branches in the two participants' databases.
    pub(crate) in_doubt: usize,
}

/// Outcome of one order, as observed by the initiator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderOutcome {
    /// The order's global transaction committed.
    Placed,
    /// The transaction aborted because of insufficient stock.
    Rejected,
}

impl DatabaseContents {
    /// Returns the totals and a description of each inconsistency. `outcomes` has one entry per input order.
    pub(crate) fn check(&self, input: &ShopInput, outcomes: &[OrderOutcome]) -> (AuditTotals, Vec<String>) {
        let mut problems = Vec::new();
        let mut ordered: BTreeMap<&str, u64> = BTreeMap::new();
        for row in self.orders.values().filter_map(|row| row.order.as_ref()) {
            *ordered.entry(&row.sku).or_default() += u64::from(row.quantity);
        }
        let mut expected = BTreeMap::new();
        for (order, verdict) in input.orders.iter().zip(outcomes) {
            match verdict {
                OrderOutcome::Placed => drop(expected.insert(order.id.as_str(), row(order))),
                OrderOutcome::Rejected => self.check_rejection(order, &mut problems),
            }
        }
        for (id, row) in &expected {
            match self.orders.get(*id) {
                None => problems.push(format!(
                    "order {id} was placed, but has no row in the orders database"
                )),
                Some(found) if found.order.as_ref() != Some(row) => {
                    problems.push(format!(
                        "order {id} has a row that differs from the placed order: {found:?}"
                    ));
                }
                Some(_) => {}
            }
        }
        for id in self
            .orders
            .keys()
            .filter(|id| !expected.contains_key(id.as_str()))
        {
            problems.push(format!(
                "the orders database has a row for {id}, which was not placed"
            ));
        }
        for (sku, &before) in &input.stock {
            let after = self.stock.get(sku).copied();
            let sold = ordered.remove(sku.as_str()).unwrap_or_default();
            if after.map(|after| after + sold) != Some(before) {
                let after = after.map_or("no row".to_owned(), |after| after.to_string());
                problems.push(format!(
                    "{sku}: {before} in stock before, {after} after, but {sold} ordered"
                ));
            }
        }
        problems.extend(
            ordered
                .keys()
                .map(|sku| format!("{sku} was ordered, but never in stock")),
        );
        problems.extend(
            self.stock
                .keys()
                .filter(|&sku| !input.stock.contains_key(sku))
                .map(|sku| format!("the inventory database has a row for {sku}, which was never in stock")),
        );
        self.check_messages(&mut problems);
        if self.in_doubt > 0 {
            problems.push(format!("{} branch(es) are left in doubt", self.in_doubt));
        }
        let audit = AuditTotals {
            order_rows: self.orders.len(),
            stock_before: input.stock.values().sum(),
            stock_after: self.stock.values().sum(),
            items_ordered: self.items().sum(),
            notifications: self.notifications.values().map(Vec::len).sum(),
            invoices: self.invoices.values().map(Vec::len).sum(),
            owed_cents: self.accounts.values().map(|account| account.balance_cents).sum(),
            in_doubt: self.in_doubt,
        };
        (audit, problems)
    }

    fn items(&self) -> impl Iterator<Item = u64> {
        let orders = self.orders.values().filter_map(|row| row.order.as_ref());
        orders.map(|order| order.quantity.into())
    }

    /// Checks that a rejected order was really out of stock. Stock only decreases during a run, so an order
    /// that could be filled at the end could also have been filled earlier.
    fn check_rejection(&self, order: &Order, problems: &mut Vec<String>) {
        let left = self.stock.get(&order.sku).copied().unwrap_or_default();
        if left >= order.quantity.into() {
            problems.push(format!(
                "order {} for {} item(s) was rejected, but {left} are in stock",
                order.id, order.quantity
            ));
        }
    }
}

/// Converts an order to the form in which it is sent and stored.
pub(crate) fn row(order: &Order) -> shop::orders::Order {
    shop::orders::Order {
        customer: order.customer.clone(),
        sku: order.sku.clone(),
        quantity: order.quantity,
    }
}

#[cfg(test)]
mod tests {
    use super::{AuditTotals, DatabaseContents, OrderOutcome, row};
    use crate::input::{Order, ShopInput, Stock};
    use crate::services::shop::billing::{Account, Invoice};
    use crate::services::shop::notifications::Notification;
    use crate::services::shop::orders::OrderRow;

    fn order(id: &str, quantity: u32) -> Order {
        Order {
            id: id.into(),
            customer: "Ada".into(),
            sku: "MUG".into(),
            quantity,
        }
    }

    /// Five mugs at 4.50 each: order A takes two, B is rejected for four, and C takes three.
    pub(super) fn consistent_run() -> (ShopInput, [OrderOutcome; 3], DatabaseContents) {
        let orders = vec![order("A", 2), order("B", 4), order("C", 3)];
        let contents = DatabaseContents {
            orders: [0, 2]
                .map(|index: usize| {
                    let placed = OrderRow {
                        order: Some(row(&orders[index])),
                        number: index as u64 / 2 + 1,
                    };
                    (orders[index].id.clone(), placed)
                })
                .into(),
            stock: Stock::from([("MUG".into(), 0)]),
            notifications: [("Ada".into(), vec![notification(1, "A"), notification(2, "C")])].into(),
            invoices: [(
                "Ada".into(),
                vec![invoice(1, "A", 900, 900), invoice(2, "C", 1350, 2250)],
            )]
            .into(),
            accounts: [(
                "Ada".into(),
                Account {
                    invoice_count: 2,
                    balance_cents: 2250,
                },
            )]
            .into(),
            in_doubt: 0,
        };
        let stock = Stock::from([("MUG".into(), 5)]);
        (
            ShopInput { orders, stock },
            [OrderOutcome::Placed, OrderOutcome::Rejected, OrderOutcome::Placed],
            contents,
        )
    }

    fn notification(number: u64, id: &str) -> (u64, Notification) {
        let order_id = id.into();
        (number, Notification { order_id })
    }

    fn invoice(number: u64, id: &str, amount_cents: u64, balance_cents: u64) -> (u64, Invoice) {
        let invoice = Invoice {
            order_id: id.into(),
            amount_cents,
            balance_cents,
        };
        (number, invoice)
    }

    pub(super) fn problems(
        change: impl FnOnce(&mut [OrderOutcome; 3], &mut DatabaseContents),
    ) -> Vec<String> {
        let (input, mut outcomes, mut contents) = consistent_run();
        change(&mut outcomes, &mut contents);
        contents.check(&input, &outcomes).1
    }

    #[test]
    fn consistent_databases_pass() {
        let (input, outcomes, contents) = consistent_run();
        let audit = AuditTotals {
            order_rows: 2,
            stock_before: 5,
            stock_after: 0,
            items_ordered: 5,
            notifications: 2,
            invoices: 2,
            owed_cents: 2250,
            in_doubt: 0,
        };
        assert_eq!(contents.check(&input, &outcomes), (audit, vec![]));
    }

    /// Partial commit: the order row exists but the stock was not decremented, or vice versa.
    #[test]
    fn partial_commit_is_detected() {
        assert_eq!(
            problems(|_, contents| drop(contents.orders.remove("C")))[..2],
            [
                "order C was placed, but has no row in the orders database",
                "MUG: 5 in stock before, 0 after, but 2 ordered"
            ]
        );
        assert_eq!(
            problems(|_, contents| _ = contents.stock.insert("MUG".into(), 3)),
            ["MUG: 5 in stock before, 3 after, but 5 ordered"]
        );
    }

    #[test]
    fn missing_or_unexpected_stock_row_is_detected() {
        assert_eq!(
            problems(|_, contents| contents.stock.clear()),
            ["MUG: 5 in stock before, no row after, but 5 ordered"]
        );
        assert_eq!(
            problems(|_, contents| _ = contents.stock.insert("CUP".into(), 1)),
            ["the inventory database has a row for CUP, which was never in stock"]
        );
    }

    #[test]
    fn row_of_unplaced_order_is_detected() {
        assert_eq!(
            problems(|outcomes, _| outcomes[0] = OrderOutcome::Rejected),
            ["the orders database has a row for A, which was not placed"]
        );
    }

    #[test]
    fn mismatched_order_row_is_detected() {
        let found = problems(|_, contents| {
            let row = contents.orders.get_mut("A").expect("a row");
            row.order.as_mut().expect("an order").sku = "CUP".into();
        });
        assert!(
            found[0].starts_with("order A has a row that differs"),
            "{found:?}"
        );
    }

    #[test]
    fn rejection_despite_stock_is_detected() {
        let found = problems(|outcomes, contents| {
            outcomes[2] = OrderOutcome::Rejected;
            contents.orders.remove("C");
            contents.stock.insert("MUG".into(), 3);
        });
        assert_eq!(found[0], "order C for 3 item(s) was rejected, but 3 are in stock");
    }

    #[test]
    fn in_doubt_branch_is_detected() {
        assert_eq!(
            problems(|_, contents| contents.in_doubt = 1),
            ["1 branch(es) are left in doubt"]
        );
    }
}
