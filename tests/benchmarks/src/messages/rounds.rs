//! Paired rounds: the contenders of a comparison take turns, and each ratio is computed within a round.

use super::service::{Messages, Service, now};
use crate::ComparisonError;
use crate::results::Spread;
use std::time::Duration;

/// A queue, a language and a handler whose rate is measured.
pub(super) struct Contender<'a> {
    pub(super) name: String,
    /// Runs the commands.
    service: Service<'a>,
    /// Handles the messages, unless `service` does.
    receiver: Option<Service<'a>>,
    /// Its database forgets all processed messages before each round.
    starts_empty: bool,
    runs: Vec<Run>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    /// Publishes the messages in one transaction. The time is from its commit until they are applied and the queue is empty.
    Drain,
    /// Publishes the messages with this command, this many times, while no worker runs.
    Publish(&'static str, u32),
    /// Applies the messages as the tries of a barrier.
    Try,
}

/// The result of one contender in one round.
#[derive(Clone, Copy, Debug)]
struct Run {
    per_second: f64,
    /// The CPU time per message of the programs, the agents and the database server, in microseconds.
    cpu_us: [f64; 3],
}

/// Runs an unmeasured round, and then the measured ones. Every other round has the reverse order.
pub(super) async fn run_rounds(
    contenders: &mut [Contender<'_>],
    task: Task,
    messages: Messages,
    round_count: u32,
) -> Result<(), ComparisonError> {
    for contender in contenders.iter_mut() {
        let count = match contender.name.starts_with("java") {
            // The JIT compiler needs this many.
            true => messages.count * 2,
            false => messages.count.div_ceil(5),
        };
        contender.run(task, Messages { count, ..messages }).await?;
    }
    for round in 0..round_count {
        let mut turns = Vec::from_iter(contenders.iter_mut());
        if round % 2 == 1 {
            turns.reverse();
        }
        for contender in turns {
            let run = contender.run(task, messages).await?;
            eprintln!("{task:?}, {}: {run:.0?}", contender.name);
            contender.runs.push(run);
        }
    }
    Ok(())
}

/// Returns the rate of one contender relative to another's, if both have run.
pub(super) fn ratio(contenders: &[Contender<'_>], name: &str, baseline: &str) -> Option<Spread> {
    let runs = |name: &str| Some(&contenders.iter().find(|contender| contender.name == name)?.runs);
    let rounds = runs(name)?.iter().zip(runs(baseline)?);
    Spread::of(rounds.map(|(run, baseline)| run.per_second / baseline.per_second))
}

pub(super) fn print_table(title: &str, contenders: &[Contender<'_>]) {
    println!("\n| {title} | per second | CPU µs: application | agent | database |\n|---|--:|--:|--:|--:|");
    for contender in contenders {
        let spread = |metric: &dyn Fn(&Run) -> f64| {
            Spread::of(contender.runs.iter().map(metric)).expect("a round ran")
        };
        let [application, agent, database] = [0, 1, 2].map(|index| spread(&|run| run.cpu_us[index]).median);
        let rate = spread(&|run| run.per_second);
        println!(
            "| {} | {rate} | {application:.0} | {agent:.0} | {database:.0} |",
            contender.name
        );
    }
    println!();
}

impl<'a> Contender<'a> {
    pub(super) fn new(name: &str, service: Service<'a>) -> Self {
        Self {
            name: name.to_owned(),
            service,
            receiver: None,
            starts_empty: false,
            runs: Vec::new(),
        }
    }

    pub(super) fn with_receiver(mut self, receiver: Service<'a>) -> Self {
        self.receiver = Some(receiver);
        self
    }

    pub(super) fn starting_empty(mut self) -> Self {
        self.starts_empty = true;
        self
    }

    async fn run(&mut self, task: Task, messages: Messages) -> Result<Run, ComparisonError> {
        let run = self.measure(task, messages).await;
        run.map_err(|error| format!("{}: {error}", self.name).into())
    }

    async fn measure(&mut self, task: Task, messages: Messages) -> Result<Run, ComparisonError> {
        let (queue, source) = (self.service.config.queue, self.service.config.database);
        let destination = self
            .receiver
            .as_ref()
            .map_or(source, |receiver| receiver.config.database);
        if self.starts_empty {
            destination.empty_history().await?;
        }
        destination.prepare_round(queue).await?;
        if source.url != destination.url {
            source.prepare_round(queue).await?;
        }

        let mut cpu_before = self.cpu()?;
        let (mut count, mut seconds) = (messages.count, 0.0);
        match task {
            Task::Drain => {
                let committed_at = self.service.run("publish", messages).await?.end;
                cpu_before = self.cpu()?;
                source.await_empty(queue).await?;
                destination.await_applied(count).await?;
                destination.await_empty(queue).await?;
                seconds = now() - committed_at;
            }
            Task::Publish(command, repeat_count) => {
                count *= repeat_count;
                for _ in 0..repeat_count {
                    seconds += self.service.run(command, messages).await?.seconds();
                }
            }
            Task::Try => seconds = self.service.run("try", messages).await?.seconds(),
        }
        let cpu_after = self.cpu()?;

        match task {
            Task::Drain | Task::Try => destination.verify_applied_once(messages).await?,
            Task::Publish(..) => source.discard_pending(queue, count).await?,
        }
        let cpu = |index: usize| cpu_after[index].saturating_sub(cpu_before[index]);
        Ok(Run {
            per_second: f64::from(count) / seconds,
            cpu_us: std::array::from_fn(|index| cpu(index).as_secs_f64() * 1e6 / f64::from(count)),
        })
    }

    fn cpu(&self) -> Result<[Duration; 3], ComparisonError> {
        let (mut programs, mut agents) = (Duration::ZERO, Duration::ZERO);
        for service in std::iter::once(&self.service).chain(&self.receiver) {
            let [program, agent] = service.cpu()?;
            programs += program;
            agents += agent;
        }
        Ok([programs, agents, self.service.config.database.server_cpu()?])
    }
}
