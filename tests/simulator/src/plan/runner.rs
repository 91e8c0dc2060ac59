//! Runs a plan and returns its result, including any panic, as a value.

use super::Plan;
use crate::checkers::Violation;
use crate::checkers::coverage::Coverage;
use crate::panics::catch_panic;
use crate::run::{RunReport, report, simulate};
use crate::trace::TraceDetail;
use crate::world::World;

#[derive(Debug)]
pub struct RunResult {
    /// The run's statistics, or the violation that a checker reported.
    pub result: Result<RunReport, Violation>,
    /// The coverage points that the run reached.
    pub points: Coverage,
    /// The final world; `None` after a panic or if the run could not start.
    pub world: Option<Box<World>>,
}

pub fn run(plan: &Plan, detail: TraceDetail) -> RunResult {
    let mut spec = plan.spec.clone();
    spec.setup.detail = detail;
    let (checked, world) = catch_panic(|| simulate(&spec)).unwrap_or_else(|panic| (Err(panic), None));
    let points = world.as_ref().map(|world| world.checkers.coverage.clone());
    RunResult {
        result: checked.map(|()| report(world.as_ref().expect("a run that passed has a world"))),
        points: points.unwrap_or_default(),
        world,
    }
}
