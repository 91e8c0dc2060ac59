//! Formats the summary as a table or as JSON. Results go to stdout; progress and errors go to stderr.

use std::fmt;
use std::path::PathBuf;

use serde::Serialize;

use crate::audit::AuditTotals;
use crate::cli::KillTarget;
use crate::measure::LatencyPercentiles;

/// Results of a run. The fields form the stable `--json` output, documented in `main.rs`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct RunSummary {
    pub(crate) consistent: bool,
    pub(crate) problems: Vec<String>,
    pub(crate) orders: usize,
    pub(crate) placed: usize,
    pub(crate) rejected: usize,
    pub(crate) delivered: usize,
    pub(crate) transactions: u64,
    pub(crate) in_flight: u16,
    pub(crate) elapsed_ms: f64,
    pub(crate) orders_per_second: f64,
    pub(crate) latency_ms: LatencyPercentiles,
    pub(crate) drained_ms: f64,
    pub(crate) longest_gap_ms: Option<f64>,
    pub(crate) kills: Vec<KillSummary>,
    #[serde(flatten)]
    pub(crate) audit: AuditTotals,
    pub(crate) unfinished: u64,
    pub(crate) data: Option<PathBuf>,
}

/// Reported results of one kill.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct KillSummary {
    pub(crate) victim: KillTarget,
    pub(crate) process: String,
    pub(crate) after_orders: usize,
    pub(crate) unacknowledged_messages: Option<u64>,
    pub(crate) commit_stall_ms: Option<f64>,
    pub(crate) downtime_ms: f64,
    pub(crate) new_leader: Option<u8>,
    pub(crate) caught_up: Option<bool>,
}

impl RunSummary {
    /// Serializes the summary as a pretty-printed JSON object, in field order.
    pub(crate) fn to_json(&self) -> serde_json::Result<String> {
        serde_json::to_string_pretty(self)
    }
}

impl fmt::Display for RunSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            audit, latency_ms, ..
        } = self;
        let mut row = |name: &str, value: String, note: String| {
            let line = format!("  {name:<26} {value:>10}   {note}");
            writeln!(f, "{}", line.trim_end())
        };
        row("orders", self.orders.to_string(), String::new())?;
        row(
            "placed",
            self.placed.to_string(),
            format!("{} delivered to orders and inventory", self.delivered),
        )?;
        row("rejected", self.rejected.to_string(), "out of stock".into())?;
        row("order rows", audit.order_rows.to_string(), String::new())?;
        let change = format!("{} before, {} ordered", audit.stock_before, audit.items_ordered);
        row("items in stock", audit.stock_after.to_string(), change)?;
        let once = "exactly once, ordered per customer".to_owned();
        row(
            "notifications",
            audit.notifications.to_string(),
            if self.consistent {
                once.clone()
            } else {
                String::new()
            },
        )?;
        let owed = format!("{}.{:02} owed", audit.owed_cents / 100, audit.owed_cents % 100);
        row(
            "invoices",
            audit.invoices.to_string(),
            if self.consistent {
                format!("{once}; {owed}")
            } else {
                owed
            },
        )?;
        row("in-doubt branches", audit.in_doubt.to_string(), String::new())?;
        for kill in &self.kills {
            let name = match kill.victim {
                KillTarget::Leader => "leader killed",
                KillTarget::Inventory => "participant killed",
                KillTarget::Relay => "relay killed",
                KillTarget::Billing => "consumer killed",
                KillTarget::Postgres | KillTarget::Mariadb => "database killed",
            };
            let mut note = format!(
                "commit stall; SIGKILL to {} after {} orders, ",
                kill.process, kill.after_orders
            );
            if let Some(count) = kill.unacknowledged_messages {
                note += &format!("{count} message(s) unacknowledged, ");
            }
            match kill.new_leader {
                Some(leader) => {
                    let caught_up = match kill.caught_up {
                        Some(true) => "old leader caught up",
                        _ => "old leader did NOT catch up",
                    };
                    note += &format!("failover to replica {leader}; {caught_up}");
                }
                None => note += &format!("restarted in {:.0} ms", kill.downtime_ms),
            }
            row(name, format_gap(kill.commit_stall_ms), note)?;
        }
        if self.kills.is_empty() {
            let gap = format_gap(self.longest_gap_ms);
            row("longest gap", gap, "between two commits".into())?;
        }
        let share = format!("orders, {} concurrent", self.in_flight);
        row("throughput", format!("{:.0} /s", self.orders_per_second), share)?;
        let rest = format!("p99 {:.1} ms, max {:.1} ms", latency_ms.p99, latency_ms.max);
        row("median latency", format!("{:.1} ms", latency_ms.p50), rest)?;
        if let Some(data) = &self.data {
            row("data directory", String::new(), data.display().to_string())?;
        }
        writeln!(f)?;
        if self.consistent {
            return f.write_str(
                "All checks passed: every order was atomic, stock was conserved,\nand every message \
                 was applied exactly once and in order.",
            );
        }
        write!(f, "Consistency checks FAILED:")?;
        self.problems
            .iter()
            .try_for_each(|problem| write!(f, "\n  - {problem}"))
    }
}

/// Formats a gap in milliseconds, or `-` if there was none.
fn format_gap(gap: Option<f64>) -> String {
    gap.map_or_else(|| "-".to_owned(), |gap| format!("{gap:.0} ms"))
}
