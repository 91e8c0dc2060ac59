//! Running a plan: whatever happens in it, a panic included, comes back as a value.

use super::Plan;
use crate::checkers::Violation;
use crate::checkers::points::Points;
use crate::panics::caught;
use crate::run::{Report, play, report};
use crate::trace::Detail;
use crate::world::World;

#[derive(Debug)]
pub struct Ending {
    /// The figures of the run, or what a checker found.
    pub result: Result<Report, Violation>,
    /// The points that the run reached.
    pub points: Points,
    /// The world in the end; `None` after a panic, or if it could not begin.
    pub world: Option<Box<World>>,
}

pub fn run(plan: &Plan, detail: Detail) -> Ending {
    let mut draw = plan.draw.clone();
    draw.setup.detail = detail;
    let (checked, world) = caught(|| play(&draw)).unwrap_or_else(|panic| (Err(panic), None));
    let points = world.as_ref().map(|world| world.checkers.points.clone());
    Ending {
        result: checked.map(|()| report(world.as_ref().expect("what passes has begun"))),
        points: points.unwrap_or_default(),
        world,
    }
}
