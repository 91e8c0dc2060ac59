//! Applies the [verdicts on risks](synod_participant_core::risk) to a database, and keeps the risks that raise an alert (T36).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use synod_participant_core::risk::RiskDecision;
pub(crate) use synod_participant_core::risk::Usage;
pub use synod_participant_core::risk::{Acceptance, Acceptances, Finding, Risk};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{BoxError, ResourceError};

/// Time between two inspections of a server or topic that is in use.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(60);

/// Where a database stores its [`Acceptances`].
#[tonic::async_trait]
pub trait AcceptanceTable: Send + Sync {
    /// Returns the monitor that all handles of the database share.
    fn monitor(&self) -> &RiskMonitor;

    /// Returns all rows.
    async fn read(&self) -> Result<Acceptances, ResourceError>;

    /// Durably adds the row, unless one has the same kind and topic. Of concurrent calls, only one adds its row.
    async fn record_first(&self, row: Acceptance) -> Result<(), ResourceError>;
}

/// The risks that this process has found in a database's usages, and that no operator has accepted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RiskMonitor(Arc<MonitorState>);

#[derive(Debug, Default)]
struct MonitorState {
    /// For the log.
    database: String,
    /// By usage.
    risks: Mutex<BTreeMap<Acceptance, Vec<Risk>>>,
    /// Whether nothing is rejected or recorded. The name of a development agent must not exclude the service's own.
    is_lenient: bool,
}

/// Repeats an assessment until it is dropped.
pub(crate) type RiskWatch = AbortOnDropHandle<Infallible>;

impl RiskMonitor {
    /// `is_lenient` is for `synod dev`.
    #[cfg(any(feature = "redb", feature = "postgres", feature = "mysql"))]
    pub(crate) fn new(database: &str, is_lenient: bool) -> Self {
        Self(Arc::new(MonitorState {
            database: database.to_owned(),
            risks: Mutex::default(),
            is_lenient,
        }))
    }

    /// Returns the number of risks that endanger transactions.
    #[cfg(feature = "prometheus")]
    pub(crate) fn transaction_risk_count(&self) -> u64 {
        self.count(true)
    }

    /// Returns the number of risks that endanger messages.
    pub(crate) fn message_risk_count(&self) -> u64 {
        self.count(false)
    }

    fn count(&self, of_transactions: bool) -> u64 {
        let transactions = Usage::Transactions { is_bound: true }.acceptance();
        let risks = self.0.risks.lock().unwrap_or_else(PoisonError::into_inner);
        let selected = risks
            .iter()
            .filter(|(usage, _)| (**usage == transactions) == of_transactions);
        selected.map(|(_, risks)| risks.len() as u64).sum()
    }

    /// Replaces a usage's risks, and logs the new ones.
    fn update(&self, usage: &Usage, findings: &[Finding]) {
        let current = findings.iter().map(|finding| finding.risk.clone()).collect();
        let mut risks = self.0.risks.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = risks.insert(usage.acceptance(), current).unwrap_or_default();
        drop(risks);
        for finding in findings
            .iter()
            .filter(|finding| !previous.contains(&finding.risk))
        {
            tracing::warn!(database = self.0.database, "continuing despite a risk: {finding}");
        }
    }
}

/// Lets a usage begin or continue. `inspected` has the risks of its server or topic. If those are unknown, only a usage that has
/// begun before may continue.
///
/// # Errors
/// Returns [`ResourceError::Invalid`] for a rejection. Its message has the command that accepts each risk.
pub(crate) async fn assess(
    table: &dyn AcceptanceTable,
    usage: &Usage,
    inspected: Result<Vec<Finding>, BoxError>,
) -> Result<(), ResourceError> {
    match inspected {
        Ok(findings) => assess_all(table, &[(usage.clone(), findings)]).await,
        Err(error) if table.read().await?.has_begun(usage) => {
            tracing::debug!(%error, "cannot look for risks");
            Ok(())
        }
        Err(error) => Err(ResourceError::Unavailable(error)),
    }
}

/// Like [`assess`], for usages that begin together. While one is rejected, none is recorded.
pub(crate) async fn assess_all(
    table: &dyn AcceptanceTable,
    usages: &[(Usage, Vec<Finding>)],
) -> Result<(), ResourceError> {
    let monitor = table.monitor();
    let is_lenient = monitor.0.is_lenient;
    loop {
        let rows = table.read().await?;
        let (mut rejections, mut records) = (Vec::new(), Vec::new());
        for (usage, findings) in usages {
            match rows.judge(usage, findings.clone()) {
                RiskDecision::Proceed(remaining) => monitor.update(usage, &remaining),
                RiskDecision::Reject(remaining) if is_lenient => monitor.update(usage, &remaining),
                RiskDecision::Reject(remaining) => {
                    rejections.extend(remaining.iter().map(Finding::to_string));
                }
                RiskDecision::Record(row) => records.push(row),
            }
        }
        if !rejections.is_empty() {
            return Err(ResourceError::Invalid(rejections.join("; also, ")));
        }
        if records.is_empty() || is_lenient {
            return Ok(());
        }
        for row in records {
            table.record_first(row).await?;
        }
    }
}

/// Runs a usage's assessment. If it passes, repeats it, so that the alert follows the settings and the operator's acceptances.
pub(crate) async fn admit<Fut>(assess: impl Fn() -> Fut + Send + 'static) -> Result<RiskWatch, ResourceError>
where
    Fut: Future<Output = Result<(), ResourceError>> + Send,
{
    assess().await?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            tokio::time::sleep(INSPECTION_INTERVAL).await;
            if let Err(error) = assess().await {
                tracing::debug!(%error, "cannot assess the risks");
            }
        }
    })))
}
