//! Checks of MUST 13: the database's identity and its binding to a coordinator.

use crate::fixture::{CLUSTER_ID, CheckFixture, CheckResult, Must, expect_equal, violation};
use crate::{ContractRule, Harness};
use synod::resource::{ResourceError, ResourceIdentity, ResourceManager};
use synod::{ClusterId, ResourceId};

const RULE: ContractRule = Must(13);
const FOREIGN: ClusterId = ClusterId([8; 16]);

async fn identity<H: Harness>(
    fixture: &CheckFixture<'_, H>,
    step: &str,
) -> Result<ResourceIdentity, super::EarlyExit> {
    let identity = fixture.store().identity(None).await;
    identity.map_err(|error| violation(RULE, step, "an identity", error))
}

pub(super) async fn is_durable<H: Harness>(harness: &H) -> CheckResult {
    let mut one = CheckFixture::unbound(harness, "identity_is_durable").await?;
    let other = CheckFixture::unbound(harness, "identity_is_durable").await?;
    let first = identity(&one, "a new database").await?.resource;
    if first == ResourceId([0; 16]) {
        return Err(violation(RULE, "a new database", "a random id", "zero"));
    }
    if first == identity(&other, "another database").await?.resource {
        return Err(violation(
            RULE,
            "two databases",
            "distinct ids",
            format!("{first:?} twice"),
        ));
    }
    for step in ["second query", "after a crash", "after another crash"] {
        expect_equal(RULE, step, &first, &identity(&one, step).await?.resource)?;
        one.crash(()).await?;
    }
    Ok(())
}

pub(super) async fn binding_is_permanent<H: Harness>(harness: &H) -> CheckResult {
    let mut fixture = CheckFixture::unbound(harness, "binding_is_permanent").await?;
    let unbound = identity(&fixture, "a new database").await?;
    expect_equal(RULE, "cluster id of a new database", &None, &unbound.cluster_id)?;
    let step = "begin in a database that is not bound to a coordinator";
    if fixture.store().begin(&fixture.context(1)).await.is_ok() {
        return Err(violation(Must(2), step, "an error", "a local transaction"));
    }
    let bound = fixture.store().identity(Some(CLUSTER_ID)).await;
    let bound = bound.map_err(|error| violation(RULE, "bind", "success", error))?;
    let expected = ResourceIdentity {
        cluster_id: Some(CLUSTER_ID),
        ..unbound
    };
    expect_equal(RULE, "bind", &expected, &bound)?;
    fixture.crash(()).await?;
    let step = "after binding and a crash";
    expect_equal(RULE, step, &expected, &identity(&fixture, step).await?)?;
    let step = "bind to another coordinator";
    match fixture.store().identity(Some(FOREIGN)).await {
        Err(ResourceError::ForeignClusterId { .. }) => {}
        other => return Err(violation(RULE, step, "ForeignClusterId", format!("{other:?}"))),
    }
    let again = fixture.store().identity(Some(CLUSTER_ID)).await;
    let again =
        again.map_err(|error| violation(RULE, "bind to the same coordinator again", "success", error))?;
    expect_equal(RULE, "after a rejected binding", &expected, &again)
}
